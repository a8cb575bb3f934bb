"""`ensemblectl profile`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from ensemble_operator.api.ensemble import API_VERSION
from ensemble_operator.cli.data.sample import SampleFile
from ensemble_operator.cli.local.planning import PlanningInput, prepare_planning, with_interference
from ensemble_operator.cli.output import OutputFormat, emit, format_number, titled_table
from ensemble_operator.planner.pairs import pair_types
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.store import read_cpu_model
from ensemble_operator.profiles.table import MIB, InterferenceKey, dump_manifest_point


def show_profiles(
    file: Path,
    profiles: Sequence[Path],
    *,
    refresh: bool,
    pairs: bool,
    output: OutputFormat,
    data: SampleFile | None = None,
) -> None:
    """Measure missing profiles, and print the members' profiles for the local devices.

    Args:
        file: The manifest.
        profiles: Additional ModelProfile files.
        refresh: Ignore cached profiles and measure again.
        pairs: Also measure the interference between members that the plan co-locates.
        output: The output format.
        data: The rows to profile on.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or profiling failed.
    """
    prepared = prepare_planning(file, profiles, refresh=refresh, data=data)
    if pairs:
        prepared = with_interference(prepared)
    known = list(_known_profiles(prepared))
    has_fused_costs = any(point.further_seconds for _, profile in known for point in profile.points)
    rows = [
        _point_row(name, profile.device_type, point, has_fused_costs)
        for name, profile in known
        for point in profile.points
    ]
    columns = ["member", "device type", "batch size", "ms a batch", "rows/s", "MiB"]
    columns += ["ms a further fold"] if has_fused_costs else []
    factors = prepared.profiles.interference

    def tables() -> RenderableType:
        costs = titled_table(f"What the members of '{prepared.ensemble.metadata.name}' cost", columns, rows, left=2)
        pair_rows = [_pair_row(prepared, key, factor) for key, factor in factors.items()]
        title = "Rate side by side over rate one after the other"
        engines = [f"{name} on {profile.device_type}: {profile.engine}" for name, profile in known if profile.engine]
        costs = Group(costs, Text(f"engines: {'; '.join(engines)}")) if engines else costs
        return (
            Group(costs, titled_table(title, ["member", "beside", "device type", "factor"], pair_rows, left=3))
            if pair_rows
            else costs
        )

    emit(output, [_document(name, profile, factors, prepared.row_bytes) for name, profile in known], tables)


def _point_row(member: str, device_type: str, point: Point, has_fused_costs: bool) -> list[str]:
    figures = (point.whole_seconds * 1000, point.batch_size / point.device_seconds, point.memory_bytes / MIB)
    further = format_number(point.further_seconds * 1000) if point.further_seconds else ""
    return [
        member,
        device_type,
        str(point.batch_size),
        *map(format_number, figures),
        *([further] if has_fused_costs else []),
    ]


def _pair_row(prepared: PlanningInput, key: InterferenceKey, factor: float) -> list[str]:
    device_type, one, other = key
    names = {digest: name for name, digest in prepared.digests.items()}
    return [names.get(one, one[:12]), names.get(other, other[:12]), device_type, f"{factor:.2f}"]


def _known_profiles(prepared: PlanningInput) -> Iterator[tuple[str, Profile]]:
    types = dict.fromkeys((*(device.type for device in prepared.devices), *pair_types(prepared.devices)))
    for member in prepared.ensemble.spec.members:
        for device_type in types:
            digest = prepared.digests[member.name]
            if profile := prepared.profiles.get(digest, device_type, member.precision.value, member.partition):
                yield member.name, profile


def _document(name: str, profile: Profile, factors: Mapping[InterferenceKey, float], row_bytes: int) -> dict[str, Any]:
    """Build a ModelProfile document. A CPU profile is annotated with the CPU model, as it is valid for no other."""
    metadata: dict[str, Any] = {
        "name": f"{name}-{profile.device_type}-{profile.precision}".lower().replace(".", "-").replace(":", "-")[:63]
    }
    if "cpu-" in profile.device_type:
        metadata["annotations"] = {"ensembles.dev/cpu": read_cpu_model()}
    partition = profile.partition
    interference = {
        other: factor
        for (device_type, one, other), factor in factors.items()
        if (device_type, one) == (profile.device_type, profile.digest)
    }
    return {
        "apiVersion": API_VERSION,
        "kind": "ModelProfile",
        "metadata": metadata,
        "spec": {
            "model": {"sha256": profile.digest},
            **({"architecture": profile.architecture} if profile.architecture else {}),
            **({"engine": profile.engine} if profile.engine else {}),
            "deviceType": profile.device_type,
            "precision": profile.precision,
            **(
                {}
                if partition is None
                else {"partition": partition.model_dump(mode="json", by_alias=True, exclude_none=True)}
            ),
            "rowBytes": row_bytes,
            "points": [dump_manifest_point(point) for point in profile.points],
            **({"interference": [{"sha256": o, "factor": f} for o, f in interference.items()]} if interference else {}),
        },
    }
