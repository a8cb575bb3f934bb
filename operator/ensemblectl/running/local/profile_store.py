"""Stores profiles on disk, one JSON file per model digest, device type, precision and partition.

A file also holds the model's interference with other models on that device type.

A GPU type means the same on every machine, but `cpu-4` does not. CPU profiles are therefore also keyed by the CPU
model, so that machines can share a home folder.

The cost of a model with variable-size inputs depends on the row size, so each store is for one size. A profile from a
release that did not record the size is assigned to the first size that is requested.
"""

from __future__ import annotations

import fcntl
import logging
import os
import platform
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, fields, replace
from pathlib import Path
from urllib.parse import quote

from pydantic import ConfigDict, Field, ValidationError

from ensemble_operator.profiles.profile import Layer, Point, Profile, TransformFacts
from ensemble_operator.profiles.table import ProfileKey, ProfileTable, build_table, get_key, merge_profiles
from ensemble_runtime.config import BatchSize, Partition, Schema, Sha256
from ensemble_runtime.migrations.profiles import find_profile_file, list_stored_device_types

FORMAT_VERSION = 1
"""The format version of a profile file. Files of the first release have no version and the same format."""

logger = logging.getLogger(__name__)


def get_default_root() -> Path:
    """Return the profile folder, $XDG_CACHE_HOME/ensembles/profiles, which is under ~/.cache by default."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles" / "profiles"


def read_cpu_model(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """Return this machine's CPU model, such as 'AMD EPYC 7763 64-Core Processor (25-1-1)', or its architecture.

    Family, model and stepping are included because virtual machines often report one name for all CPUs.
    """
    fields: dict[str, str] = {}
    with suppress(OSError):
        for line in cpuinfo.read_text().splitlines():
            name, _, value = line.partition(":")
            fields.setdefault(name.strip(), value.strip())
    version = "-".join(fields[name] for name in ("cpu family", "model", "stepping") if name in fields)
    name = fields.get("model name") or platform.processor() or platform.machine()
    return f"{name} ({version})" if version else name


class _Stored(Schema):
    """The base of stored documents. Fields of later releases are preserved."""

    model_config = ConfigDict(extra="allow")


class _StoredPoint(_Stored):
    batch_size: BatchSize
    seconds: float
    memory_bytes: int
    second_bytes: int = 0
    upload_seconds: float = 0.0
    download_seconds: float = 0.0
    context_bytes: int = 0
    further_seconds: float = 0.0
    is_unfusable: bool = False


class _StoredProfile(_Stored):
    format_version: int = FORMAT_VERSION
    digest: Sha256
    device_type: str
    precision: str
    host: str | None
    partition: Partition | None = None
    architecture: str | None = None
    engine: str | None = None
    sample: str | None = None
    transform: TransformFacts | None = None
    layers: tuple[Layer, ...] = ()
    has_no_layers: bool = False
    points: tuple[_StoredPoint, ...]
    interference: dict[Sha256, float] = Field({})


class ProfileStore:
    """A folder of profiles that is safe for concurrent processes: writers lock, and readers see whole files."""

    def __init__(self, root: Path, host: str, row_bytes: int | None = None, sample: str | None = None) -> None:
        """Open a store.

        Args:
            host: The key of CPU profiles (see `read_cpu_model`).
            row_bytes: The maximum size of an input row.
            sample: The digest of the rows that are profiled. If it is set, profiles of other rows count as absent.
        """
        self._root = root
        self._host, self._sample = host, sample
        self._size = "" if row_bytes is None else f".{row_bytes}B"

    def load(self, keys: Iterable[ProfileKey]) -> ProfileTable:
        profiles = []
        factors = {}
        for key in keys:
            stored = self._read(*key)
            if stored is None or not stored.points:
                continue
            profiles.append(stored)
            for other, factor in stored.interference.items():
                factors[stored.device_type, stored.digest, other] = factor
        return ProfileTable(build_table(map(_to_profile, profiles)).profiles, factors)

    def save(self, profile: Profile, interference: Mapping[str, float] | None = None) -> None:
        """Merge a profile into the store. Its points and interference factors replace existing ones.

        Args:
            interference: Maps another model's digest to the ratio of concurrent to sequential throughput.
        """
        path = self._path(*get_key(profile))
        path.parent.mkdir(parents=True, exist_ok=True)
        with _lock(path.parent / ".lock"):
            before = self._read(*get_key(profile))
            whole = merge_profiles(_to_profile(before), profile) if before else profile
            factors = {**(before.interference if before else {}), **(interference or {})}
            replace_file(path, self._stored(whole, factors, before).model_dump_json(by_alias=True))

    def discard(self, key: ProfileKey) -> None:
        """Remove a profile's points, so that those of a new measurement are not mixed with them."""
        if (before := self._read(*key)) is not None:
            cleared = {"points": (), "sample": None, "architecture": None, "has_no_layers": False}
            replace_file(self._path(*key), before.model_copy(update=cleared).model_dump_json(by_alias=True))

    def _stored(self, profile: Profile, factors: dict[str, float], before: _StoredProfile | None) -> _StoredProfile:
        unknown = (before.model_extra or {}) if before else {}
        kept = {_to_point(stored): stored for stored in before.points} if before else {}
        return _StoredProfile(
            interference=factors,
            digest=profile.digest,
            device_type=profile.device_type,
            precision=profile.precision,
            partition=profile.partition,
            architecture=profile.architecture,
            engine=profile.engine,
            transform=profile.transform,
            layers=profile.layers,
            has_no_layers=profile.has_no_layers,
            sample=before.sample if before and before.points else self._sample,
            host=self._get_host(profile.device_type),
            points=tuple(kept.get(point) or _StoredPoint(**asdict(point)) for point in profile.points),
            **unknown,
        )

    def _read(
        self, digest: str, device_type: str, precision: str, partition: Partition | None
    ) -> _StoredProfile | None:
        names = list_stored_device_types(device_type)
        paths = [self._path(digest, name, precision, partition) for name in names]
        files = (find_profile_file(path, self._size) for path in paths)
        path = next(filter(None, files), paths[0])
        try:
            stored = _StoredProfile.model_validate_json(path.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, ValidationError) as error:
            logger.warning("cannot read profile %s; measuring it again: %s", path, str(error).splitlines()[0])
            return None
        return stored.model_copy(update={"device_type": device_type}) if self._sample in (None, stored.sample) else None

    def _get_host(self, device_type: str) -> str | None:
        return self._host if any(part.startswith("cpu-") for part in device_type.split(":")) else None

    def _path(self, digest: str, device_type: str, precision: str, partition: Partition | None) -> Path:
        host = self._get_host(device_type)
        place = device_type if host is None else f"{device_type}@{host[:64]}"
        split = "" if partition is None else f".{partition.objective}-{partition.latency_ms or 0:g}"
        return self._root / digest / f"{quote(place, safe=' ()@')}.{precision}{split}{self._size}.json"


def _to_profile(stored: _StoredProfile) -> Profile:
    key, points = (stored.digest, stored.device_type, stored.precision), tuple(sorted(map(_to_point, stored.points)))
    profile = Profile(*key, points, stored.partition, stored.architecture, stored.engine, stored.transform)
    return replace(profile, layers=stored.layers, has_no_layers=stored.has_no_layers)


def _to_point(stored: _StoredPoint) -> Point:
    return Point(**{field.name: getattr(stored, field.name) for field in fields(Point)})


def replace_file(path: Path, text: str) -> None:
    """Replace a file atomically."""
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=".new-", delete=False) as file:
        file.write(text)
    Path(file.name).replace(path)


@contextmanager
def _lock(path: Path) -> Iterator[None]:
    """Hold the writers' lock. The kernel releases it if the process dies."""
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
