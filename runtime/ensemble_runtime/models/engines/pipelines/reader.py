"""Reads a request's tensors as a `Table` with the values and dtypes of the reference model's DataFrame."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.data.tables.frame_columns import flatten_inputs
from ensemble_runtime.data.tables.frames import map_row_groups
from ensemble_runtime.data.tables.unknown_categories import report_unknown_columns
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees.features import FeatureReader, FeatureTable
from ensemble_runtime.models.engines.pipelines.table import Table, unwrap_series


class _KnownTexts:
    """What a reader returns for the usual spelling of each category, and for null."""

    def __init__(self, reader: FeatureReader) -> None:
        elements = np.array(reader.list_elements())
        elements = elements[~reader.find_unknown(elements)]
        self._positions = {element: position for position, element in enumerate(elements.tolist())}
        self._values = unwrap_series(reader.read_for_frame(elements))

    def read(self, elements: Array) -> Any | None:
        """Return the column, or None if it has any other element."""
        try:
            return self._values.take(list(map(self._positions.__getitem__, elements.tolist())))
        except KeyError:
            return None


class TableReader:
    """The counterpart of `FeatureTable.map_frames`."""

    def __init__(self, features: FeatureTable) -> None:
        self._features = features
        self._names = tuple(features.names)
        self._places = [(reader.column.input, reader.column.position) for reader in features.readers]
        self._converted: dict[int, FeatureReader] = {}
        self._known_texts: dict[int, _KnownTexts] = {}
        self._categorical: list[int] = []
        for feature, reader in enumerate(features.readers):
            keeps_dtype = reader.feature.use is FeatureUse.NUMBER or reader.column.datatype is Datatype.FP64
            if not (reader.is_plain_number and keeps_dtype):
                self._converted[feature] = reader
            if reader.column.is_text and reader.feature.has_text_categories:
                self._known_texts[feature] = _KnownTexts(reader)
            if reader.categories:
                self._categorical.append(feature)
        self._labels = tuple(features.readers[feature].label for feature in self._categorical)
        self._has_only_numbers = all(reader.is_plain_number for reader in features.readers)

    def map_tables(self, function: Callable[[Any], Array], inputs: Sequence[Array]) -> Array:
        """Apply a function to the features, and report their unknown categories."""
        if self._has_only_numbers:
            matrix = self._features.to_matrix(inputs).copy()  # the user's code may write to it
            return function(Table(self._names, matrix) if isinstance(self._names[0], str) else matrix)

        def apply(tensors: Sequence[Array]) -> list[Array]:
            table, is_unknown = self._read(tensors)
            return [function(table), is_unknown]

        results, is_unknown = map_row_groups(apply, self._features.varying_columns, flatten_inputs(inputs))
        if self._labels:
            report_unknown_columns(self._features.members, self._labels, is_unknown[:, self._categorical])
        return results

    def _read(self, tensors: Sequence[Array]) -> tuple[Table, Array]:
        """Return the features, and whether each value is an unknown category."""
        columns = [tensors[tensor][:, position] for tensor, position in self._places]
        is_unknown = np.zeros((len(tensors[0]), len(columns)), bool)
        for feature, reader in self._converted.items():
            elements = columns[feature]
            known_texts = self._known_texts.get(feature)
            values = None if known_texts is None else known_texts.read(elements)
            if values is None:
                values = unwrap_series(reader.read_for_frame(elements))
                if reader.categories:
                    is_unknown[:, feature] = reader.find_unknown(elements)
            columns[feature] = values
        return Table(self._names, columns), is_unknown
