"""`ensemblectl predict`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ensemblectl.cli.output import BAD_ROWS_EXIT_CODE, OutputFormat, emit
from ensemblectl.clients.gateway.results import to_lists
from ensemblectl.running.predict.rendering import render_predictions
from ensemblectl.running.predict.run import Predictions, PredictOptions, predict_file
from ensemblectl.util.messages import note


def show_predictions(address: str, port: int, data: Path, options: PredictOptions, output: OutputFormat) -> int:
    """Run inference on a file or a folder, print or save the outputs, and return the exit code.

    Raises:
        EnsembleError: The data cannot be read, or the server is unreachable or returned an error.
    """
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


def _to_document(predictions: Predictions) -> dict[str, Any]:
    document: dict[str, Any] = {
        "outputs": to_lists(predictions.columns, predictions.server),
        "parameters": dict(predictions.parameters),
    }
    if predictions.names:
        document["files" if predictions.id_column is None else "ids"] = list(predictions.names)
    if predictions.errors:
        document["errors"] = [{"file": name, "reason": reason} for name, reason in predictions.errors.items()]
    return document
