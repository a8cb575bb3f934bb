"""Maps the columns of a table to an ensemble's inputs. The CLI and the gateway share these rules."""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from ensemble_runtime.data.tables.parsing import TextColumns, Warn, ignore_warning, no_text_columns, parse_number
from ensemble_runtime.errors import DataError

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]
    Arrays = Mapping[str, Array]

_MAX_LISTED = 12
_COLUMNS_OPTION = "--columns A,B,... in the model's order"
_INDEX_SUFFIX = r"[_.\[ ]?(\d+)\]?"


class TableInput(Protocol):
    """An input of an ensemble, such as a `TensorSpec`."""

    @property
    def name(self) -> str:
        """The input's name."""

    @property
    def datatype(self) -> str:
        """The element type in the Open Inference Protocol."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape without the batch axis."""

    @property
    def columns(self) -> Sequence[str] | None:
        """The column names, if they are known."""

    @property
    def column_types(self) -> Sequence[str] | None:
        """The `ColumnType` of each column, if they are declared."""

    @property
    def literal_values(self) -> Mapping[str, Sequence[str]] | None:
        """By column, the words such as None that are not null in a CSV file."""

    @property
    def max_bytes(self) -> int | None:
        """The size limit of a text element, if it is declared."""

    @property
    def allow_infinity(self) -> bool | None:
        """Whether floats may be infinite."""


def takes_files(tensor: TableInput) -> bool:
    """Return whether an input accepts files. Only the input of a transform has media types."""
    return bool(getattr(tensor, "media_types", None))


def list_json_columns(inputs: Sequence[TableInput]) -> list[str]:
    """Return the columns that hold JSON values. Only the input of a transform has some."""
    names: list[str] = []
    for tensor in inputs:
        if getattr(tensor, "is_json", False):
            names += tensor.columns or (tensor.name,)
    return names


def list_columns_of_types(inputs: Sequence[TableInput], *types: str) -> list[str]:
    """Return the columns that are declared with one of these `ColumnType`s."""
    names = []
    for tensor in inputs:
        for name, column_type in zip(tensor.columns or (), tensor.column_types or (), strict=False):
            if column_type in types:
                names.append(name)
    return names


def text_columns_for(inputs: Sequence[TableInput], exclude: str | None = None) -> TextColumns:
    """Select the columns that feed text inputs: all of them if every input is text, otherwise by name.

    Args:
        exclude: The label column.
    """
    texts = [tensor for tensor in inputs if _is_text_input(tensor)]
    if not texts:
        return no_text_columns
    numbered = re.compile(rf"({'|'.join(re.escape(x.name) for x in texts)}){_INDEX_SUFFIX}", re.IGNORECASE)
    named = {_sanitize(name) for tensor in texts for name in (tensor.name, *(tensor.columns or ()))}
    others = _list_numeric_names(inputs)

    def is_text(name: str) -> bool:
        if name in others or (exclude is not None and name.lower() == exclude.lower()):
            return False
        return len(texts) == len(inputs) or _sanitize(name) in named or numbered.fullmatch(name) is not None

    return is_text


def _list_numeric_names(inputs: Sequence[TableInput]) -> set[str]:
    """Return the names of the inputs that are not text, and of their columns."""
    names: set[str] = set()
    text_columns: set[str] = set()
    for tensor in inputs:
        if _is_text_input(tensor):
            text_columns.update(tensor.columns or ())
        else:
            names.add(tensor.name)
    names -= text_columns  # a text column may be named like another input
    return names.union(*(tensor.columns or () for tensor in inputs if not _is_text_input(tensor)))


def typed_columns_for(inputs: Sequence[TableInput]) -> Callable[[str], bool]:
    """Select the columns that have a declared type. Readers pass their values on as stored, not as text."""
    typed = [tensor for tensor in inputs if tensor.column_types]
    names = {_sanitize(name) for tensor in typed for name in (tensor.name, *(tensor.columns or ()))}
    is_all_typed = len(typed) == len(inputs)  # then columns that are taken by position have a type too
    return lambda name: is_all_typed or _sanitize(name) in names


def exact_columns_for(inputs: Sequence[TableInput]) -> TextColumns:
    """Select the columns of type Text."""
    names = set()
    for tensor in inputs:
        for name, column_type in zip(tensor.columns or (), tensor.column_types or (), strict=False):
            if column_type == "Text":
                names |= {_sanitize(name), _sanitize(tensor.name)}
    return lambda name: _sanitize(name) in names


def find_columns(wanted: Sequence[str], found: Collection[str]) -> dict[str, str]:
    """Return the spelling in `found` of each name in `wanted` that has one.

    Names match exactly, or else if they differ only in case, or if one has underscores in place of some of the other's
    spaces and punctuation, as LightGBM and exporters write them. An inexact match must be unique in both directions.
    """
    matches = {name: name for name in wanted if name in found}
    for is_match in (is_same_name, _is_padded_name):
        if len(matches) == len(wanted):
            break
        missing = [name for name in dict.fromkeys(wanted) if name not in matches]
        taken = set(matches.values())
        matches |= _match_uniquely(missing, [name for name in found if name not in taken], is_match)
    return matches


def _match_uniquely(
    wanted: Sequence[str], found: Sequence[str], is_match: Callable[[str, str], bool]
) -> dict[str, str]:
    """Return the pairs of names in which neither has another match."""
    by_key: dict[str, list[str]] = {}
    for name in found:
        by_key.setdefault(_sanitize(name), []).append(name)
    candidates = {}
    for name in wanted:
        candidates[name] = [other for other in by_key.get(_sanitize(name), ()) if is_match(name, other)]
    claims = Counter(chain.from_iterable(candidates.values()))
    return {name: others[0] for name, others in candidates.items() if len(others) == 1 and claims[others[0]] == 1}


def is_same_name(first: str, second: str) -> bool:
    """Return whether one name is the other as a library rewrites it. `a+` and `a-` are different columns."""
    if first.replace(" ", "_") == second.replace(" ", "_"):  # LightGBM also replaces the spaces around a name
        return True
    first, second = normalize_name(first), normalize_name(second)
    return _is_rewritten(first, second) or _is_rewritten(second, first)


def _is_rewritten(rewritten: str, original: str) -> bool:
    if len(rewritten) != len(original):
        return False
    return all(new == old or (new == "_" and not old.isalnum()) for new, old in zip(rewritten, original, strict=True))


def _is_padded_name(wanted: str, found: str) -> bool:
    """Match LightGBM's `_age` to a CSV header ` age`, which is read without its space, and skl2onnx's `_1st`."""
    return wanted != wanted.strip("_") and is_same_name(wanted.strip("_"), found)


def match_columns(wanted: Sequence[str], found: Collection[str]) -> list[str]:
    """Return the names in `found` that correspond to `wanted`, in that order; see `find_columns`.

    Raises:
        DataError: Columns are missing. The message names them.
    """
    matches = find_columns(wanted, found)
    if missing := [name for name in wanted if name not in matches]:
        raise _missing_columns_error(missing, found)
    return [matches[name] for name in wanted]


def map_columns(
    inputs: Sequence[TableInput], arrays: Arrays, chosen: Sequence[str] = (), warn: Warn = ignore_warning
) -> Arrays:
    """Map arrays to an ensemble's inputs, stacking table columns where necessary.

    An input is read from the columns that it names, from the array with its own name, or from the columns ``NAME_0``,
    ``NAME_1`` ... An ensemble's only input may also take columns by position, if their number matches.

    Args:
        chosen: The columns to use, in order; by default all.
        warn: Receives one message if columns are ignored, and one if they are taken by position.

    Raises:
        DataError: The mapping is ambiguous or impossible, or a column has invalid values.
        ColumnValueError: A value does not fit the type of its column. This `DataError` has the row and the column.
    """
    parts = select_columns(inputs, arrays, chosen, warn)
    used = {name for part in parts.values() for name in part}
    candidates = chosen or arrays
    unused = [name for name in candidates if name not in used]
    if unused:
        warn(f"ignored columns: {format_names(unused)}")
    return {x.name: _assemble_input(x, parts[x.name], arrays) for x in inputs}


def select_columns(
    inputs: Sequence[TableInput], arrays: Arrays, chosen: Sequence[str] = (), warn: Warn = ignore_warning
) -> dict[str, list[str]]:
    """Return the names of the arrays that each input reads; see `map_columns`. Ignored columns cause no warning."""
    if unknown := [name for name in chosen if name not in arrays]:
        raise DataError(f"--columns: there is no '{unknown[0]}'; the data has {format_names(arrays)}")
    columns = {name: arrays[name] for name in chosen or arrays}
    _reject_json_only_keys(inputs, columns)
    by_input_name = find_columns([tensor.name for tensor in inputs], columns)
    parts = {x.name: _find_input(x, columns, by_input_name.get(x.name)) for x in inputs}
    if not all(parts.values()):
        lacking = [tensor for tensor in inputs if not parts[tensor.name]]
        is_table = all(array.ndim == 1 for array in columns.values())
        if not is_table and len(columns) == len(inputs) == 1:
            parts = {inputs[0].name: list(columns)}  # a single array needs no name
        elif is_table and len(inputs) == 1 and _can_take_by_position(inputs[0], chosen):
            parts = {inputs[0].name: _select_by_position(inputs[0], columns, chosen, warn)}
        else:
            wanted = [name for tensor in lacking for name in tensor.columns or [tensor.name]]
            matches = find_columns(wanted, columns)
            raise _missing_columns_error([name for name in wanted if name not in matches], columns)
    for x in inputs:
        if len(x.columns or ()) > 1 and not chosen and not find_columns(x.columns or (), parts[x.name]):
            warn(
                f"the data does not name the columns of '{x.name}'; taken by position: {format_names(x.columns or ())}"
            )
    return parts


def _reject_json_only_keys(inputs: Sequence[TableInput], names: Collection[str]) -> None:
    """Ignoring such a column would give the result of another record."""
    for tensor in inputs:
        for key in getattr(tensor, "json_only_keys", None) or ():
            if key in names:
                raise DataError(
                    f"data: the saved functions read '{key}', which no input holds; send JSON records to `:predict`, "
                    "or add the key to `data`, and save the ensemble again"
                )


def _can_take_by_position(tensor: TableInput, chosen: Sequence[str]) -> bool:
    needs_paths = takes_files(tensor) and len(tensor.shape) > 1 and -1 in tensor.shape  # no columns fill such a tensor
    return not needs_paths and (not tensor.columns or len(chosen) == len(tensor.columns))


def _find_input(tensor: TableInput, columns: Arrays, own: str | None) -> list[str]:
    """Return the columns of an input, or an empty list; `own` is the array that has the input's name."""
    wanted = tensor.columns or ()
    matches = find_columns(wanted, columns)
    if wanted and len(matches) == len(wanted):
        return [matches[name] for name in wanted]
    is_one_value = -1 in tensor.shape or math.prod(tensor.shape) == 1
    if own is not None and (columns[own].ndim != 1 or is_one_value):
        return [own]
    return [] if matches else _find_numbered_columns(tensor.name, columns)


def _find_numbered_columns(name: str, columns: Arrays) -> list[str]:
    """Return the columns `x_0`, `x_1` ... in numeric order; the list is empty if the numbering has a gap."""
    pattern = re.compile(re.escape(name) + _INDEX_SUFFIX, re.IGNORECASE)
    by_index = {int(match[1]): column for column in columns if (match := pattern.fullmatch(column))}
    is_complete = by_index and max(by_index) - min(by_index) + 1 == len(by_index)
    return [by_index[i] for i in sorted(by_index)] if is_complete else []


def _select_by_position(tensor: TableInput, columns: Arrays, chosen: Sequence[str], warn: Warn) -> list[str]:
    """Return `chosen`, or else the columns that have the input's type. Their number must match the input's size."""
    size, is_text = math.prod(tensor.shape), _is_text_input(tensor)
    if is_text:
        names = list(chosen) or [name for name, column in columns.items() if not _is_numeric(column)]
        names = names or (list(columns) if len(columns) == size else [])
    else:
        names = list(chosen) or [name for name, column in columns.items() if not is_text_column(name, column)]
    if -1 in tensor.shape:
        size = len(names) if len(tensor.shape) == 1 else -1
    if len(names) != size or not names:
        expected = f"{size}" if size > 0 else f"rows of shape {list(tensor.shape)}"
        found = f"{len(names)} {'text' if is_text else 'numeric'} columns ({format_names(names)})"
        message = f"data: got {found}, expected {expected} for input '{tensor.name}'"
        if len(names) > size > 0:
            raise DataError(f"{message}; remove the extra columns", _COLUMNS_OPTION)
        raise DataError(message)
    if len(names) > 1 and not chosen:
        warn(
            f"input '{tensor.name}' has no column names, so columns are taken by position: {format_names(names)}; "
            "to match by name, list them in the input's `columns`"
        )
    return names


def _is_numeric(column: Array) -> bool:
    return column.dtype.kind in "biuf" or _find_non_numeric_row(column) is None


def is_text_column(name: str, column: Array) -> bool:
    """Return whether a column holds text.

    Raises:
        DataError: The column mixes numbers and text; skipping it would shift the other columns.
    """
    if column.dtype.kind in "biuf":
        return False
    row = _find_non_numeric_row(column)
    if row is not None and any(str(value) and parse_number(str(value), ".") is not None for value in column):
        raise DataError(
            f"data: column '{name}' holds numbers, but '{str(column[row])[:40]}' in row {row}; correct that cell",
            _COLUMNS_OPTION,
        )
    return True


def _find_non_numeric_row(column: Array) -> int | None:
    return next((row for row, value in enumerate(column) if parse_number(str(value).strip(), ".") is None), None)


def _assemble_input(tensor: TableInput, names: Sequence[str], columns: Arrays) -> Array:
    """Return an array that holds the whole input unchanged, or else stack the input's columns."""
    import numpy as np

    first = columns[names[0]]
    if len(names) == 1 and _is_whole_input(tensor, first):
        return convert_typed_input(tensor, columns[names[0]])
    if len({columns[name].shape for name in names}) > 1:
        raise DataError(f"data: the columns {format_names(names)} differ in length")
    if tensor.column_types:
        converted = [convert_typed_column(tensor, position, columns[name]) for position, name in enumerate(names)]
    else:
        converted = [_convert_column(tensor, name, columns[name]) for name in names]
    stacked = np.stack(converted, axis=1)
    if -1 in tensor.shape or math.prod(tensor.shape) != math.prod(stacked.shape[1:]):
        return stacked
    return stacked.reshape(len(stacked), *tensor.shape)


def _is_whole_input(tensor: TableInput, array: Array) -> bool:
    """Return whether each row of an array is a tensor or a file, and not one element."""
    import numpy as np

    is_ragged = array.dtype == object and array.size > 0 and all(isinstance(row, np.ndarray) for row in array.flat)
    has_paths = takes_files(tensor) and array.dtype.kind in "OU"
    return array.ndim != 1 or is_ragged or has_paths


def convert_typed_input(tensor: TableInput, array: Array) -> Array:
    """Convert a whole input of shape (rows, ..., columns). Without types, or with another shape, it is unchanged.

    Raises:
        ColumnValueError: A value does not fit the type of its column.
    """
    import numpy as np

    types = tensor.column_types
    if not types or array.ndim < 2 or array.shape[-1] != len(types):
        return array
    is_plain = array.dtype.kind == "f" and not np.ma.isMaskedArray(array)
    if is_plain and "FP" in tensor.datatype and set(types) == {"Float"}:
        return array
    return np.stack([convert_typed_column(tensor, i, array[..., i]) for i in range(len(types))], axis=-1)


def convert_typed_column(tensor: TableInput, position: int, values: Array) -> Array:
    """Convert the values for one position in the flattened row of a typed input; see `convert_column`."""
    from ensemble_runtime.data.tables.column_values import convert_column

    names = tensor.columns or ()
    types = tensor.column_types or ()
    column = position % len(types)
    return convert_column(
        names[column], values, types[column], tensor.datatype, tensor.max_bytes, allow_infinity=tensor.allow_infinity
    )


def _convert_column(tensor: TableInput, name: str, column: Array) -> Array:
    """Check a column without a declared type; for an integer input, convert integral floats such as 5.0."""
    import numpy as np

    from ensemble_runtime.data.tables.column_values import convert_untyped_texts

    if _is_text_input(tensor):
        return convert_untyped_texts(name, column)
    if np.ma.is_masked(column) and column.dtype.kind in "biuf":
        column = np.ma.filled(column.astype(np.float64), np.nan)
    column = np.asarray(column)
    if column.dtype.kind not in "biuf":
        row = _find_non_numeric_row(column) or 0
        raise DataError(f"data: column '{name}': got '{str(column[row])[:40]}' in row {row}, expected a number")
    if column.dtype.kind != "f":
        return column
    if not tensor.allow_infinity and np.isinf(column).any():
        raise DataError(
            f"data: column '{name}' is infinite in row {np.isinf(column).argmax()}; expected a finite number"
        )
    if "INT" in tensor.datatype:
        if np.isnan(column).any():
            raise DataError(
                f"data: column '{name}' has no value in row {np.isnan(column).argmax()}; expected an integer"
            )
        if (column == np.trunc(column)).all() and (np.abs(column) < 2**53).all():
            return column.astype(np.int64)
    return column


def _is_text_input(tensor: TableInput) -> bool:
    return tensor.datatype == "BYTES"


def normalize_name(name: str) -> str:
    """Case-fold and NFKC-normalize a name; macOS stores accents as combining characters."""
    return unicodedata.normalize("NFKC", name).strip().casefold()


def _sanitize(name: str) -> str:
    return re.sub(r"\W", "_", normalize_name(name)).strip("_")


def _missing_columns_error(missing: Sequence[str], found: Iterable[str]) -> DataError:
    return DataError(f"data: missing columns: {format_names(missing)}; the data has {format_names(found)}")


def format_names(names: Iterable[str]) -> str:
    """Join the first few names, and count the rest."""
    listed = [name or "an unnamed array" for name in names]
    rest = len(listed) - _MAX_LISTED
    return ", ".join(listed[:_MAX_LISTED]) + (f" and {rest} more" if rest > 0 else "") or "none"
