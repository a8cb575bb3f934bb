"""Selects the rows to compare."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.columns import match_columns, text_columns_for
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.bisection import bisect_failures
from ensemblectl.clients.gateway.inference import ROW_ERROR_STATUSES, RequestSender, validate_inputs
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.file_layout import Item
from ensemblectl.data.files import STDIN, find_sources, read_selected
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.inputs import DataOptions, to_inputs
from ensemblectl.data.items import list_items, list_table_items, to_file_inputs
from ensemblectl.data.path_columns import convert_table
from ensemblectl.data.readers.values import convert_values
from ensemblectl.errors import ServerRefusedError
from ensemblectl.running.predict.run import show_row_progress
from ensemblectl.util.messages import note

Arrays = Mapping[str, NDArray[Any]]
ResultT = TypeVar("ResultT")

_FIRST_ROW = re.compile(r" in row 0\b|row 0, ")
"""A row that is converted alone has the number 0 in its error."""


@dataclass(frozen=True)
class RowSource:
    """The user's data file, and how to read it."""

    path: Path
    options: DataOptions
    max_rows: int
    labels: str | None = None
    """A column that is not an input."""
    is_generated: bool = False
    """Whether this command has written the file, so that notes on its columns would mean nothing to the user."""

    def __post_init__(self) -> None:
        if self.path == STDIN:
            raise DataError("--data: each library reads the rows itself, so they must be in a file")


@dataclass(frozen=True)
class SelectedRows:
    """Rows from all over a file."""

    inputs: Arrays
    indices: NDArray[np.intp]
    """The position of each row in the file."""
    total: int
    """The number of rows in the file."""
    items: Sequence[Item] = ()
    """The rows, if they are files that the server decodes."""
    names: Mapping[int, str] = field(default_factory=dict)
    """If the rows are files, their names by position, including those of the rejected ones."""
    rejected: Mapping[int, str] = field(default_factory=dict)
    """By position in the file, the error of each selected row that the server rejects. It is not in `indices`."""
    files: Mapping[int, Path] = field(default_factory=dict)
    """The first file of each row that has one."""
    is_table: bool = False
    """Whether the items are the rows of a table of paths, and so are identified by their position."""
    integer_columns: Sequence[str] = ()
    """The columns of the file that have only integers, which a tensor of floats no longer shows."""

    def exclude(self, errors: Mapping[int, str]) -> SelectedRows:
        """Return the selection without some rejected rows."""
        kept = np.flatnonzero(~np.isin(self.indices, list(errors)))
        return replace(
            self,
            inputs=take_rows(self.inputs, kept),
            indices=self.indices[kept],
            items=[self.items[position] for position in kept.tolist()] if self.items else (),
            rejected={**self.rejected, **errors},
        )


def select_rows(source: RowSource, server: ServedModel) -> SelectedRows:
    """Read the data as `predict` does, and keep at most `max_rows` rows.

    Raises:
        DataError: The data is unreadable, or does not match the inputs.
    """
    items = list_items([str(source.path)], server, source.options)
    if items is not None:
        indices = _choose_indices(len(items), source.max_rows)
        chosen_items = [items[index] for index in indices]
        names = {index: items[index].name for index in indices.tolist()}
        paths = {index: Path(items[index].files[0].path) for index in names}
        return SelectedRows(to_file_inputs(chosen_items, server), indices, len(items), chosen_items, names, files=paths)
    find_labels = partial(match_columns, [] if source.labels is None else [source.labels])
    warn = (lambda _: None) if source.is_generated else cache(note)
    schema = TableSchema(server.inputs, source.options.columns, warn, find_labels=find_labels)
    parsed = read_selected(find_sources(source.path), schema, source.options.text_format)
    if isinstance(parsed, ImageFolder):  # only the selected images are decoded
        indices = _choose_indices(len(parsed.files), source.max_rows)
        chosen = ImageFolder(parsed.folder, tuple(parsed.files[i] for i in indices))
        arrays, files = to_inputs(chosen, server, source.options)
        inputs, _ = validate_inputs(server, arrays)
        names = dict(zip(indices.tolist(), files, strict=True))
        paths = {index: parsed.files[index].absolute() for index in names}
        return SelectedRows(inputs, indices, len(parsed.files), names=names, files=paths)
    if source.labels is not None:
        ignored = match_columns([source.labels], parsed)
        parsed = {name: values for name, values in parsed.items() if name not in ignored}
    rows = _add_items(_convert_rows(parsed, schema, server, source), server)
    return replace(rows, integer_columns=[name for name, values in parsed.items() if values.dtype.kind in "iu"])


def _add_items(rows: SelectedRows, server: ServedModel) -> SelectedRows:
    """Return the rows of a table with the files that its paths name, if it has any."""
    numbers = rows.indices.tolist()
    items = list_table_items(rows.inputs, server, numbers)
    if not all(item.files for item in items):
        return rows
    paths = {row: Path(item.files[0].path) for row, item in zip(numbers, items, strict=True)}
    return replace(rows, items=items, files=paths, is_table=True)


def _convert_rows(columns: Arrays, schema: TableSchema, server: ServedModel, source: RowSource) -> SelectedRows:
    """Convert a sample of a table into inputs, except for the rows with a value that does not fit its column."""
    is_text = text_columns_for(server.inputs)
    decimal = source.options.text_format.decimal or "."

    def convert(indices: NDArray[np.intp]) -> Arrays:
        part = dict(take_rows(columns, indices))
        for name, values in part.items():
            if values.dtype == object and not is_text(name):  # one bad cell has kept the whole column from being parsed
                part[name] = convert_values(values.tolist(), decimal=decimal)
        return validate_inputs(server, convert_table(schema, server.inputs, part))[0]

    try:
        inputs, total = validate_inputs(server, convert_table(schema, server.inputs, columns))
    except DataError:
        lengths = {len(values) if values.ndim else 0 for values in columns.values()}
        total = lengths.pop() if len(lengths) == 1 else 0
        indices = _choose_indices(total, source.max_rows)
        parts, errors = bisect_failures(convert, indices, DataError)
        if not parts:
            raise
        kept = indices[~np.isin(indices, list(errors))]
        rejected = {row: _FIRST_ROW.sub("", str(error)) for row, error in errors.items()}
        return SelectedRows(convert(kept), kept, total, rejected=rejected)
    indices = _choose_indices(total, source.max_rows)
    return SelectedRows(take_rows(inputs, indices), indices, total)


def run_on_accepted_rows(server: ServedModel, rows: SelectedRows, run: Callable[[SelectedRows], ResultT]) -> ResultT:
    """Call a function that sends rows to a server. If the server rejects some, call it again without them.

    Raises:
        ServerRefusedError: The server rejects all rows, or fails for another reason.
    """
    try:
        return run(rows)
    except ServerRefusedError as error:
        if error.status not in ROW_ERROR_STATUSES:
            raise
        errors = _find_rejected_rows(server, rows)
        if len(errors) in (0, len(rows.indices)):
            raise
    return run(rows.exclude(errors))


def _find_rejected_rows(server: ServedModel, rows: SelectedRows) -> dict[int, str]:
    errors: dict[int, str] = {}
    single_rows = [slice(position, position + 1) for position in range(len(rows.indices))]
    with show_row_progress() as on_progress:
        sender = RequestSender(server, rows.inputs, {}, on_progress=on_progress)
        sender.send(single_rows, lambda position, result: None, errors.__setitem__)
    return {int(rows.indices[position]): error for position, error in errors.items()}


def _choose_indices(total: int, limit: int) -> NDArray[np.intp]:
    # A fixed stride could miss a whole group of rows in a file that repeats a pattern.
    chosen = np.random.default_rng(0).choice(total, min(total, limit), replace=False)
    return np.sort(chosen).astype(np.intp)


def take_rows(arrays: Arrays, positions: NDArray[np.intp]) -> Arrays:
    """Return the same rows of each array."""
    return {name: values[positions] for name, values in arrays.items()}
