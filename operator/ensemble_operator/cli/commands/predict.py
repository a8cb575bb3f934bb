"""`ensemblectl predict`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from ensemble_operator.cli.output import OutputFormat, emit
from ensemble_operator.client.results import to_lists
from ensemble_operator.data.inputs import DataOptions
from ensemble_operator.messages import note
from ensemble_operator.reports.predictions import render_predictions
from ensemble_operator.scoring.prediction import predict_file


def show_predictions(
    address: str,
    port: int,
    data: Path,
    *,
    options: DataOptions,
    rows_per_request: int,
    parameters: Mapping[str, object],
    save: Path | None,
    output: OutputFormat,
) -> None:
    """Run inference on the rows of a file, and print or save the outputs.

    Raises:
        EnsembleError: The data cannot be read, or the server is unreachable or returned an error.
    """
    predictions = predict_file(address, port, data, options, rows_per_request, parameters)
    if save is not None:
        predictions.save(save)
        note(f"wrote {', '.join(predictions.outputs)} to {save}")
        return
    values = {} if output is OutputFormat.TABLE else to_lists(predictions.outputs, predictions.server)
    document = {"outputs": values, "parameters": dict(predictions.parameters)}
    emit(output, document, lambda: render_predictions(predictions.outputs, predictions.names, predictions.server))
