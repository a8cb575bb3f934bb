"""Adds the columns that Hive partitioning stores in folder names, such as `day=2024-01-31/`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection, TableReader
from ensemblectl.data.readers.values import convert_values

_NULL = "__HIVE_DEFAULT_PARTITION__"


def parse_partitions(name: str) -> dict[str, str | None]:
    """Return the partition values in a relative file name. They stay text; Arrow's inference would make `007` 7."""
    partitions = {}
    for folder in name.split("/")[:-1]:
        key, sign, value = folder.partition("=")
        if key and sign:
            partitions[unquote(key)] = None if value == _NULL else unquote(value)
    return partitions


class PartitionedReader(TableReader):
    """Adds constant columns to a file. A column of the file takes precedence over a folder of the same name."""

    def __init__(self, reader: TableReader, values: dict[str, str | None]) -> None:
        self.file_reader = reader
        self.values = {name: value for name, value in values.items() if name not in reader.names}
        self.source = reader.source
        self.is_sparse = reader.is_sparse
        self.is_empty = reader.is_empty
        self.partitions = list(self.values)
        self.names = [*reader.names, *self.values]

    def sample(self, name: str) -> NDArray[Any]:
        return convert_values([self.values[name]]) if name in self.values else self.file_reader.sample(name)

    def scan_names(self) -> bool:
        has_grown = self.file_reader.scan_names()
        self.names = list(dict.fromkeys([*self.file_reader.names, *self.values]))
        return has_grown

    def read(self, selection: Selection) -> Iterator[Batch]:
        stored_columns = [name for name in selection.columns if name not in self.values]
        stored_ids = [name for name in selection.ids if name not in self.values]
        constants = {
            name: convert_values(
                [self.values[name]], is_text=selection.is_text(name), is_typed=selection.is_typed(name)
            )
            for name in selection.columns
            if name in self.values
        }
        for batch in self.file_reader.read(replace(selection, columns=stored_columns, ids=stored_ids)):
            count = len(batch.rows)
            columns = batch.columns | {name: np.repeat(value, count) for name, value in constants.items()}
            ids = dict(zip(stored_ids, batch.ids, strict=True))
            yield replace(
                batch,
                columns={name: columns[name] for name in selection.columns},
                ids=[[self.values[name]] * count if name in self.values else ids[name] for name in selection.ids],
            )
