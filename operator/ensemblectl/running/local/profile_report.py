"""Presents the profiles of an ensemble on this machine, as tables and as ModelProfile documents."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from rich.console import RenderableType

from ensemble_operator.api.ensemble import API_VERSION
from ensemble_operator.planner.variants.partitioning import pair_types
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import MIB, dump_profile_spec
from ensemble_runtime.util.formatting import format_number
from ensemblectl.running.local.planning import PlanningInput
from ensemblectl.running.local.profile_store import read_cpu_model
from ensemblectl.util.messages import format_duration
from ensemblectl.util.reports.terminal import titled_table


def list_member_profiles(prepared: PlanningInput) -> Iterator[tuple[str, Profile]]:
    """Yield each member's name with its profile for each type of local device."""
    types = dict.fromkeys((*(device.type for device in prepared.devices), *pair_types(prepared.devices)))
    for member in prepared.ensemble.spec.members:
        for device_type in types:
            digest = prepared.digests[member.name]
            if profile := prepared.profiles.get(digest, device_type, member.precision.value, member.partition):
                yield member.name, profile


def build_profile_document(name: str, profile: Profile, prepared: PlanningInput) -> dict[str, Any]:
    """Build a ModelProfile document. A CPU profile is annotated with the CPU model, as it is valid for no other."""
    metadata: dict[str, Any] = {
        "name": f"{name}-{profile.device_type}-{profile.precision}".lower().replace(".", "-").replace(":", "-")[:63]
    }
    if "cpu-" in profile.device_type:
        metadata["annotations"] = {"ensembles.dev/cpu": read_cpu_model()}
    spec = dump_profile_spec(profile, prepared.row_bytes)
    for (device_type, one, other), factor in prepared.profiles.interference.items():
        if (device_type, one) == (profile.device_type, profile.digest):
            spec.setdefault("interference", []).append({"sha256": other, "factor": factor})
    return {"apiVersion": API_VERSION, "kind": "ModelProfile", "metadata": metadata, "spec": spec}


def render_transform_profile(profile: Profile | None) -> Iterator[RenderableType]:
    """Yield the costs of the transforms, or the reason why they are unknown."""
    if profile is None or profile.transform is None:
        return
    facts = profile.transform
    if facts.rows is None:
        yield f"The transforms are not profiled, as {facts.item}; pass --data."
        return
    rows = []
    for point in profile.points:
        figures = (facts.rows, point.memory_bytes / MIB)
        rows.append(
            [str(point.batch_size), format_duration(point.seconds / point.batch_size), *map(format_number, figures)]
        )
    columns = ["batch size", "CPU time per item", "rows per item", "MiB"]
    yield titled_table("Transforms", columns, rows, left=0)
    yield f"measured on {facts.item}"


def render_member_profiles(prepared: PlanningInput, known: Sequence[tuple[str, Profile]]) -> Iterator[RenderableType]:
    """Yield the members' costs, their engines, and the interference of pairs."""
    columns = ["member", "device type", "batch size", "time per batch", "rows/s", "MiB"]
    if any(point.further_seconds for _, profile in known for point in profile.points):
        columns.append("time per fused member")
    rows = [[name, p.device_type, *_format_point(point)][: len(columns)] for name, p in known for point in p.points]
    yield titled_table(f"What the members of '{prepared.ensemble.metadata.name}' cost", columns, rows, left=2)
    if engines := [f"{name} on {profile.device_type}: {profile.engine}" for name, profile in known if profile.engine]:
        yield f"engines: {'; '.join(engines)}"
    names = {digest: name for name, digest in prepared.digests.items()}
    pairs = [
        [names.get(one, one[:12]), names.get(other, other[:12]), device_type, f"{factor:.2f}"]
        for (device_type, one, other), factor in prepared.profiles.interference.items()
    ]
    if pairs:
        title = "Rate side by side over rate one after the other"
        yield titled_table(title, ["member", "beside", "device type", "factor"], pairs, left=3)


def _format_point(point: Point) -> list[str]:
    figures = (point.batch_size / point.device_seconds, point.memory_bytes / MIB)
    further = format_duration(point.further_seconds) if point.further_seconds else ""
    return [str(point.batch_size), format_duration(point.whole_seconds), *map(format_number, figures), further]
