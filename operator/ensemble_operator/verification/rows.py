"""Selects the rows that are verified."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.client.inference import validate_inputs
from ensemble_operator.client.server import ServedModel
from ensemble_operator.data.file_layout import Item
from ensemble_operator.data.files import STDIN, find_sources, read_selected
from ensemble_operator.data.images import ImageFolder
from ensemble_operator.data.inputs import DataOptions, to_inputs
from ensemble_operator.data.items import list_items, to_file_inputs
from ensemble_operator.messages import note
from ensemble_runtime.errors import DataError
from ensemble_runtime.tables.columns import match_columns
from ensemble_runtime.tables.table_schema import TableSchema

Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True)
class RowSource:
    """The user's data file, and how to read it."""

    path: Path
    options: DataOptions
    max_rows: int
    labels: str | None = None
    """A column that is not an input."""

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


def select_rows(source: RowSource, server: ServedModel) -> SelectedRows:
    """Read the data as `predict` does, and keep at most `max_rows` rows.

    Raises:
        DataError: The data is unreadable, or does not match the inputs.
    """
    items = list_items([str(source.path)], server, source.options)
    if items is not None:
        indices = _choose_indices(len(items), source.max_rows)
        chosen_items = [items[index] for index in indices]
        return SelectedRows(to_file_inputs(chosen_items, server), indices, len(items), chosen_items)
    find_labels = partial(match_columns, [] if source.labels is None else [source.labels])
    schema = TableSchema(server.inputs, source.options.columns, cache(note), find_labels=find_labels)
    parsed = read_selected(find_sources(source.path), schema, source.options.text_format)
    if isinstance(parsed, ImageFolder):  # only the selected images are decoded
        indices = _choose_indices(len(parsed.files), source.max_rows)
        chosen = ImageFolder(parsed.folder, tuple(parsed.files[i] for i in indices))
        inputs, _ = validate_inputs(server, to_inputs(chosen, server, source.options)[0])
        return SelectedRows(inputs, indices, len(parsed.files))
    if source.labels is not None:
        ignored = match_columns([source.labels], parsed)
        parsed = {name: values for name, values in parsed.items() if name not in ignored}
    inputs, total = validate_inputs(server, schema.to_inputs(parsed))
    indices = _choose_indices(total, source.max_rows)
    return SelectedRows(take_rows(inputs, indices), indices, total)


def _choose_indices(total: int, limit: int) -> NDArray[np.intp]:
    # A fixed stride could miss a whole group of rows in a file that repeats a pattern.
    chosen = np.random.default_rng(0).choice(total, min(total, limit), replace=False)
    return np.sort(chosen).astype(np.intp)


def take_rows(arrays: Arrays, positions: NDArray[np.intp]) -> Arrays:
    """Return the same rows of each array."""
    return {name: values[positions] for name, values in arrays.items()}
