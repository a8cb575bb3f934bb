"""Decides once which columns feed an ensemble, and finds the same columns by name in every further file."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Selection, TableReader
from ensemble_runtime.data.tables.columns import (
    TableInput,
    exact_columns_for,
    find_columns,
    format_names,
    list_columns_of_types,
    list_json_columns,
    map_columns,
    select_columns,
    takes_files,
    text_columns_for,
    typed_columns_for,
)
from ensemble_runtime.data.tables.parsing import Warn, ignore_warning
from ensemble_runtime.errors import DataError

Arrays = Mapping[str, NDArray[Any]]
LabelFinder = Callable[[Collection[str]], Sequence[str]]
"""Returns the label columns among the columns of a table."""


class TableSchema:
    """The columns of a run. The first table that is passed to `select` determines them."""

    def __init__(
        self,
        inputs: Sequence[TableInput],
        chosen: Sequence[str] = (),
        warn: Warn = ignore_warning,
        *,
        ids: Sequence[str] = (),
        find_labels: LabelFinder = lambda _: (),
        has_text_labels: bool = False,
        reports_ignored: bool = True,
    ) -> None:
        """Describe what the run needs.

        Args:
            inputs: The ensemble's inputs.
            chosen: The columns that the user has chosen for them, in order.
            warn: Receives the columns that are ignored or taken by position.
            ids: The columns to copy. They feed an input only if it or `chosen` names them.
            find_labels: Selects further columns to convert, which follow those of the inputs.
            has_text_labels: Whether those columns stay text, even if they could be read as numbers and nulls.
            reports_ignored: Whether `warn` receives the ignored columns.
        """
        self._inputs = inputs
        self._chosen = chosen
        self._warn = warn
        self._reports_ignored = reports_ignored
        self._has_text_labels = has_text_labels
        self._ids = ids
        self._find_labels = find_labels
        self._is_text = text_columns_for(inputs)
        self._is_typed = typed_columns_for(inputs)
        self._is_exact = exact_columns_for(inputs)
        self._features: list[str] = []
        self._labels: list[str] = []
        self._first_source = ""
        self._sparse_samples: dict[str, NDArray[Any]] = {}

    @property
    def is_resolved(self) -> bool:
        """Whether a table has determined the columns."""
        return bool(self._features)

    def to_inputs(self, columns: Arrays) -> Arrays:
        """Convert the selected columns, without the labels, into the ensemble's inputs; see `map_columns`."""
        return map_columns(self._inputs, columns, list(columns))

    def select(self, reader: TableReader) -> Selection:
        """Return the columns to read from a file, in the same order for every file.

        Raises:
            DataError: Columns are missing, or the mapping is ambiguous.
        """
        # A sparse file may lack a column because all its values are missing.
        may_lack_names = self.is_resolved and reader.is_sparse
        names = list(reader.names)
        if reader.is_sparse and not self.is_resolved:
            names = list(dict.fromkeys([*self._sparse_samples, *names]))
            self._sparse_samples |= {name: reader.sample(name) for name in reader.names}

        ids = match_ids(self._ids, names, may_lack_names=may_lack_names)
        if self.is_resolved:
            matches = find_columns([*self._features, *self._labels], names)
            labels = [matches.get(name, name) for name in self._labels]
            features = self._match_features(reader, matches, [*ids, *labels])
        else:
            labels = list(self._find_labels(names))
            features = self._resolve_features(reader, names, [*ids, *labels], self._warn)
            self._remember(reader, features, labels)

        used = {*features, *labels, *ids, *reader.partitions}
        ignored = [name for name in self._chosen or names if name not in used]
        if ignored and self._reports_ignored:
            self._warn(f"ignored columns: {format_names(ignored)}")
        return self._build_selection(reader, features, labels, ids)

    def _build_selection(
        self, reader: TableReader, features: list[str], labels: list[str], ids: list[str]
    ) -> Selection:
        columns = list(dict.fromkeys([*features, *labels]))
        paths = find_path_columns(self._inputs, reader, features)
        # A BYTES input may have floats too, whose decimal mark is that of the file.
        floats = set(self._match_declared(features, list_columns_of_types(self._inputs, "Float")).values())

        def is_text(name: str) -> bool:
            if name in labels:
                return self._has_text_labels
            return name in paths or (self._is_text(name) and name not in floats)

        def is_typed(name: str) -> bool:
            return name not in labels and (name in paths or self._is_typed(name))

        def is_exact(name: str) -> bool:
            return name not in labels and (name in paths or self._is_exact(name))

        json_columns = self._match_declared(features, list_json_columns(self._inputs)).values()
        date_columns = self._match_declared(features, list_columns_of_types(self._inputs, "Date", "Timestamp")).values()
        return Selection(
            columns,
            ids,
            is_text,
            is_typed,
            self._match_literal_values(features),
            is_exact,
            paths,
            is_json=set(json_columns).__contains__,
            is_date=set(date_columns).__contains__,
        )

    def _match_literal_values(self, features: Sequence[str]) -> dict[str, Sequence[str]]:
        """Return the inputs' `literalValues` under the names that the columns have in a file."""
        words: dict[str, Sequence[str]] = {}
        for tensor in self._inputs:
            words.update(tensor.literal_values or {})
        return {feature: words[name] for name, feature in self._match_declared(features, words).items()}

    def _match_declared(self, features: Sequence[str], names: Collection[str]) -> dict[str, str]:
        """Return the column of a file for each of these columns of the inputs."""
        if not names:
            return {}
        declared = [name for tensor in self._inputs for name in tensor.columns or (tensor.name,)]
        if len(declared) == len(features):  # they are in the inputs' order, also if they are taken by position
            matches = dict(zip(declared, features, strict=True))
        else:
            matches = find_columns(declared, features)
        return {name: matches[name] for name in names if name in matches}

    def _resolve_features(
        self, reader: TableReader, names: Sequence[str], reserved: Collection[str], warn: Warn
    ) -> list[str]:
        """Apply the rules of `select_columns`. Reserved and partition columns are never taken by position."""
        wanted = [name for tensor in self._inputs for name in (tensor.name, *(tensor.columns or ()))]
        named = {*self._chosen, *find_columns(wanted, names).values()}
        excluded = {*reserved, *reader.partitions} - named
        samples = {name: self._get_sample(reader, name) for name in names if name not in excluded}
        parts = select_columns(self._inputs, samples, self._chosen, warn)
        return list(dict.fromkeys(name for part in parts.values() for name in part))

    def _get_sample(self, reader: TableReader, name: str) -> NDArray[Any]:
        return reader.sample(name) if name in reader.names else self._sparse_samples[name]

    def _remember(self, reader: TableReader, features: list[str], labels: list[str]) -> None:
        """Fix the run's columns, unless the file holds whole arrays, which have no columns to put in order."""
        if reader.is_sparse or not self._holds_arrays(reader, features):
            self._features = features
            self._labels = labels
            self._first_source = reader.source

    def _holds_arrays(self, reader: TableReader, features: Sequence[str]) -> bool:
        return all(not name or self._get_sample(reader, name).ndim != 1 for name in features)

    def _match_features(self, reader: TableReader, matches: Mapping[str, str], reserved: Collection[str]) -> list[str]:
        missing = [name for name in (*self._features, *self._labels) if name not in matches]
        has_variable_width = any(-1 in tensor.shape for tensor in self._inputs)
        if reader.is_sparse or not (missing or has_variable_width):
            return [matches.get(name, name) for name in self._features]
        try:
            features = self._resolve_features(reader, reader.names, reserved, ignore_warning)
        except DataError:
            features = []
        is_other_length = has_variable_width and _list_stems(features) == _list_stems(self._features)
        is_other_length = is_other_length and len(features) != len(self._features)
        has_labels = all(name in matches for name in self._labels)
        if features and has_labels and (is_other_length or self._holds_arrays(reader, features)):
            return features
        if missing:
            raise DataError(
                f"data: missing columns: {format_names(missing)}; the data has {format_names(reader.names)}, "
                f"but needs the same columns as {self._first_source}"
            )
        return [matches[name] for name in self._features]


def match_ids(ids: Sequence[str], names: Collection[str], *, may_lack_names: bool = False) -> list[str]:
    """Return the spelling in `names` of each id column.

    Raises:
        DataError: An id column is missing.
    """
    matches = find_columns(ids, names)
    missing = [name for name in ids if name not in matches]
    if missing and not may_lack_names:
        raise DataError(f"--id: there is no '{missing[0]}'; the data has {format_names(names)}")
    return [matches.get(name, name) for name in ids]


def find_path_columns(inputs: Sequence[TableInput], reader: TableReader, names: Collection[str]) -> list[str]:
    """Return those of `names` that are named like an input that takes files, unless they hold its tensors."""
    file_inputs = {tensor.name: tensor for tensor in inputs if takes_files(tensor)}
    paths = []
    for input_name, column in find_columns(list(file_inputs), names).items():
        may_be_tensor = file_inputs[input_name].datatype != "BYTES" and column in reader.names
        if not (may_be_tensor and _holds_numbers(reader.sample(column))):
            paths.append(column)
    return paths


def _holds_numbers(sample: NDArray[Any]) -> bool:
    return sample.ndim > 1 or sample.dtype.kind in "biuf"


def _list_stems(names: Sequence[str]) -> set[str]:
    """Return the names without their numbers, so that `x_0`, `x_1` ... count as one."""
    return {re.sub(r"\d+", "", name).casefold() for name in names}
