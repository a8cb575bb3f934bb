"""Results of autotuning on CPUs that outlive the server, so that the next start repeats no verification or timing."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from ensemble_runtime.checks.comparators import Scale
from ensemble_runtime.config import Device, DeviceKind, Member
from ensemble_runtime.config.rollouts.shared_decisions import DECISIONS_VARIABLE, select_valid_decisions
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.devices.resources import available_memory
from ensemble_runtime.models.engines.autotune import Choice, is_beside_serving
from ensemble_runtime.models.engines.base import SMALL_MODEL_BYTES, Candidate
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache

logger = logging.getLogger(__name__)

_AMPLE_MEMORY_FACTOR = 16


class StoredDecision:
    """The entry of the engine cache that holds the selected engines of one member or fused group."""

    def __init__(
        self,
        artifacts: ArtifactCache,
        member: Member,
        device: Device,
        candidates: Sequence[Candidate[Model]],
        file_bytes: int,
        *,
        min_bytes: int = SMALL_MODEL_BYTES,
    ) -> None:
        """Read the entry. Nothing is stored for a GPU, for a pinned engine, or for files below `min_bytes`."""
        self._artifacts = artifacts
        self._member = member
        self._device = device
        is_pinned = any(member.is_engine_pinned(candidate.name) for candidate in candidates)
        self._is_open = device.kind is DeviceKind.CPU and bool(candidates) and not is_pinned
        self._persists = self._is_open and file_bytes >= min_bytes
        # Engines skip a model if memory is short, so such a decision does not apply to a process with more memory.
        has_ample_memory = available_memory() >= _AMPLE_MEMORY_FACTOR * file_bytes
        self._name = repr(("decision", [candidate.name for candidate in candidates], has_ample_memory))
        self._failed_builds: set[str] = set()

        self.candidates = [replace(each, build=partial(self._build, each)) for each in candidates]
        """The candidates to pass to `autotune`."""
        self.engines: str | None = None
        """The stored engine for each batch size, separated by commas, or a single one for all sizes."""
        self.scales: Sequence[Scale] | None = None
        """The scale of each output, for the engines' guard."""
        self._key = artifacts.compute_key(self._name) if self._persists and artifacts.is_enabled else None
        if self._key is not None:
            stored = artifacts.read(self._name)
            if stored is None:
                self.engines = _read_shared_decisions().get(self._key)
            else:
                self.engines, self.scales = json.loads(bytes(stored))

    def try_postponing(self, subject: str, cache: TuningCache, *, rebuilds_slowly: bool = False) -> bool:
        """Leave autotuning for later if it would delay the start, and return whether the reference is to serve.

        A reduced precision is never postponed, because its results differ from the reference's by more than rounding.

        Args:
            rebuilds_slowly: Even a stored decision delays the start, because its engines are not stored compiled.
        """
        can_postpone = cache.may_postpone and self._is_open and self._member.precision.full
        if not can_postpone or self.engines == REFERENCE:
            return False
        is_expensive = self._persists and (self.engines is None or rebuilds_slowly)
        if not is_expensive and not cache.postpones_all:
            return False
        cache.mark_postponed()
        logger.info("%s: autotuning is postponed", subject)
        return True

    def save(self, choices: Mapping[int, Choice[Model]], scales: Sequence[Scale] | None, cache: TuningCache) -> None:
        """Store a new decision and offer it to other pods, unless the next start may well decide otherwise."""
        # Several threads are timed by the wall clock, which requests disturb.
        is_disturbed = is_beside_serving() and thread_count(self._device) > 1
        is_reliable = not (is_disturbed or self._failed_builds or cache.list_demoted())
        if self._key is None or not is_reliable:
            return
        names = [choice.engine for choice in choices.values()]
        engines = names[0] if len(set(names)) == 1 else ",".join(names)
        cache.share_decision(self._key, engines)
        if self.engines is None:
            self._artifacts.write(self._name, json.dumps([engines, scales]).encode())

    def _build(self, candidate: Candidate[Model]) -> Model | None:
        try:
            return candidate.build()
        except Exception:
            self._failed_builds.add(candidate.name)
            raise


def _read_shared_decisions() -> dict[str, str]:
    """Return the decisions of the ensemble's other pods."""
    try:
        return select_valid_decisions(json.loads(os.environ.get(DECISIONS_VARIABLE, "{}")))
    except ValueError:
        logger.warning("%s: ignoring it, because it is not JSON", DECISIONS_VARIABLE)
        return {}
