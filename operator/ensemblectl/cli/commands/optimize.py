"""`ensemblectl optimize`, which finds the cheapest way to serve that agrees with FP32."""

from __future__ import annotations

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
    ResizeOption,
    TrainingEnvOption,
    html_option,
    parse_data_options,
    select_environment,
)
from ensemblectl.cli.output import OutputFormat, emit, save_html
from ensemblectl.util.choices import SearchPart
from ensemblectl.util.messages import note

if TYPE_CHECKING:
    from ensemble_runtime.config.verification import Verification
    from ensemblectl.checking.optimize.run import OptimizeOptions

_SAMPLE_ROWS = 64


def optimize(
    file: ManifestArgument,
    data: Annotated[Path, typer.Option(help="Typical inputs, in any format of `predict`.")],
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN|FILE", help="The ground truth, as for `evaluate`. Rejects a significantly worse score."
        ),
    ] = None,
    target: Annotated[str | None, typer.Option(metavar="OUTPUT", help="The output that the labels belong to.")] = None,
    agreement: Annotated[
        float, typer.Option(min=0.51, max=0.9999, help="The share of rows that must agree with FP32.")
    ] = 0.995,
    tolerance: Annotated[
        float,
        typer.Option(
            min=1e-6, max=0.5, help="How far values, embeddings, masks and boxes may differ in a row that agrees."
        ),
    ] = 0.01,
    max_rows: Annotated[
        int | None, typer.Option(min=1, help="Use up to this many rows. Default: those that take a few minutes.")
    ] = None,
    search: Annotated[
        str | None,
        typer.Option(
            metavar="PARTS",
            help="What to search together, within one agreement: `all`, or some of `precisions`, `members` (to drop) "
            "and `cascade`, separated by commas. Default: only precisions.",
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option("--write", help="Write the result to the manifest. With --search, also update its samples."),
    ] = False,
    html: Annotated[Path | None, html_option("result")] = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Find the cheapest way to serve that still agrees with FP32.

    Tries BF16, FP16 and calibrated INT8 for each member, and with --search also fewer members and a cascade. Tests the
    combined output on held-out rows, with 95% confidence. The members' outputs are kept, so another target is fast.
    Precisions or a cascade that --search excludes stay as they are, and count against the agreement. The modules of a
    saved program on a GPU are tried in TF32, FP16 and BF16, against the program's own precision.

    [bold]Examples[/]

        ensemblectl optimize ensemble.yaml --data sample.npz --search all --agreement 0.99 --write

        ensemblectl optimize photos.yaml --data photos/ --labels classes.csv --search precisions,cascade
    """
    from ensemblectl.checking.optimize.run import OptimizeOptions

    reading = parse_data_options(columns, decimal, encoding, pixels, resize=resize)
    options = OptimizeOptions(data, labels, target, reading, agreement, tolerance, max_rows, _parse_search(search))
    select_environment(file, training_env)
    show_optimization(file, options, html, output, write=write)


def _parse_search(text: str | None) -> frozenset[SearchPart] | None:
    if text is None:
        return None
    if text.strip().lower() == "all":
        return frozenset(SearchPart)
    try:
        return frozenset(SearchPart(name.strip().lower()) for name in text.split(","))
    except ValueError:
        expected = f"all, or some of {', '.join(SearchPart)}, separated by commas"
        raise typer.BadParameter(f"got '{text}', expected {expected}", param_hint="--search") from None


def show_optimization(
    file: Path, options: OptimizeOptions, html: Path | None, output: OutputFormat, *, write: bool
) -> None:
    """Choose the cheapest configuration, print the report, and edit the manifest if requested.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data is unfit or too small.
    """
    from ensemblectl.checking.optimize.rendering import render_optimization, render_optimization_html
    from ensemblectl.checking.optimize.run import optimize_ensemble
    from ensemblectl.checking.verify.stored.reweighting import reweight_samples

    optimization = optimize_ensemble(file, options)
    report = optimization.report
    emit(output, report, lambda: render_optimization(report))
    if html is not None:
        save_html(html, render_optimization_html(optimization.ensemble.metadata.name, report))
    if write:
        optimization.write(file)
        if options.search is not None and not reweight_samples(file, optimization.ensemble.spec):
            _update_samples(file, optimization.ensemble.spec.verification, options)
    elif output is OutputFormat.TABLE and report["speedup"] > 1:
        note(f"add --write to save this configuration in {file}")
    if options.search is None and output is OutputFormat.TABLE and len(report["members"]) > 1:
        note("add --search all to also try fewer members and a cascade, within the same agreement")


def _update_samples(file: Path, verification: Verification | None, options: OptimizeOptions) -> None:
    """Record the samples again if the manifest has any. They hold the user's data, so none are added."""
    from ensemblectl.checking.verify.rows import RowSource
    from ensemblectl.checking.verify.run import update_samples
    from ensemblectl.checking.verify.stored.saved import read_current_results
    from ensemblectl.data.files import STDIN
    from ensemblectl.util.manifests.files import read_manifest

    if verification is None:
        return
    if not verification.uri.startswith("file://") or options.data == STDIN:
        note(f"{verification.uri} still applies, and is unchanged; `ensemblectl verify --write` records new samples")
        return
    if read_current_results(read_manifest(file).ensemble.spec) is not None:  # the samples of `save` still apply
        return
    written = update_samples(file, RowSource(options.data, options.reading, _SAMPLE_ROWS, options.labels))
    note(f"updated the verification samples in {written}; it contains rows of {options.data.name}")
