"""Commands that take data: `predict`, `evaluate` and `bench`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemble_operator.cli.options import (
    AddressArgument,
    ColumnsOption,
    DecimalOption,
    EncodingOption,
    ManifestArgument,
    OutputOption,
    PixelRange,
    PixelsOption,
    PortOption,
    ProfilesOption,
    ResizeOption,
)
from ensemble_operator.cli.output import OutputFormat
from ensemble_operator.cli.pages import check_html_path

if TYPE_CHECKING:
    from ensemble_operator.cli.data.inputs import DataOptions


def add_data_commands(app: typer.Typer) -> None:
    """Add these commands to an application."""
    for command in (predict, evaluate, bench):
        app.command()(command)


def predict(
    address: AddressArgument,
    data: Annotated[
        Path,
        typer.Option(
            help="Rows: .npy, .npz, .csv, .tsv, .parquet, .json, .jsonl, a folder of images, or - for standard input."
        ),
    ],
    port: PortOption = 8000,
    rows: Annotated[int, typer.Option(min=1, max=65_536, help="Most rows of one request.")] = 256,
    members: Annotated[bool, typer.Option("--members", help="Also what each member put out.")] = False,
    disagreement: Annotated[bool, typer.Option("--disagreement", help="Also how much the members disagree.")] = False,
    save: Annotated[
        Path | None,
        typer.Option(
            help="Write the outputs to a file instead of stdout: .npz, .npy, .csv, .tsv, .parquet, .json, .jsonl."
        ),
    ] = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Predict the rows of a file with an ensemble that is being served.

    [bold]Examples[/]

        ensemblectl predict ensemble.yaml --data images.npy

        ensemblectl predict http://127.0.0.1:8000 --data patients.csv --columns age,weight,height --save answers.csv

        ensemblectl predict http://127.0.0.1:8000 --data photos/ --pixels 0-1 --resize -o json

        ensemblectl predict http://127.0.0.1:8000 --data rows.npz --members --save outputs.npz
    """
    from ensemble_operator.cli.predict import show_predictions

    reading = _data_options(columns, decimal, encoding, pixels, resize=resize)
    wanted = {name: True for name, flag in (("return_members", members), ("disagreement", disagreement)) if flag}
    show_predictions(
        address, port, data, reading=reading, rows_per_request=rows, parameters=wanted, save=save, output=output
    )


def evaluate(
    file: ManifestArgument,
    data: Annotated[
        Path, typer.Option(help="Held-out rows, in any form that `predict` takes; no model was trained on them.")
    ],
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN|FILE",
            help="What is right for each row: a column of the data, or a file with one. Without it members are "
            "compared with the whole ensemble.",
        ),
    ] = None,
    profiles: ProfilesOption = None,
    html: Annotated[
        Path | None,
        typer.Option(callback=check_html_path, help="Also write the evaluation as one HTML page with charts."),
    ] = None,
    agreement: Annotated[
        float | None,
        typer.Option(
            min=0.51,
            max=0.9999,
            help="Find a cascade of which this share of answers has the whole ensemble's class, e.g. 0.995; by default "
            "what the manifest's `combination.cascade` asks for.",
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option(
            "--write", help="Put into the manifest the cascade, and weights, if they do better beyond chance."
        ),
    ] = False,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Show what each member is worth: how right it is, and the ensemble without it.

    Serves the ensemble for a moment, sends the rows, and compares. Also finds the members that give the most for their
    cost, by the plan's device time, and with labels the weights that do best on rows that they were not chosen by.

    [bold]Examples[/]

        ensemblectl evaluate ensemble.yaml --data patients.csv --labels diagnosis

        ensemblectl evaluate ensemble.yaml --data images.npy --labels classes.npy --html worth.html

        ensemblectl evaluate ensemble.yaml --data rows.npz --labels y --write

        ensemblectl evaluate ensemble.yaml --data rows.npz --agreement 0.995 --write
    """
    from ensemble_operator.cli.evaluation.evaluate import has_tunable_cascade, run_evaluation

    if write and labels is None and agreement is None and not has_tunable_cascade(file):
        raise typer.BadParameter(
            "weights are found by labels, a cascade by an agreement; say which: --labels or --agreement",
            param_hint="--write",
        )
    reading = _data_options(columns, decimal, encoding, pixels, resize=resize)
    run_evaluation(
        file,
        profiles or [],
        data,
        labels=labels,
        reading=reading,
        html=html,
        write=write,
        agreement=agreement,
        output=output,
    )


def bench(
    address: AddressArgument,
    port: PortOption = 8000,
    connections: Annotated[int, typer.Option("--connections", "-c", min=1, max=4096, help="Requests in flight.")] = 16,
    rows: Annotated[int, typer.Option("--rows", "-r", min=1, max=65_536, help="Rows of each request.")] = 1,
    seconds: Annotated[float, typer.Option("--seconds", "-s", min=0.1, max=3600, help="How long to measure.")] = 5.0,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Put load on an ensemble that is being served, and report throughput and latency.

    Each connection sends its next request when it has the answer to the last. A fifth of the time is added before, to
    warm up. Rows are random. The load comes from this process, which takes time from a server on the same machine: hold
    the figures against others of the same machine, connections and rows.

    [bold]Examples[/]

        ensemblectl bench http://127.0.0.1:8000

        ensemblectl bench http://127.0.0.1:8000 -c 8 -r 64 -s 10 -o json
    """
    from ensemble_operator.cli.bench import run_bench

    run_bench(address, port, connections=connections, rows=rows, seconds=seconds, output=output)


def _data_options(
    columns: str, decimal: str | None, encoding: str | None, pixels: PixelRange | None, *, resize: bool
) -> DataOptions:
    """What the options say of the data."""
    from ensemble_operator.cli.data.images import Pixels
    from ensemble_operator.cli.data.inputs import DataOptions
    from ensemble_operator.cli.data.reading import TextFormat

    if decimal not in (None, ".", ","):
        raise typer.BadParameter(f"got '{decimal}', expected . or ,", param_hint="--decimal")
    chosen = tuple(name.strip() for name in columns.split(",") if name.strip())
    return DataOptions(chosen, TextFormat(encoding, decimal), Pixels(pixels.value) if pixels else None, resize)
