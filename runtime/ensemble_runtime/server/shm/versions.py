"""The versions of the configuration that a runtime has loaded; see `config.rollouts.updates`.

The supervisor publishes them, and the other processes acknowledge. A request carries the number of its version in the
request table, and a version stays published until no request carries its number.
"""

from __future__ import annotations

import mmap
import pickle
import time
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import Analysis
from ensemble_runtime.config.rollouts.updates import UpdateState
from ensemble_runtime.data.storage.cache import FetchedModel
from ensemble_runtime.server.shm.rings import BumpAllocator, SharedText

_TABLE_BYTES = 32 * 2**20
"""Address space for the published versions. Only the pages that are written use memory."""
_ERROR_BYTES = 512
NEEDS_RESTART = 0
"""Stands in `VersionTable.errors` for the exit code, if a version has failed only because it is applied in place."""


@dataclass(frozen=True, slots=True)
class LiveVersion:
    """One version of the configuration. Number 0 is the one that the runtime started with."""

    number: int
    id: str | None
    """The id from the update file, if there is one."""
    config: RuntimeConfig
    origins: tuple[int, ...]
    """For each member, the number of the version that introduced its model."""
    models: Mapping[str, FetchedModel] = field(default_factory=dict)
    has_served: bool = True
    """Whether requests of clients may carry its number."""
    worker_set: int = 0
    """The set of transform workers that has loaded its files; see `transform_table`."""


@dataclass(frozen=True, slots=True)
class Versions:
    """A snapshot of all loaded versions."""

    current: LiveVersion
    pending: LiveVersion | None = None
    """The version that is being loaded, or is loaded and waits for its promotion."""
    is_ready: bool = False
    """Whether all cells have loaded `pending`."""
    retired: tuple[LiveVersion, ...] = ()
    """Versions that get no new requests, but may have open ones."""
    analysis: Analysis | None = None
    state: UpdateState | None = None
    """None if the runtime watches no update file."""
    sequence: int = 0

    @property
    def candidate(self) -> LiveVersion | None:
        """The version other than `current` under which gateways may submit requests."""
        return self.pending if self.is_ready else None

    def find_worker_version(self, worker_set: int) -> LiveVersion | None:
        """Return a version that needs a set of transform workers. A withdrawn candidate has no client to wait for."""
        for version in self.live.values():
            if version.worker_set == worker_set and (version.has_served or version is self.pending):
                return version
        return None

    @property
    def analysis_key(self) -> str:
        """Identifies the sums of the analysis, which are reset when it changes. It is empty without an analysis."""
        if self.pending is None or self.analysis is None:
            return ""
        return f"{self.pending.number}/{self.analysis.row_tolerance}/{self.analysis.max_slowdown}"

    @property
    def live(self) -> dict[int, LiveVersion]:
        """All versions, by number."""
        return {each.number: each for each in (self.current, self.pending, *self.retired) if each is not None}


class VersionTable:
    """The published `Versions` and the acknowledgements, in anonymous memory that forked processes share."""

    def __init__(self, config: RuntimeConfig, processes: int, gateways: int) -> None:
        allocator = BumpAllocator(mmap.mmap(-1, _TABLE_BYTES + processes * 2 * _ERROR_BYTES))
        self.sequence = allocator.words(1)
        """Changes with every publication."""
        self.drained = allocator.words(gateways)
        """For each gateway, the last sequence at which it held no request of a retired version."""
        self.loaded = allocator.words(processes)
        """For each prediction process, the last pending version that it has loaded."""
        self.errors = [SharedText(allocator.bytes(_ERROR_BYTES)) for _ in range(processes)]
        """For each prediction process, its last failure to load a version: number, exit code and message."""
        self._header = allocator.words(2)
        self._document = allocator.bytes(_TABLE_BYTES)
        self._versions = Versions(LiveVersion(0, None, config, (0,) * len(config.members)))

    def set_first_models(self, models: Mapping[str, FetchedModel]) -> None:
        """Give version 0 its files, in a runtime that publishes no version. Call this before any process is forked."""
        self._versions = Versions(replace(self._versions.current, models=models))

    def read(self) -> Versions:
        """Return the latest snapshot."""
        while self._versions.sequence < self.sequence[0]:
            size, checksum = self._header
            document = bytes(self._document[:size])
            if zlib.crc32(document) == checksum:
                self._versions = pickle.loads(document)  # noqa: S301  # only the supervisor writes it
            else:  # the supervisor is writing the next one
                time.sleep(0.001)
        return self._versions

    def publish(self, versions: Versions) -> None:
        """Replace the snapshot. Only the supervisor calls this."""
        self._versions = replace(versions, sequence=self.sequence[0] + 1)
        document = pickle.dumps(self._versions)
        self._document[: len(document)] = document
        self._header[0], self._header[1] = len(document), zlib.crc32(document)
        self.sequence[0] += 1
