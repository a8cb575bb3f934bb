"""`ensemblectl profile`, which measures the members on the local devices."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import (
    ColumnsOption,
    DecimalOption,
    EncodingOption,
    ManifestArgument,
    OutputOption,
    PixelsOption,
    ProfilesOption,
    ResizeOption,
    SampleOption,
    TrainingEnvOption,
    parse_sample_options,
    select_environment,
)
from ensemblectl.cli.output import OutputFormat, emit

if TYPE_CHECKING:
    from ensemblectl.data.sample import SampleFile


def profile(
    file: ManifestArgument,
    profiles: ProfilesOption = None,
    refresh: Annotated[bool, typer.Option("--refresh", help="Ignore cached profiles and measure again.")] = False,
    pairs: Annotated[
        bool,
        typer.Option("--pairs", "--interference", help="Also measure the interference of members that share a device."),
    ] = False,
    data: SampleOption = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Measure each member's latency and memory for every local device type and batch size.

    Results are cached under ~/.cache/ensembles (or $XDG_CACHE_HOME) and used by `plan` and `up`. JSON and YAML output
    consists of ModelProfile documents, which you can edit, add to a manifest or pass to --profiles.

    [bold]Examples[/]

        ensemblectl profile ensemble.yaml

        ensemblectl profile ensemble.yaml --data rows.csv

        ensemblectl profile ensemble.yaml --pairs

        ensemblectl profile ensemble.yaml --refresh -o yaml > profiles.yaml
    """
    sample = parse_sample_options(data, columns, decimal, encoding, pixels, resize=resize)
    select_environment(file, training_env)
    show_profiles(file, profiles or [], refresh=refresh, pairs=pairs, data=sample, output=output)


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
    from rich.console import Group

    from ensemble_operator.manifests.transforms import find_transform_profile
    from ensemblectl.running.local.planning import advise_real_rows, prepare_planning, with_interference
    from ensemblectl.running.local.profile_report import (
        build_profile_document,
        list_member_profiles,
        render_member_profiles,
        render_transform_profile,
    )

    prepared = prepare_planning(file, profiles, refresh=refresh, data=data)
    advise_real_rows(prepared)
    if pairs:
        prepared = with_interference(prepared)
    known = list(list_member_profiles(prepared))
    documents = [build_profile_document(name, profile, prepared) for name, profile in known]
    transforms = find_transform_profile(prepared.ensemble.spec, prepared.profiles)
    if transforms is not None:
        documents.append(build_profile_document(f"transforms-{transforms.digest[:12]}", transforms, prepared))
    emit(
        output,
        documents,
        lambda: Group(*render_member_profiles(prepared, known), *render_transform_profile(transforms)),
    )
