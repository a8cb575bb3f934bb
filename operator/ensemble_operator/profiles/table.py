"""The known profiles, by model, device type, precision and partition."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from typing import Any

from ensemble_operator.api.cpu_types import to_generic_type
from ensemble_operator.api.profile import ModelProfile, ProfiledLayer, ProfiledTransform
from ensemble_operator.profiles.profile import Layer, Point, Profile, TransformFacts
from ensemble_runtime.config import Partition
from ensemble_runtime.config.capacity.batch_sizes import find_largest_useful_size
from ensemble_runtime.migrations.profiles import list_stored_device_types

MIB = 2**20

ProfileKey = tuple[str, str, str, Partition | None]
"""The model digest, device type, precision and, on a device pair, the partition objective."""
InterferenceKey = tuple[str, str, str]
"""A device type and two model digests."""


@dataclass(frozen=True, slots=True)
class ProfileRequest:
    """The batch sizes that planning needs for one profile key."""

    digest: str
    device_type: str
    precision: str
    batch_sizes: tuple[int, ...]
    partition: Partition | None = None
    known: tuple[Point, ...] = ()
    """Existing points, for which only missing fusion costs are requested."""
    needs_layers: bool = False
    """Whether the profile with the `known` points also lacks its layers."""

    @property
    def key(self) -> ProfileKey:
        return self.digest, self.device_type, self.precision, self.partition


@dataclass(frozen=True, slots=True)
class ProfileTable:
    """Profiles by key, and the interference of models on a device type."""

    profiles: Mapping[ProfileKey, Profile] = field(default_factory=dict)
    interference: Mapping[InterferenceKey, float] = field(default_factory=dict)
    """The ratio of concurrent to sequential throughput."""

    def get(self, digest: str, device_type: str, precision: str, partition: Partition | None = None) -> Profile | None:
        """Return a profile, or None. A pair profile without a partition objective applies to any objective."""
        for name in list_profile_types(device_type):
            kept = (digest, name, precision)
            if found := self.profiles.get((*kept, partition)) or self.profiles.get((*kept, None)):
                return found
        return None

    def merge(self, other: ProfileTable) -> ProfileTable:
        """Return the union of both tables. Points of `other` take precedence."""
        profiles = dict(self.profiles)
        for key, profile in other.profiles.items():
            profiles[key] = merge_profiles(profiles[key], profile) if key in profiles else profile
        return ProfileTable(profiles, {**self.interference, **other.interference})

    def missing(self, wants: Iterable[ProfileRequest]) -> tuple[ProfileRequest, ...]:
        """Return the requested points that are absent, in order and once per key.

        Batch sizes above the largest useful one are skipped, except for the smallest size that a member allows.
        """
        missing: dict[ProfileKey, set[int]] = {}
        for want in wants:
            profile = self.get(*want.key)
            points = profile.points if profile else ()
            measured = {point.batch_size for point in points}
            limit = find_largest_useful_size({point.batch_size: point.seconds for point in points})
            needed = {size for size in want.batch_sizes if size < limit or size == min(want.batch_sizes)}
            if lacking := needed - measured:
                missing.setdefault(want.key, set()).update(lacking)
        return tuple(ProfileRequest(*key[:3], tuple(sorted(sizes)), key[3]) for key, sizes in missing.items())


@lru_cache(maxsize=1024)
def list_profile_types(device_type: str) -> tuple[str, ...]:
    """Return the types whose profiles apply to a device type, the most accurate first."""
    generic = to_generic_type(device_type)
    return tuple(dict.fromkeys((device_type, *list_stored_device_types(generic))))


def build_table(profiles: Iterable[Profile]) -> ProfileTable:
    """Build a table. Profiles with the same key are merged, and later points take precedence."""
    result = ProfileTable()
    for profile in profiles:
        result = result.merge(ProfileTable({get_key(profile): profile}))
    return result


def get_key(profile: Profile) -> ProfileKey:
    """Return the key of a profile."""
    return profile.digest, profile.device_type, profile.precision, profile.partition


def merge_profiles(old: Profile, new: Profile) -> Profile:
    """Merge two profiles with the same key. Points of `new` take precedence."""
    if new.transform is not None:  # its points belong to its item
        return new
    points = {point.batch_size: point for point in (*old.points, *new.points)}
    layers = new.layers or old.layers
    return replace(
        old,
        points=tuple(sorted(points.values())),
        architecture=new.architecture or old.architecture,
        engine=new.engine or old.engine,
        layers=layers,
        has_no_layers=not layers and (new.has_no_layers or old.has_no_layers),
    )


def parse_point(record: Mapping[str, Any]) -> Point:
    """Parse a point from the output of the runtime's `profile` and `partition` commands.

    Raises:
        KeyError, TypeError, ValueError: The record is not a point.
    """
    return Point(
        int(record["batchSize"]),
        float(record["seconds"]),
        int(record["memoryBytes"]),
        int(record.get("secondBytes", 0)),
        float(record.get("uploadSeconds", 0)),
        float(record.get("downloadSeconds", 0)),
        int(record.get("contextBytes", 0)),
        float(record.get("furtherSeconds", 0)),
        is_unfusable="architecture" in record and not record.get("furtherSeconds"),
    )


def parse_layers(documents: Iterable[object]) -> tuple[Layer, ...]:
    """Parse the `layers` of a ModelProfile, or of a record of the runtime's `profile` command.

    Raises:
        ValueError: A document is invalid.
    """
    parsed = map(ProfiledLayer.model_validate, documents)
    return tuple(Layer(layer.digest, layer.time, layer.weights) for layer in parsed)


def parse_transform_facts(document: object) -> TransformFacts:
    """Parse the `transform` of a ModelProfile, or of a record of the runtime's `profile-transforms` command.

    Raises:
        ValueError: The document is invalid.
    """
    parsed = ProfiledTransform.model_validate(document)
    files = tuple(sorted(parsed.files.items()))
    return TransformFacts(parsed.item, parsed.rows_per_item, parsed.item_bytes, files, parsed.shared_bytes or 0)


def dump_transform_facts(facts: TransformFacts) -> dict[str, Any]:
    """Serialize the `transform` of a ModelProfile."""
    fields = {"item": facts.item, "rowsPerItem": facts.rows, "itemBytes": facts.item_bytes, "files": dict(facts.files)}
    fields["sharedBytes"] = facts.shared_bytes
    return {name: value for name, value in fields.items() if value}


def dump_known_point(point: Point) -> dict[str, float]:
    """Serialize a point for the `known` field of the runtime's `profile` command."""
    of_gpu = {
        "uploadSeconds": point.upload_seconds,
        "downloadSeconds": point.download_seconds,
        "contextBytes": point.context_bytes,
    }
    return {name: value for name, value in of_gpu.items() if value} | {
        "batchSize": point.batch_size,
        "seconds": point.seconds,
        "memoryBytes": point.memory_bytes,
        "furtherSeconds": point.further_seconds,
    }


def dump_manifest_point(point: Point) -> dict[str, float]:
    """Serialize a point for a ModelProfile."""
    optional = {
        "secondMemoryMib": point.second_bytes / MIB,
        "uploadSeconds": point.upload_seconds,
        "downloadSeconds": point.download_seconds,
        "contextMib": point.context_bytes / MIB,
        "furtherSeconds": point.further_seconds,
        "unfusable": point.is_unfusable,
    }
    found = {"batchSize": point.batch_size, "seconds": point.seconds, "memoryMib": point.memory_bytes / MIB}
    return found | {name: value for name, value in optional.items() if value}


def dump_profile_spec(profile: Profile, row_bytes: int | None) -> dict[str, Any]:
    """Serialize a profile as the spec of a ModelProfile."""
    layers = [asdict(layer) for layer in profile.layers]
    spec: dict[str, Any] = {
        "model": {"sha256": profile.digest},
        "architecture": profile.architecture or None,
        "engine": profile.engine or None,
        "deviceType": profile.device_type,
        "precision": profile.precision,
        "partition": profile.partition and profile.partition.model_dump(mode="json", by_alias=True, exclude_none=True),
        "rowBytes": row_bytes or None,
        "transform": profile.transform and dump_transform_facts(profile.transform),
        "layers": layers if layers or profile.has_no_layers else None,
        "points": [dump_manifest_point(point) for point in profile.points],
    }
    return {key: value for key, value in spec.items() if value is not None}


def parse_model_profiles(documents: Iterable[ModelProfile]) -> ProfileTable:
    """Build a table from ModelProfile documents."""
    result = ProfileTable()
    for document in documents:
        spec = document.spec
        digest, device_type, precision = spec.model.sha256, spec.device_type, spec.precision.value
        points = (
            Point(
                p.batch_size,
                p.seconds,
                round(p.memory_mib * MIB),
                round(p.second_memory_mib * MIB),
                p.upload_seconds,
                p.download_seconds,
                round(p.context_mib * MIB),
                p.further_seconds,
                bool(p.unfusable),
            )
            for p in spec.points
        )
        profile = Profile(
            digest, device_type, precision, tuple(sorted(points)), spec.partition, spec.architecture, spec.engine
        )
        profile = replace(profile, layers=parse_layers(spec.layers or ()), has_no_layers=spec.layers == ())
        if spec.transform is not None:
            profile = replace(profile, transform=parse_transform_facts(spec.transform))
        factors = {(device_type, digest, other.sha256): other.factor for other in spec.interference}
        result = result.merge(ProfileTable({get_key(profile): profile}, factors))
    return result
