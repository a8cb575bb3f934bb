"""Profiles kept on disk between runs: one JSON file for each (model digest, device type, precision, partition).

Beside its costs it holds the interference of the model with others on a device of the type.

A GPU's type says what it is on any machine. `cpu-4` does not: four cores of one CPU are not four of another. So
profiles of CPU devices are kept under the CPU's model as well: a home folder that two machines share mixes nothing up.

Nor does a file tell what it costs where it takes rows of any size, as for texts and images: a store is for one size. A
profile of a release that did not ask is taken for that of the first size that is asked for.
"""

from __future__ import annotations

import fcntl
import logging
import os
import platform
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

from pydantic import ConfigDict, Field, ValidationError

from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import ProfileKey, ProfileTable, build_table, get_key, merge_profiles
from ensemble_runtime.config import BatchSize, Partition, Schema, Sha256
from ensemble_runtime.config.base import legacy_device_types

FORMAT_VERSION = 1
"""Of a file of profiles; one without it is of the first release, which is the same."""

logger = logging.getLogger(__name__)


def get_default_root() -> Path:
    """Where profiles are kept: $XDG_CACHE_HOME/ensembles/profiles, by default under ~/.cache."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles" / "profiles"


def read_cpu_model(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """What this machine's CPU is, e.g. 'AMD EPYC 7763 64-Core Processor (25-1-1)'; else the architecture.

    Family, model and stepping are added because virtual machines often call every CPU by the same name.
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
    """What is written to disk. Fields that only a later release knows are kept."""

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


class _StoredProfile(_Stored):
    format_version: int = FORMAT_VERSION
    digest: Sha256
    device_type: str
    precision: str
    host: str | None
    partition: Partition | None = None
    architecture: str | None = None
    points: tuple[_StoredPoint, ...]
    interference: dict[Sha256, float] = Field({})


class ProfileStore:
    """A folder of profiles. Safe for processes side by side: writers take turns, readers see whole files."""

    def __init__(self, root: Path, host: str, row_bytes: int | None = None) -> None:
        """Use a folder.

        Args:
            root: The folder.
            host: What CPU profiles are kept under (see `read_cpu_model`).
            row_bytes: Most bytes of a row that members are asked to predict.
        """
        self._root = root
        self._host = host
        self._size = "" if row_bytes is None else f".{row_bytes}B"

    def load(self, keys: Iterable[ProfileKey]) -> ProfileTable:
        """The profiles that are there, of these keys."""
        found = [stored for key in keys if (stored := self._read(*key))]
        factors = {(s.device_type, s.digest, other): factor for s in found for other, factor in s.interference.items()}
        return ProfileTable(build_table(map(_to_profile, found)).profiles, factors)

    def save(self, profile: Profile, interference: Mapping[str, float] | None = None) -> None:
        """Keep a profile; its points replace those of the same batch sizes, and its factors those of the same models.

        One without an architecture has its costs as a fold measured by whoever plans next with others like it.

        Args:
            profile: What the model costs.
            interference: Digest of another model -> rate side by side over rate one after the other.
        """
        path = self._path(*get_key(profile))
        path.parent.mkdir(parents=True, exist_ok=True)
        with _lock(path.parent / ".lock"):
            before = self._read(*get_key(profile))
            # What new points cost as a fold is unknown until that was measured, whatever is known of others.
            both = merge_profiles(_to_profile(before), profile) if before else profile
            whole = replace(both, architecture=profile.architecture)
            factors = {**(before.interference if before else {}), **(interference or {})}
            replace_file(path, self._stored(whole, factors, before).model_dump_json(by_alias=True))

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
            host=self._host_of(profile.device_type),
            points=tuple(kept.get(point) or _to_stored_point(point) for point in profile.points),
            **unknown,
        )

    def _read(
        self, digest: str, device_type: str, precision: str, partition: Partition | None
    ) -> _StoredProfile | None:
        names = (device_type, *legacy_device_types(device_type))
        paths = [self._path(digest, name, precision, partition) for name in names]
        path = next((found for path in paths if (found := self._kept_at(path)) is not None), paths[0])
        try:
            return _StoredProfile.model_validate_json(path.read_bytes()).model_copy(update={"device_type": device_type})
        except FileNotFoundError:
            return None
        except (OSError, ValidationError) as error:
            logger.warning("profile %s cannot be read and is measured anew: %s", path, str(error).splitlines()[0])
            return None

    def _kept_at(self, path: Path) -> Path | None:
        """Where a profile is: one that states no size is taken for this one's, if none was measured for any."""
        if path.exists():
            return path
        whole = path.with_name(path.name.removesuffix(f"{self._size}.json"))
        plain = whole.with_name(f"{whole.name}.json")
        if path == plain or not plain.exists():
            return None
        sized = re.compile(rf"{re.escape(whole.name)}\.\d+B\.json")
        if any(sized.fullmatch(other.name) for other in path.parent.iterdir()):
            return None
        with suppress(OSError):  # a folder that is only read, or a disk without links, has it all the same
            path.hardlink_to(plain)  # it is never written to, but replaced
        return plain

    def _host_of(self, device_type: str) -> str | None:
        return self._host if any(part.startswith("cpu-") for part in device_type.split(":")) else None

    def _path(self, digest: str, device_type: str, precision: str, partition: Partition | None) -> Path:
        host = self._host_of(device_type)
        place = device_type if host is None else f"{device_type}@{host[:64]}"
        split = "" if partition is None else f".{partition.objective}-{partition.latency_ms or 0:g}"
        return self._root / digest / f"{quote(place, safe=' ()@')}.{precision}{split}{self._size}.json"


def _to_profile(stored: _StoredProfile) -> Profile:
    points = tuple(sorted(map(_to_point, stored.points)))
    return Profile(stored.digest, stored.device_type, stored.precision, points, stored.partition, stored.architecture)


def _to_point(stored: _StoredPoint) -> Point:
    return Point(
        stored.batch_size,
        stored.seconds,
        stored.memory_bytes,
        stored.second_bytes,
        stored.upload_seconds,
        stored.download_seconds,
        stored.context_bytes,
        stored.further_seconds,
    )


def _to_stored_point(point: Point) -> _StoredPoint:
    return _StoredPoint(
        batch_size=point.batch_size,
        seconds=point.seconds,
        memory_bytes=point.memory_bytes,
        second_bytes=point.second_bytes,
        upload_seconds=point.upload_seconds,
        download_seconds=point.download_seconds,
        context_bytes=point.context_bytes,
        further_seconds=point.further_seconds,
    )


def replace_file(path: Path, text: str) -> None:
    """Write a file so that a reader, or a crash, finds the old one or the new one."""
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=".new-", delete=False) as file:
        file.write(text)
    Path(file.name).replace(path)


@contextmanager
def _lock(path: Path) -> Iterator[None]:
    """Wait for the other writers; the kernel ends the turn of one that dies."""
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
