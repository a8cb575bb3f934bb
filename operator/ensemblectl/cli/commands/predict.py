"""`ensemblectl predict`, which sends the rows of a file to a running ensemble."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ensemblectl.cli.options import (
    OUTPUTS_PANEL,
    AddressArgument,
    ColumnsOption,
    DecimalOption,
    EncodingOption,
    ExplainClassOption,
    ExplainOption,
    ExplainOutputOption,
    IncludeOption,
    OutputOption,
    PixelsOption,
    PortOption,
    ResizeOption,
    parse_data_options,
    parse_explanation_options,
)
from ensemblectl.cli.output import BAD_ROWS_EXIT_CODE, OutputFormat, emit
from ensemblectl.util.messages import note

if TYPE_CHECKING:
    from ensemblectl.running.predict.run import FilePredictions, PredictOptions


def predict(
    address: AddressArgument,
    data: Annotated[
        Path,
        typer.Option(
            help="Input data: .npy, .npz, .csv, .tsv, .parquet, .json, .jsonl, a folder of images, or - for stdin. "
            "If a transform takes files: a file, a folder or a quoted glob."
        ),
    ],
    port: PortOption = 8000,
    rows: Annotated[int, typer.Option(min=1, max=65_536, help="Maximum rows per request.")] = 256,
    members: Annotated[
        bool, typer.Option("--members", help="Also return each member's outputs.", rich_help_panel=OUTPUTS_PANEL)
    ] = False,
    disagreement: Annotated[
        bool,
        typer.Option("--disagreement", help="Also return the members' disagreement.", rich_help_panel=OUTPUTS_PANEL),
    ] = False,
    include: IncludeOption = None,
    id_column: Annotated[
        str | None,
        typer.Option(
            "--id",
            metavar="COLUMN",
            help="A column to copy to the output. The server logs each row under its value.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = None,
    explain: ExplainOption = False,
    explain_output: ExplainOutputOption = None,
    explain_class: ExplainClassOption = None,
    save: Annotated[
        Path | None,
        typer.Option(
            "--save",
            "--out",
            help="Write the outputs to a file instead of stdout: .npz, .npy, .csv, .tsv, .parquet, .json, .jsonl. "
            "Masks and other results that are files need a folder.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Send the rows of a file to a running ensemble, and print or save the outputs.

    A file that a transform rejects is listed and left out, and makes the exit code 3.

    [bold]Examples[/]

        ensemblectl predict ensemble.yaml --data images.npy

        ensemblectl predict http://127.0.0.1:8000 --data patients.csv --columns age,weight,height --save predictions.csv

        ensemblectl predict http://127.0.0.1:8000 --data photos/ --pixels 0-1 --resize -o json

        ensemblectl predict http://127.0.0.1:8000 --data rows.npz --members --save outputs.npz
    """
    from ensemblectl.running.predict.run import PredictOptions

    reading = parse_data_options(columns, decimal, encoding, pixels, resize=resize)
    parameters = {name: True for name, flag in (("return_members", members), ("disagreement", disagreement)) if flag}
    target = parse_explanation_options(explain, explain_output, explain_class)
    prints_json = output is not OutputFormat.TABLE
    options = PredictOptions(reading, rows, parameters, include or (), save, id_column, target, prints_json)
    sys.exit(show_predictions(address, port, data, options, output))


def show_predictions(address: str, port: int, data: Path, options: PredictOptions, output: OutputFormat) -> int:
    """Run inference on a file or a folder, print or save the outputs, and return the exit code.

    Raises:
        EnsembleError: The data cannot be read, or the server is unreachable or returned an error.
    """
    from ensemblectl.running.predict.rendering import render_predictions
    from ensemblectl.running.predict.run import predict_file

    predictions = predict_file(address, port, data, options)
    if options.save is not None:
        written = [*predictions.outputs, *(["explanations"] if predictions.explanations else [])]
        note(f"wrote {', '.join(written)} to {options.save}")
    else:
        document = None if output is OutputFormat.TABLE else _to_document(predictions)
        table = (predictions.outputs, predictions.names, predictions.server, predictions.explanations)
        emit(output, document, lambda: render_predictions(*table))
    for name, reason in predictions.errors.items():
        note(f"left out {name}: {reason}")
    return BAD_ROWS_EXIT_CODE if predictions.errors else 0


def _to_document(predictions: FilePredictions) -> dict[str, Any]:
    from ensemblectl.clients.gateway.results import to_lists

    document: dict[str, Any] = {
        "outputs": to_lists(predictions.columns, predictions.server),
        "parameters": dict(predictions.parameters),
    }
    if predictions.names:
        document["files" if predictions.id_column is None else "ids"] = list(predictions.names)
    if predictions.errors:
        document["errors"] = [{"file": name, "reason": reason} for name, reason in predictions.errors.items()]
    return document
