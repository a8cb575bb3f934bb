"""Sends the rows of a file to a running ensemble."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ensemble_operator.client.inference import Arrays, InferenceResult, mask_nan_labels, predict
from ensemble_operator.client.results import is_detection, to_box_table
from ensemble_operator.client.server import ServedModel, resolve_server
from ensemble_operator.client.unknown_categories import describe_unknown_categories
from ensemble_operator.data.files import TABLE_SUFFIXES, find_sources, save_outputs
from ensemble_operator.data.inputs import DataOptions, read_inputs
from ensemble_operator.messages import format_names, progress, warn
from ensemble_runtime.config import TensorSpec


@dataclass(frozen=True)
class Predictions:
    """The outputs for all rows of a file."""

    server: ServedModel
    outputs: Arrays
    names: Sequence[str]
    """The name of each row, if rows are files."""
    parameters: Mapping[str, object]
    """The parameters of the responses."""

    def save(self, file: Path) -> None:
        """Write the outputs. Except in NumPy files, detections become one line for each box.

        Raises:
            DataError: The format does not suit the outputs, or the file cannot be written.
        """
        has_only_boxes = all(is_detection(name, self.server) for name in self.outputs)
        if has_only_boxes and file.suffix.lower() in TABLE_SUFFIXES:
            save_outputs(file, *to_box_table(self.outputs, self.server, self.names))
        else:
            save_outputs(file, self.outputs, self.names)


def predict_file(
    address: str, port: int, data: Path, options: DataOptions, rows_per_request: int, parameters: Mapping[str, object]
) -> Predictions:
    """Run inference on the rows of a file. For `address` and `port`, see `resolve_server`.

    Raises:
        EnsembleError: The data cannot be read, or the server is unreachable or returned an error.
    """
    sources = find_sources(data)
    server = resolve_server(address, port)
    arrays, names = read_inputs(sources, server, options)
    result = predict_with_progress(server, arrays, rows_per_request, parameters)
    if result.parameters.get("partial"):
        warn(f"partial responses; missing members: {result.parameters.get('members_missing', 'unknown')}")
    outputs = mask_labels_of_nan_rows(result.outputs, server.outputs, names)
    return Predictions(server, outputs, names, result.parameters)


def predict_with_progress(
    server: ServedModel, arrays: Arrays, rows_per_request: int, parameters: Mapping[str, object]
) -> InferenceResult:
    """Run `predict` with a progress bar, and warn about unknown categories."""
    with progress() as bar:
        task = bar.add_task("predicting", detail="")

        def report(done: int, total: int) -> None:
            bar.update(task, completed=done, total=total, detail=f"{done} of {total} rows")

        result = predict(server, arrays, rows_per_request=rows_per_request, parameters=parameters, on_progress=report)
    warning = describe_unknown_categories(result.unknown_categories)
    if warning:
        warn(warning)
    return result


def mask_labels_of_nan_rows(outputs: Arrays, specs: Mapping[str, TensorSpec], names: Sequence[str] = ()) -> Arrays:
    """Warn about the rows whose result is NaN, and return the outputs with the labels of those rows masked."""
    masked, rows = mask_nan_labels(outputs, specs)
    if not len(rows):
        return outputs
    listed = format_names(names[row] if names else str(row) for row in rows.tolist())
    warn(
        f"the result is NaN for {len(rows):,} of {len(next(iter(outputs.values()))):,} rows"
        f"{', which get no label' if masked else ''} (rows {listed}); check them for missing values"
    )
    return {**outputs, **masked}
