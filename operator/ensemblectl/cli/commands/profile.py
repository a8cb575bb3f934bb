"""`ensemblectl profile`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from rich.console import Group, RenderableType

from ensemble_operator.manifests.transforms import find_transform_profile
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import MIB
from ensemble_runtime.util.formatting import format_number
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.data.sample import SampleFile
from ensemblectl.running.local.planning import PlanningInput, advise_real_rows, prepare_planning, with_interference
from ensemblectl.running.local.profile_documents import build_profile_document, list_member_profiles
from ensemblectl.util.messages import format_duration
from ensemblectl.util.reports.terminal import titled_table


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
        profiles: Additional ModelProfile files.
        refresh: Ignore cached profiles and measure again.
        pairs: Also measure the interference between members that the plan co-locates.
        data: The rows to profile on.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or profiling failed.
    """
    prepared = prepare_planning(file, profiles, refresh=refresh, data=data)
    advise_real_rows(prepared)
    if pairs:
        prepared = with_interference(prepared)
    known = list(list_member_profiles(prepared))
    documents = [build_profile_document(name, profile, prepared) for name, profile in known]
    transforms = find_transform_profile(prepared.ensemble.spec, prepared.profiles)
    if transforms is not None:
        documents.append(build_profile_document(f"transforms-{transforms.digest[:12]}", transforms, prepared))
    emit(output, documents, lambda: Group(*_render(prepared, known), *_render_transforms(transforms)))


def _render_transforms(profile: Profile | None) -> Iterator[RenderableType]:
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


def _render(prepared: PlanningInput, known: Sequence[tuple[str, Profile]]) -> Iterator[RenderableType]:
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
