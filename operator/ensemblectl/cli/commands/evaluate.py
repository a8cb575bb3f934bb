"""`ensemblectl evaluate`, which measures each member's contribution to the accuracy."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemble_runtime.errors import DataError
from ensemblectl.cli.options import (
    ColumnsOption,
    DecimalOption,
    EncodingOption,
    ManifestArgument,
    OutputOption,
    PixelsOption,
    ProfilesOption,
    ResizeOption,
    TrainingEnvOption,
    html_option,
    parse_data_options,
    select_environment,
)
from ensemblectl.cli.output import OutputFormat, emit, save_html

if TYPE_CHECKING:
    from ensemblectl.checking.evaluate.ensemble import EvaluateOptions
    from ensemblectl.checking.evaluate.evaluator import Evaluator


def evaluate(
    file: ManifestArgument,
    data: Annotated[
        Path | None, typer.Option(help="Held-out data that no member was trained on, in any format of `predict`.")
    ] = None,
    log: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            help="Instead of --data: the directory or URI of a prediction log. --labels is then a table "
            "with the columns `id` and `label`.",
        ),
    ] = None,
    baseline: Annotated[
        Path | None,
        typer.Option(
            metavar="MANIFEST",
            help="With --log: the manifest that served it. The evaluated ensemble predicts the logged requests, and is "
            "compared with the logged responses.",
        ),
    ] = None,
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN|FILE",
            help="The ground truth: a column of the data, several separated by commas, a file, or a folder of masks or "
            "YOLO labels. Without it, members are compared with the ensemble.",
        ),
    ] = None,
    metric: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="The metric that ranks members and that weights optimize, e.g. auc, logLoss or mae. Default: by the "
            "output's kind.",
        ),
    ] = None,
    target: Annotated[
        str | None,
        typer.Option(
            metavar="OUTPUT", help="The output to evaluate. Default: the first with class scores, or else the first."
        ),
    ] = None,
    profiles: ProfilesOption = None,
    html: Annotated[Path | None, html_option("evaluation")] = None,
    agreement: Annotated[
        float | None,
        typer.Option(
            min=0.51,
            max=0.9999,
            help="Find a cascade that returns the full ensemble's class for this share of rows, e.g. 0.995. Default: "
            "the manifest's `combination.cascade.agreement`. For scans: the Dice that each case must reach.",
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option(
            "--write", help="Write the cascade to the manifest, and the weights if they are significantly better."
        ),
    ] = False,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Measure the accuracy of each member, and of the ensemble without it, on held-out data.

    Serves the ensemble temporarily and sends it the rows. Also finds the subsets with the best score for their planned
    device time and, with labels, fits member weights and scores them on rows that were not used for fitting.

    [bold]Examples[/]

        ensemblectl evaluate ensemble.yaml --data patients.csv --labels diagnosis

        ensemblectl evaluate ensemble.yaml --data images.npy --labels classes.npy --html report.html

        ensemblectl evaluate ensemble.yaml --data rows.npz --labels y --write

        ensemblectl evaluate ensemble.yaml --data rows.npz --agreement 0.995 --write

        ensemblectl evaluate ensemble.yaml --log predictions --labels labels.csv --write
    """
    from ensemblectl.checking.evaluate.ensemble import EvaluateOptions, has_tunable_cascade

    source = data or log
    if source is None or (data and log):
        raise typer.BadParameter("requires exactly one of them", param_hint="--data or --log")
    if baseline is not None and not log:
        raise typer.BadParameter("requires --log", param_hint="--baseline")
    if log and labels is None and baseline is None:
        raise typer.BadParameter(
            "requires --labels, a table of request IDs and labels, or --baseline", param_hint="--log"
        )
    if write and labels is None and agreement is None and not has_tunable_cascade(file):
        raise typer.BadParameter(
            "requires --labels to fit weights, or --agreement to find a cascade", param_hint="--write"
        )
    reading = parse_data_options(columns, decimal, encoding, pixels, resize=resize)
    options = EvaluateOptions(source, labels, reading, profiles or [], agreement, metric, target, write, baseline)
    select_environment(file, training_env)
    show_evaluation(file, options, html, output)


def show_evaluation(file: Path, options: EvaluateOptions, html: Path | None, output: OutputFormat) -> None:
    """Evaluate an ensemble, print each member's contribution, and edit the manifest if requested.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data does not match the inputs.
    """
    from ensemblectl.checking.evaluate.breakdown_rendering import make_thumbnails
    from ensemblectl.checking.evaluate.ensemble import evaluate_ensemble, write_evaluation
    from ensemblectl.checking.evaluate.rendering import render_evaluation, render_evaluation_html
    from ensemblectl.checking.verify.stored.reweighting import reweight_samples
    from ensemblectl.util.integration_registry import find_hook
    from ensemblectl.util.manifests.files import read_manifest

    manifest = read_manifest(file, to_evaluate=True)
    transform_types = [transform.type for transform in manifest.ensemble.spec.transforms or ()]
    evaluator: Evaluator | None = find_hook("evaluator", transform_types[:1])
    if evaluator is not None:
        if html is not None:
            raise DataError(f"--html: does not apply to an ensemble with the transform {transform_types[0]}; remove it")
        result = evaluator(manifest, options)
        emit(output, result.document, result.render)
        if options.write:
            result.write(file)
        return
    evaluation = evaluate_ensemble(file, options)
    emit(output, evaluation.report, lambda: render_evaluation(evaluation.report))
    if html is not None:
        thumbnails = make_thumbnails(evaluation.report, evaluation.predictions.held_out.files)
        save_html(html, render_evaluation_html(evaluation.name, evaluation.report, thumbnails))
    if options.write:
        try:
            write_evaluation(file, evaluation, options)
        finally:  # the weights stay if no cascade can be written
            reweight_samples(file, manifest.ensemble.spec)
