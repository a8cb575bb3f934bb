"""`ensemblectl score`, which runs a dataset through an ensemble, here or as a Kubernetes Job."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ensemblectl.cli.options import (
    OUTPUTS_PANEL,
    ColumnsOption,
    ContextOption,
    DecimalOption,
    EncodingOption,
    ExplainClassOption,
    ExplainOption,
    ExplainOutputOption,
    IncludeOption,
    ManifestArgument,
    NamespaceOption,
    OutputOption,
    PixelsOption,
    ProfilesOption,
    ResizeOption,
    TrainingEnvOption,
    parse_data_options,
    parse_explanation_options,
    select_environment,
)
from ensemblectl.cli.output import BAD_ROWS_EXIT_CODE, OutputFormat, emit
from ensemblectl.util.choices import ScoreFormat
from ensemblectl.util.messages import note

if TYPE_CHECKING:
    from ensemblectl.running.score.cluster import ClusterOptions
    from ensemblectl.running.score.options import ScoreOptions

_TERMINATED_EXIT_CODE = 143


def _job_option(text: str, *names: str, **limits: Any) -> Any:
    return typer.Option(*names, help=text, rich_help_panel="Kubernetes Job", **limits)


def score(
    file: ManifestArgument,
    data: Annotated[
        list[str],
        typer.Option(
            metavar="PATH|URL",
            help="A file, folder or quoted glob, local or in an object store, in any format of `predict`. Repeatable.",
        ),
    ],
    out: Annotated[str, typer.Option(metavar="PATH|URL", help="The output folder. An unfinished run in it resumes.")],
    ids: Annotated[
        list[str] | None,
        typer.Option(
            "--id",
            metavar="COLUMN",
            help="A column to copy to the output. Repeatable. Default: row numbers.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = None,
    members: Annotated[
        bool, typer.Option("--members", help="Also write each member's outputs.", rich_help_panel=OUTPUTS_PANEL)
    ] = False,
    disagreement: Annotated[
        bool,
        typer.Option("--disagreement", help="Also write the members' disagreement.", rich_help_panel=OUTPUTS_PANEL),
    ] = False,
    include: IncludeOption = None,
    explain: ExplainOption = False,
    explain_output: ExplainOutputOption = None,
    explain_class: ExplainClassOption = None,
    file_format: Annotated[
        ScoreFormat,
        typer.Option(
            "--format", case_sensitive=False, help="Format of the output files.", rich_help_panel=OUTPUTS_PANEL
        ),
    ] = ScoreFormat.PARQUET,
    max_errors: Annotated[
        int, typer.Option(min=0, max=1_000_000, help="Stop after more than this many bad rows or corrupt images.")
    ] = 100,
    profiles: ProfilesOption = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    shard: Annotated[str | None, typer.Option(metavar="I/N", hidden=True)] = None,
    output: OutputOption = OutputFormat.TABLE,
    cluster: Annotated[bool, _job_option("Run as a Kubernetes Indexed Job, and follow it.", "--cluster")] = False,
    parallelism: Annotated[int | None, _job_option("Number of pods. Default: 1.", min=1, max=1000)] = None,
    cores: Annotated[int | None, _job_option("Cores per pod. Default: 2, or 4 per GPU.", min=1, max=1024)] = None,
    gpus: Annotated[int | None, _job_option("GPUs per pod. Default: 0, or 1 if required.", min=0, max=64)] = None,
    device_class: Annotated[
        str | None, _job_option("DeviceClass to claim the GPUs from. Default: NVIDIA's, on a cluster with only DRA.")
    ] = None,
    memory_mib: Annotated[
        int | None, _job_option("Memory per pod. Default: 2048, plus 2048 per core.", min=256, max=2**24)
    ] = None,
    queue: Annotated[str | None, _job_option("Kueue LocalQueue of the Job.")] = None,
    priority_class: Annotated[str | None, _job_option("PriorityClass of the pods.")] = None,
    secret: Annotated[str | None, _job_option("Secret with the credentials for --data and --out.")] = None,
    image: Annotated[
        str | None, _job_option("Runtime image. Default: the one that the operator uses.", "--image", "--runtime-image")
    ] = None,
    dry_run: Annotated[bool, _job_option("Print the Job instead of creating it.", "--dry-run")] = False,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    training_env: TrainingEnvOption = False,
) -> None:
    """Batch inference: run a whole dataset through an ensemble, and write the outputs to a folder.

    Plans for throughput, starts the runtime, streams the data through it, and stops. After an interruption, run the
    same command again. Bad rows are listed in _errors.jsonl in the output folder, and make the exit code 3.

    [bold]Examples[/]

        ensemblectl score ensemble.yaml --data 's3://bucket/rows/*.parquet' --id customer --out scores/

        ensemblectl score ensemble.yaml --data photos/ --disagreement --out scores/
    """
    from ensemblectl.running.score.options import ScoreOptions

    reading = parse_data_options(columns, decimal, encoding, pixels, resize=resize)
    target = parse_explanation_options(explain, explain_output, explain_class)
    options = ScoreOptions(
        reading, tuple(ids or ()), members, disagreement, file_format, max_errors, tuple(include or ()), target
    )
    job = parallelism, cores, gpus, memory_mib, queue, priority_class, secret, image, device_class
    if cluster and training_env:
        raise typer.BadParameter("a Job runs the versions of its image; pass --image", param_hint="--training-env")
    if cluster:
        from ensemblectl.running.score.cluster import ClusterOptions
        from ensemblectl.running.score.job import JobOptions

        where = ClusterOptions(JobOptions(parallelism or 1, *job[1:]), context, namespace, dry_run)
        sys.exit(score_on_cluster(file, options.to_args(), data, out, profiles or [], where, output))
    if dry_run or any(value is not None for value in (*job, namespace, context)):
        raise typer.BadParameter("the options of a Kubernetes Job require --cluster")
    select_environment(file, training_env)
    sys.exit(score_locally(file, data, out, options=options, profiles=profiles or [], shard=shard, output=output))


def score_locally(
    file: Path,
    data: Sequence[str],
    out: str,
    *,
    options: ScoreOptions,
    profiles: Sequence[Path],
    shard: str | None,
    output: OutputFormat,
) -> int:
    """Score a dataset on this machine, print a summary, and return the exit code.

    Raises:
        EnsembleError: The manifest, a model or the data is invalid, `out` belongs to another run, or I/O failed.
    """
    from ensemblectl.running.local.serving import Terminated
    from ensemblectl.running.score.parts import UnitShard
    from ensemblectl.running.score.rendering import render_scoring_summary
    from ensemblectl.running.score.run import score_dataset

    share = UnitShard.parse(shard) if shard else None
    try:
        summary = score_dataset(file, data, out, options=options, profiles=profiles, shard=share)
    except Terminated:
        note("stopped; run the same command again to resume")
        return _TERMINATED_EXIT_CODE
    emit(output, summary, lambda: render_scoring_summary(summary))
    return BAD_ROWS_EXIT_CODE if summary["badRows"] and share is None else 0


def score_on_cluster(
    file: Path,
    arguments: Sequence[str],
    data: Sequence[str],
    out: str,
    profiles: Sequence[Path],
    options: ClusterOptions,
    output: OutputFormat = OutputFormat.TABLE,
) -> int:
    """Print the Job, or run it and print a summary. Return the exit code.

    Raises:
        EnsembleError: The Job cannot be built or created, or it failed.
    """
    from ensemblectl.running.score.cluster import prepare_job
    from ensemblectl.running.score.rendering import format_objects, render_scoring_summary

    job = prepare_job(file, arguments, data, out, profiles, options)
    if options.dry_run:
        sys.stdout.write(format_objects(job.objects, as_json=output is OutputFormat.JSON))
        return 0
    summary = job.run()
    emit(output, summary, lambda: render_scoring_summary(summary))
    return BAD_ROWS_EXIT_CODE if summary["badRows"] else 0
