"""Text in data: columns that stay as they were written, since `007` is no number for an input of text."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.cells import parse_number
from ensemble_operator.cli.served_ensemble import TensorMetadata
from ensemble_runtime.config import Datatype, TensorSpec

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]

TextColumns = Callable[[str], bool]
"""Whether the column or input of a name stays as it was written."""

_MAX_LISTED = 8


def no_text_columns(_: str) -> bool:
    """Where no input is text."""
    return False


def text_columns_for(inputs: Sequence[TensorMetadata | TensorSpec], but: str | None = None) -> TextColumns:
    """What inputs of text are made of: where there are others, only columns that are called so.

    Args:
        inputs: Of the ensemble.
        but: The column with what is right for each row.
    """
    texts = [tensor.name for tensor in inputs if tensor.datatype is Datatype.BYTES]
    if not texts:
        return no_text_columns
    named = re.compile(rf"({'|'.join(map(re.escape, texts))})([_.\[ ]?\d+\]?)?", re.IGNORECASE)
    alone = len(texts) == len(inputs)

    def kept(name: str) -> bool:
        return (but is None or name.lower() != but.lower()) and (alone or named.fullmatch(name) is not None)

    return kept


def to_text_array(values: Sequence[Any]) -> Array:
    """Values of JSON or of a table as text, of any length; what is missing is empty.

    Raises:
        ValueError: They are lists of different lengths.
    """
    import numpy as np

    def shape(inner: Any) -> tuple[int, ...]:
        return (len(inner), *(shape(inner[0]) if inner else ())) if isinstance(inner, list) else ()

    texts = np.empty(shape(list(values)), object)  # numpy's own texts would all take the room of the longest
    texts[...] = list(values)
    flat = [_to_text(value) for value in texts.ravel()]
    texts.ravel()[:] = flat
    return texts


def _to_text(value: Any) -> str:
    if isinstance(value, list | dict):
        raise ValueError("lists of different lengths, or objects among texts")
    return "" if value is None else value.decode() if isinstance(value, bytes) else str(value)


def select_text_columns(tensor: TensorMetadata, columns: Mapping[str, Array], chosen: Sequence[str]) -> list[str]:
    """The columns that a lone input of text is made of: those that hold more than numbers.

    Raises:
        DataError: They are not as many as it takes.
    """
    size = math.prod(tensor.shape)
    names = list(chosen) or [name for name, column in columns.items() if not _is_numeric(column)]
    if not names and len(columns) == size:
        names = list(columns)
    if size > 0 and len(names) != size:
        shown = ", ".join(names[:_MAX_LISTED]) + (
            f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
        )
        raise DataError(
            f"data: {len(names)} columns of text ({shown or 'none'}), '{tensor.name}' takes {size}"
            + ("; say which: --columns A" if len(names) > size else "")
        )
    return names


def _is_numeric(column: Array) -> bool:
    return column.dtype.kind in "biuf" or all(parse_number(str(value).strip(), ".") is not None for value in column)
