"""The interface of all table readers: a reader lists its columns, and converts only those that are selected."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.parsing import TextColumns, no_text_columns, to_number_array
from ensemble_runtime.errors import DataError

Array = NDArray[Any]


@dataclass(frozen=True)
class Selection:
    """The columns to read from one file, as that file spells them."""

    columns: Sequence[str]
    """The columns to convert, in order."""
    ids: Sequence[str] = ()
    """The columns to copy exactly."""
    is_text: TextColumns = no_text_columns
    """Selects the columns whose strings are not parsed as numbers."""
    is_typed: TextColumns = no_text_columns
    """Selects the text columns that have a declared type. Their values stay as stored, and are not made strings."""
    literal_values: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By typed text column, the words such as None that are not null in a CSV file."""
    is_exact: TextColumns = no_text_columns
    """Selects the typed text columns whose accents are not composed."""
    paths: Sequence[str] = ()
    """The columns that hold the paths of an input's files. They are typed and exact text."""
    is_json: TextColumns = no_text_columns
    """Selects the columns whose values become JSON texts. The cells of a CSV file are such texts already."""
    is_date: TextColumns = no_text_columns
    """Selects the typed text columns of dates or timestamps, which a CSV file may spell as its locale does."""
    may_be_text: TextColumns = no_text_columns
    """Selects the columns whose type is unknown. In a CSV file, one is text if a cell is a code such as 01234."""


@dataclass(frozen=True)
class Batch:
    """Consecutive rows of one file. Each of them is either in `rows` or in `errors`."""

    rows: NDArray[np.int64]
    """The number of each row in its file, from 0."""
    columns: dict[str, Array]
    """Floats with NaN, integers and Booleans (masked if they have gaps), datetime64 with NaT, or objects. Text is an
    object array in which a missing value is the empty string, or None if the column is typed. Lists of one length
    become further axes."""
    ids: Sequence[Any] = ()
    """For each id column, an Arrow array, a NumPy array, or a list of strings and None."""
    errors: Mapping[int, str] = field(default_factory=dict)
    """The reason for each malformed row, by its number."""
    decimal: str = "."
    """The decimal mark of numbers in a column that stayed text because one of its cells is not a number."""


class TableReader(ABC):
    """An open source of rows, which can be read once.

    Attributes:
        source: Its name in messages.
        names: Its columns. A single unnamed array has the name ``""``.
        partitions: The columns among `names` that come from folder names.
        is_sparse: Whether rows omit their missing values, so that `names` may be incomplete.
        is_empty: Whether it is known to have no rows.
    """

    source: str
    names: Sequence[str]
    partitions: Sequence[str] = ()
    is_sparse = False
    is_empty = False

    @abstractmethod
    def sample(self, name: str) -> Array:
        """Return values that show whether a column holds numbers, text or arrays. This never fails."""

    @abstractmethod
    def read(self, selection: Selection) -> Iterator[Batch]:
        """Yield all rows in order.

        Raises:
            DataError: The source is malformed in a way that affects more than single rows.
        """

    def scan_names(self) -> bool:
        """Read ahead in a sparse source until `names` grows, and return whether it has. This skips rows."""
        return False


def read_columns(
    reader: TableReader, selection: Selection, on_batch: Callable[[Batch], None] = lambda batch: None
) -> dict[str, Array]:
    """Read all rows of the selected columns into memory. `on_batch` receives each batch, with its IDs.

    Raises:
        DataError: A row is malformed, or there are no rows.
    """
    batches = []
    for batch in reader.read(selection):
        if batch.errors:
            raise DataError(f"{reader.source}: {next(iter(batch.errors.values()))}")
        on_batch(batch)
        batches.append(batch.columns)
    if not batches:
        raise DataError(f"{reader.source}: the table has no rows")
    return concatenate_columns(batches)


def concatenate_columns(tables: Sequence[Mapping[str, Array]]) -> dict[str, Array]:
    """Join tables whose columns correspond by position, under the names of the first."""
    if len(tables) == 1:
        return dict(tables[0])
    pieces = zip(*(table.values() for table in tables), strict=True)
    return {name: _concatenate_arrays(name, arrays) for name, arrays in zip(tables[0], pieces, strict=True)}


def _concatenate_arrays(name: str, arrays: Sequence[Array]) -> Array:
    if len({array.shape[1:] for array in arrays}) > 1:
        return _join_ragged_rows(name, arrays)
    kinds = {array.dtype.kind for array in arrays}
    if len(kinds) == 1:
        has_masks = any(np.ma.isMaskedArray(array) for array in arrays)
        concatenate: Any = np.ma.concatenate if has_masks else np.concatenate
        joined: Array = concatenate(arrays)
        return joined
    # NumPy would round large integers to floats only because some piece is all NaN.
    values = [value if value == value else None for array in arrays for value in array.ravel().tolist()]
    joined = to_number_array(values) if kinds <= set("biuf") else np.fromiter(values, object, len(values))
    return joined.reshape(-1, *arrays[0].shape[1:])


def _join_ragged_rows(name: str, arrays: Sequence[Array]) -> Array:
    """Return an array of arrays, as a reader does for rows of numbers that differ in shape within one batch."""
    rows = list(chain.from_iterable(arrays))
    if not all(isinstance(row, np.ndarray) and row.dtype.kind in "biuf" for row in rows):
        raise DataError(f"data: the rows of '{name}' differ in shape; give them one shape")
    return np.fromiter(rows, object, len(rows))
