"""`ensemblectl predict`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.console import Group, RenderableType

from ensemble_operator.cli.output import OutputFormat, emit
from ensemble_operator.client.inference import InferenceResult, mask_nan_labels, predict
from ensemble_operator.client.server import ServedModel, resolve_server
from ensemble_operator.client.unknown_categories import describe_unknown_categories
from ensemble_operator.data.files import TABLE_SUFFIXES, find_sources, save_outputs
from ensemble_operator.data.inputs import DataOptions, read_inputs
from ensemble_operator.messages import format_names, format_number, note, progress
from ensemble_operator.reports.terminal import titled_table
from ensemble_runtime.config import OutputKind, TensorSpec

Arrays = Mapping[str, NDArray[Any]]

_MAX_ROWS = 20
_MAX_VALUES = 10
_MAX_CHARACTERS = 60
_TOP_CLASSES = 3
_SCORE, _CLASS = 4, 5
"""Columns of a detection."""
_MAP_KINDS = (OutputKind.LABEL, OutputKind.UNCERTAINTY, OutputKind.MULTI_LABEL)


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
    sources = find_sources(data)
    server = resolve_server(address, port)
    arrays, names = read_inputs(sources, server, options)
    result = predict_with_progress(server, arrays, rows_per_request, parameters)
    if result.parameters.get("partial"):
        note(f"warning: partial responses; missing members: {result.parameters.get('members_missing', 'unknown')}")
    outputs = mask_labels_of_nan_rows(result.outputs, server.outputs, names)
    if save is not None:
        save_outputs(save, *_to_saved_form(save, outputs, server, names))
        note(f"wrote {', '.join(outputs)} to {save}")
    else:
        values = {} if output is OutputFormat.TABLE else _to_lists(outputs, server)
        document = {"outputs": values, "parameters": dict(result.parameters)}
        emit(output, document, lambda: _render(outputs, names, server))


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
        note(f"warning: {warning}")
    return result


def _find_spec(name: str, server: ServedModel) -> TensorSpec | None:
    """Return the declaration of an output, which also applies to a member's output `NAME@MEMBER`."""
    return server.outputs.get(name.partition("@")[0])


def mask_labels_of_nan_rows(outputs: Arrays, specs: Mapping[str, TensorSpec], names: Sequence[str] = ()) -> Arrays:
    """Warn about the rows whose result is NaN, and return the outputs with the labels of those rows masked."""
    masked, rows = mask_nan_labels(outputs, specs)
    if not len(rows):
        return outputs
    listed = format_names(names[row] if names else str(row) for row in rows.tolist())
    note(
        f"warning: the result is NaN for {len(rows):,} of {len(next(iter(outputs.values()))):,} rows"
        f"{', which get no label' if masked else ''} (rows {listed}); check them for missing values"
    )
    return {**outputs, **masked}


def _is_detection(name: str, server: ServedModel) -> bool:
    spec = _find_spec(name, server)
    return spec is not None and spec.kind is OutputKind.DETECTION


def _without_padding(boxes: NDArray[Any]) -> NDArray[Any]:
    kept: NDArray[Any] = boxes[boxes[:, _SCORE] > 0]
    return kept


def _to_lists(outputs: Arrays, server: ServedModel) -> dict[str, Any]:
    return {
        name: [_without_padding(row).tolist() for row in values] if _is_detection(name, server) else values.tolist()
        for name, values in outputs.items()
    }


def _to_saved_form(
    file: Path, outputs: Arrays, server: ServedModel, names: Sequence[str]
) -> tuple[Arrays, Sequence[str]]:
    """Return the arrays and row names to save. Except in numpy files, detections become one line per box."""
    if file.suffix.lower() not in TABLE_SUFFIXES or not all(_is_detection(name, server) for name in outputs):
        return outputs, names
    stacked = np.stack(list(outputs.values()), axis=1)
    rows, sources, places = np.nonzero(stacked[..., _SCORE] > 0)
    boxes = stacked[rows, sources, places]
    table: dict[str, Any] = {"row": rows} | ({"output": np.array(list(outputs))[sources]} if len(outputs) > 1 else {})
    table |= dict(zip(("x1", "y1", "x2", "y2", "score"), boxes.T, strict=False))
    table["class"] = boxes[:, _CLASS].astype(np.int64)
    if classes := server.classes.get(next(iter(outputs))):
        table["name"] = np.array([_class_name(index, classes) for index in table["class"]], np.str_)
    return table, [names[row] for row in rows.tolist()] if names else ()


def _render(outputs: Arrays, names: Sequence[str], server: ServedModel) -> RenderableType:

    def format_cell(name: str, row: int) -> str:
        spec = _find_spec(name, server)
        classes = server.classes.get(spec.of if spec and spec.of else name.partition("@")[0], ())
        return format_row(outputs[name][row : row + 1], spec, classes)

    total = len(next(iter(outputs.values())))
    rows = [
        [names[i] if names else str(i), *(format_cell(name, i) for name in outputs)]
        for i in range(min(total, _MAX_ROWS))
    ]
    table = titled_table(f"{total} rows", ["row", *outputs], rows)
    return table if total <= _MAX_ROWS else Group(table, f"and {total - _MAX_ROWS} more rows; -o json prints them all")


def format_row(batch: NDArray[Any], spec: TensorSpec | None, classes: Sequence[str]) -> str:
    """Summarize the only row of `batch` according to the kind of its output."""
    if np.ma.is_masked(batch):
        return ""
    row, kind = np.asarray(batch)[0, ...], spec and spec.kind
    if spec is None or kind is None or (row.dtype.kind == "f" and np.isnan(row).any()):
        has_many = row.shape == (len(classes),) and len(classes) > _MAX_VALUES and not np.isnan(row).any()
        return _format_scores(row, classes) if has_many else _format_values(row)
    if kind is OutputKind.DETECTION:
        boxes = _without_padding(row)
        listed = [
            f"{_class_name(int(x[_CLASS]), classes)} {x[_SCORE]:.2f} ({_format_values(x[:_SCORE])})"
            for x in boxes[:_TOP_CLASSES]
        ]
        more = ["..."] if len(boxes) > len(listed) else []
        return ", ".join([f"{len(boxes)} box{'' if len(boxes) == 1 else 'es'}", *listed, *more])
    if kind is OutputKind.SEGMENTATION or (row.ndim > 1 and kind in _MAP_KINDS):
        return _format_map(row, spec, classes)
    if kind in (OutputKind.MULTI_CLASS, OutputKind.BINARY, OutputKind.MULTI_LABEL) and classes and row.ndim < 2:
        scores = np.array([1 - row.item(), row.item()]) if row.size == 1 and len(classes) == 2 else row
        return _format_scores(scores, classes, int((scores > 0.5).sum()) if kind is OutputKind.MULTI_LABEL else 0)
    if kind is OutputKind.QUANTILES and row.shape == (len(spec.quantiles or ()),):
        return ", ".join(f"q{level:g} {_format_value(x)}" for level, x in zip(spec.quantiles or (), row, strict=True))
    if kind is OutputKind.MEAN_VARIANCE and row.shape == (2,):
        return f"mean {_format_value(row[0])}, {spec.spread or 'variance'} {_format_value(row[1])}"
    return _format_values(row)


def _format_scores(scores: NDArray[Any], classes: Sequence[str], at_least: int = 0) -> str:
    highest = (-scores).argsort(kind="stable")[: max(_TOP_CLASSES, min(at_least, _MAX_VALUES))]
    return ", ".join(
        f"{_format_value(_class_name(index, classes))} {_format_value(scores[index])}" for index in highest
    )


def _format_map(row: NDArray[Any], spec: TensorSpec, classes: Sequence[str]) -> str:
    """Summarize a mask by the share of its largest classes, or an uncertainty map by its mean and maximum."""
    size = "x".join(map(str, row.shape))
    if spec.kind is OutputKind.UNCERTAINTY:
        return f"{size}: mean {_format_value(row.mean())}, max {_format_value(row.max())}"
    if spec.kind is OutputKind.MULTI_LABEL:
        shares = np.moveaxis(row > 0.5, spec.axis_index, 0).reshape(row.shape[spec.axis_index], -1).mean(axis=1)
        labels = np.arange(len(shares))
    else:
        mask = row if spec.labels else row > 0.5 if spec.has_sigmoid else row.argmax(axis=spec.axis_index)
        labels, counts = np.unique(mask, return_counts=True)
        shares = counts / mask.size
    has_names = spec.kind is not OutputKind.LABEL or not all(name.lstrip("-").isdecimal() for name in classes)
    known = classes if (has_names and not spec.has_sigmoid) or spec.kind is OutputKind.MULTI_LABEL else ()
    largest = (-shares).argsort(kind="stable")[:_MAX_VALUES]
    return f"{size}: " + ", ".join(
        f"{labels[i] if spec.text else _class_name(int(labels[i]), known)} {shares[i]:.1%}" for i in largest
    )


def _class_name(index: int, classes: Sequence[str]) -> str:
    return classes[index] if 0 <= index < len(classes) else f"class {index}"


def _format_values(row: NDArray[Any]) -> str:
    values = [_format_value(value) for value in row.reshape(-1)[:_MAX_VALUES].tolist()]
    return " ".join(values) + (" ..." if row.size > _MAX_VALUES else "")


def _format_value(value: float | str) -> str:
    if not isinstance(value, str):
        return format_number(float(value))
    return value if len(value) <= _MAX_CHARACTERS else f"{value[: _MAX_CHARACTERS - 3]}..."
