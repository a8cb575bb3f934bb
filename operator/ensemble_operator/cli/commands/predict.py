"""`ensemblectl predict`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.client.inference import InferenceResult, predict
from ensemble_operator.cli.client.server import resolve_server
from ensemble_operator.cli.data.files import parse_rows, read_raw
from ensemble_operator.cli.data.files import save_outputs as save_answer
from ensemble_operator.cli.data.inputs import DataOptions, to_inputs
from ensemble_operator.cli.output import OutputFormat, emit, format_number, note, progress, titled_table
from ensemble_runtime.util.columns import text_columns_for

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray
    from rich.console import RenderableType

_MAX_ROWS = 20
_MAX_VALUES = 10
_MAX_CHARACTERS = 60
_TOP_CLASSES = 3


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
    content, server = read_raw(data), resolve_server(address, port)
    parsed = parse_rows(content, options.text_format, text_columns_for(server.inputs))
    arrays, names = to_inputs(parsed, server, options)
    with progress() as bar:
        task = bar.add_task("predicting", detail="")
        result = predict(
            server,
            arrays,
            rows_per_request=rows_per_request,
            parameters=parameters,
            on_progress=lambda done, total: bar.update(
                task, completed=done, total=total, detail=f"{done} of {total} rows"
            ),
        )
    if result.parameters.get("partial"):
        note(f"partial answers; members missing: {result.parameters.get('members_missing', 'not told')}")
    if save is not None:
        save_answer(save, result.outputs, names)
        note(f"wrote {', '.join(result.outputs)} to {save}")
    else:
        emit(output, _document(result), lambda: _render(result, names, server.classes))


def _document(result: InferenceResult) -> dict[str, Any]:
    return {
        "outputs": {name: array.tolist() for name, array in result.outputs.items()},
        "parameters": dict(result.parameters),
    }


def _render(result: InferenceResult, names: Sequence[str], classes: Mapping[str, Sequence[str]]) -> RenderableType:
    from rich.console import Group

    total = len(next(iter(result.outputs.values())))
    rows = [
        [
            names[i] if names else str(i),
            *(_format_row(array[i], classes.get(name, ())) for name, array in result.outputs.items()),
        ]
        for i in range(min(total, _MAX_ROWS))
    ]
    table = titled_table(f"{total} rows", ["row", *result.outputs], rows)
    return table if total <= _MAX_ROWS else Group(table, f"and {total - _MAX_ROWS} more rows; -o json gives them all")


def _format_row(row: NDArray[np.generic], classes: Sequence[str]) -> str:
    """Format the first values of an output row, or the top classes by name if there are many classes."""
    import numpy as np

    if row.shape == (len(classes),) and len(classes) > _MAX_VALUES:
        highest = np.argsort(row)[::-1][:_TOP_CLASSES]
        return ", ".join(f"{_format_value(classes[index])} {format_number(float(row[index]))}" for index in highest)
    values = [_format_value(value) for value in row.reshape(-1)[:_MAX_VALUES].tolist()]
    return " ".join(values) + (" ..." if row.size > _MAX_VALUES else "")


def _format_value(value: float | str) -> str:
    if not isinstance(value, str):
        return format_number(float(value))
    return value if len(value) <= _MAX_CHARACTERS else f"{value[: _MAX_CHARACTERS - 3]}..."
