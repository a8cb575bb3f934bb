"""Maps parsed data, such as table columns or images, to the inputs of an ensemble."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.client.server import ServedModel, TensorMetadata
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.files import TextFormat
from ensemble_operator.cli.data.images import ImageFolder
from ensemble_operator.cli.data.tables import parse_number, select_text_columns
from ensemble_operator.cli.options import PixelRange
from ensemble_operator.cli.output import format_names, note
from ensemble_runtime.config import Datatype

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]


def map_columns(server: ServedModel, arrays: Arrays, chosen: Sequence[str] = ()) -> Arrays:
    """Map arrays to the model's inputs, stacking table columns where necessary.

    An input is the array with its name, or the columns ``NAME_0``, ``NAME_1`` ... A model's only input can also be all
    numeric columns in order, if their number matches.

    Args:
        server: The served model.
        arrays: The parsed arrays or columns.
        chosen: The columns to use, in order; by default all.

    Raises:
        DataError: The mapping is ambiguous or impossible.
    """
    if missing := [name for name in chosen if name not in arrays]:
        raise DataError(f"--columns: there is no '{missing[0]}'; the data has {format_names(arrays)}")
    columns = _match_name_case(server, {name: arrays[name] for name in chosen or arrays})
    names = {tensor.name for tensor in server.inputs}
    parts = {x.name: [x.name] if x.name in columns else _numbered_columns(x.name, columns) for x in server.inputs}
    if all(parts.values()):
        _report_unused(columns.keys() - {name for part in parts.values() for name in part})
        return {x.name: _assemble_input(x, parts[x.name], columns) for x in server.inputs}
    if any(array.ndim != 1 for array in columns.values()):
        return columns
    if len(server.inputs) != 1:
        raise DataError(
            f"data: got {format_names(columns)}, expected the inputs of '{server.model}': {format_names(names)}"
        )
    (tensor,) = server.inputs
    if tensor.datatype is Datatype.BYTES:
        selected = select_text_columns(tensor, columns, chosen)
        _report_unused(columns.keys() - set(selected))
    else:
        selected = _numeric_columns(tensor, columns, chosen)
    return {tensor.name: _stack_columns(tensor, selected, columns)}


def _match_name_case(server: ServedModel, columns: Arrays) -> Arrays:
    """Rename columns that differ from an input name only in case."""
    names = {tensor.name.lower(): tensor.name for tensor in server.inputs}
    lower = [name.lower() for name in columns]
    return {
        names[low] if low in names and lower.count(low) == 1 else name: array
        for low, (name, array) in zip(lower, columns.items(), strict=True)
    }


def _assemble_input(tensor: TensorMetadata, names: Sequence[str], columns: Arrays) -> NDArray[Any]:
    """Return the array named after the input, adding a missing size-1 axis, or stack its columns."""
    array = columns[names[0]]
    is_whole_input = list(names) == [tensor.name] and (array.ndim != 1 or tensor.shape != (1,))
    return array if is_whole_input else _stack_columns(tensor, names, columns)


def _numbered_columns(name: str, columns: Arrays) -> list[str]:
    """Return the columns `x_0`, `x_1` ... in numeric order; the list is empty if the numbering has a gap."""
    pattern = re.compile(rf"{re.escape(name)}[_.\[ ]?(\d+)\]?", re.IGNORECASE)
    by_index = {int(match[1]): column for column in columns if (match := pattern.fullmatch(column))}
    first = min(by_index, default=0)
    return (
        [by_index[i] for i in sorted(by_index)]
        if by_index and sorted(by_index) == [*range(first, first + len(by_index))]
        else []
    )


def _numeric_columns(tensor: TensorMetadata, columns: Arrays, chosen: Sequence[str]) -> list[str]:
    """Return the numeric columns, whose number must match the input's size."""
    names = list(chosen) or [name for name, array in columns.items() if not _is_text(name, array)]
    size = math.prod(tensor.shape) if -1 not in tensor.shape else len(names) if len(tensor.shape) == 1 else -1
    if len(names) != size:
        wanted = f"{size} values" if size >= 0 else f"rows of shape {list(tensor.shape)}"
        raise DataError(
            f"data: {len(names)} columns of numbers ({format_names(names)}), '{tensor.name}' takes {wanted}"
            + ("; say which, in their order: --columns A,B,..." if len(names) > size > 0 else "")
        )
    _report_unused(columns.keys() - set(names))
    return names


def _is_text(name: str, column: NDArray[Any]) -> bool:
    """Return whether a column holds text.

    Raises:
        DataError: The column mixes numbers and text; skipping it would shift the other columns.
    """
    if column.dtype.kind in "biuf":
        return False
    row = _first_non_numeric_row(column)
    if row is not None and any(str(value) and parse_number(str(value), ".") is not None for value in column):
        raise DataError(
            f"data: column '{name}' holds numbers, and '{str(column[row])[:40]}' in row {row}; correct it, or say "
            "which columns count: --columns A,B"
        )
    return True


def _first_non_numeric_row(column: NDArray[Any]) -> int | None:
    """Return the index of the first value in a text column that is not a number."""
    return next((row for row, value in enumerate(column) if parse_number(str(value), ".") is None), None)


def _stack_columns(tensor: TensorMetadata, names: Sequence[str], columns: Arrays) -> NDArray[Any]:
    import numpy as np

    stacked = np.stack([_convert_column(tensor, name, columns[name]) for name in names], axis=1)
    if -1 in tensor.shape or math.prod(tensor.shape) != len(names):
        return stacked
    return stacked.reshape(len(stacked), *tensor.shape)


def _convert_column(tensor: TensorMetadata, name: str, column: NDArray[Any]) -> NDArray[Any]:
    """Check a column's type; for an integer input, convert integral floats such as 5.0."""
    import numpy as np

    if tensor.datatype is Datatype.BYTES:
        return column
    if column.dtype.kind not in "biuf":
        row = _first_non_numeric_row(column) or 0
        text = str(column[row])[:40]
        raise DataError(f"data: column '{name}' holds text ('{text}' in row {row}), '{tensor.name}' takes numbers")
    if np.dtype(tensor.datatype.numpy).kind in "iu" and column.dtype.kind == "f":
        if np.isnan(column).any():
            raise DataError(f"data: column '{name}' lacks a value in row {int(np.isnan(column).argmax())}")
        if (column == np.trunc(column)).all() and (np.abs(column) < 2**53).all():
            return column.astype(np.int64)
    return column


def _report_unused(unused: set[str]) -> None:
    if unused:
        note(f"columns left out: {format_names(sorted(unused))}")


@dataclass(frozen=True)
class DataOptions:
    """The user's options for interpreting a data file."""

    columns: tuple[str, ...] = ()
    """The table columns to use, in order."""
    text_format: TextFormat = field(default_factory=TextFormat)
    pixels: PixelRange | None = None
    resize: bool = False


def to_inputs(parsed: Arrays | ImageFolder, server: ServedModel, options: DataOptions) -> tuple[Arrays, list[str]]:
    """Convert parsed data into the model's inputs, and return them with the row names, if any.

    Raises:
        DataError: The data does not match the inputs, or the mapping is ambiguous.
    """
    if isinstance(parsed, ImageFolder):
        return parsed.rows(server, options.pixels, resize=options.resize), parsed.names
    return map_columns(server, parsed, options.columns), []
