"""Reads JSON documents and JSON Lines."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import islice, pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection, TableReader
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.file_records import RecordBatch
from ensemble_runtime.data.tables.parsing import Warn, compose_accents
from ensemble_runtime.errors import DataError
from ensemblectl.data.readers.arrays import MappingReader
from ensemblectl.data.readers.json_layouts import extract_columns
from ensemblectl.data.readers.values import convert_json_values, convert_values

_BATCH_CHARACTERS = 2**20
_SAMPLE_ROWS = 100
_Line = tuple[int, int, str]
"""The number of a row from 0, that of its line from 1, and its text."""


def is_json_lines(head: Sequence[str], kind: str | None) -> bool:
    """Detect JSON Lines from the first lines, some of which may be damaged. Exporters mix up .json and .jsonl."""
    lines = [line.rstrip() for line in head if line.strip()]
    if not lines or lines[0].strip() == "[":
        return False
    if kind == "lines" and not lines[0].lstrip().startswith("[{"):
        is_indented_document = lines[0] == "{" and not any(line[0] == "{" for line in lines[1:])
        is_unfinished_array = lines[0][0] == "[" and lines[0][-1] == ","
        return not is_indented_document and not is_unfinished_array
    # In a document, a comma would follow the first value.
    return any(_is_enclosed(line) and following.lstrip()[0] == line.lstrip()[0] for line, following in pairwise(lines))


def _is_enclosed(line: str) -> bool:
    return line.lstrip()[0] + line[-1] in ("{}", "[]")


def _to_id(value: Any) -> str | None:
    if value is None or isinstance(value, str):
        return value
    return json.dumps(value) if isinstance(value, list | dict) else str(value)


class JsonDocumentReader(MappingReader):
    """Reads a whole JSON document; see `extract_columns` for its layouts."""

    def __init__(self, text: str, source: str) -> None:
        self._text = text
        super().__init__(_parse_document(compose_accents(text), source), source)

    def read(self, selection: Selection) -> Iterator[Batch]:
        exact_names = list(filter(selection.is_exact, selection.columns))
        if exact_names and compose_accents(self._text) != self._text:
            document = _parse_document(self._text, self.source)
            exact = {compose_accents(name): values for name, values in document.items()}
            self._columns = {**self._columns, **{name: exact[name] for name in exact_names}}
        try:
            yield from super().read(selection)
        except RecursionError as error:
            raise DataError(f"{self.source}: the JSON is nested too deeply") from error

    def _load_ids(self, name: str) -> list[str | None]:
        values = self._load(name)
        if compose_accents(self._text) != self._text:  # an id keeps its exact characters
            values = _parse_document(self._text, self.source).get(name, values)
        return [_to_id(value) for value in values]


def _parse_document(text: str, source: str) -> Any:
    return extract_columns(parse_json(text, source), source)


def parse_json(text: str, source: str) -> Any:
    """Parse a whole document.

    Raises:
        DataError: It is not JSON.
    """
    try:
        return json.loads(text)
    except ValueError as error:
        raise DataError(f"{source}: not JSON: {error}") from error
    except RecursionError as error:
        raise DataError(f"{source}: the JSON is nested too deeply") from error


def read_line_records(lines: Iterator[str]) -> Iterator[RecordBatch]:
    """Yield the value of each line of JSON Lines, unchanged."""
    numbered = _number_lines(lines)
    while block := _take_block(numbered):
        records = {}
        errors = {}
        for row, number, line in block:
            try:
                records[row] = json.loads(line)
            except (ValueError, RecursionError) as error:
                errors[row] = _describe_malformed_line(number, error)
        yield RecordBatch(list(records), list(records.values()).copy, errors=errors)


def _number_lines(lines: Iterator[str]) -> Iterator[_Line]:
    filled = ((number, line) for number, line in enumerate(lines, 1) if line.strip())
    return ((row, number, line) for row, (number, line) in enumerate(filled))


def _take_block(lines: Iterator[_Line]) -> list[_Line]:
    block = []
    size = 0
    for row, number, line in lines:
        block.append((row, number, line))
        size += len(line)
        if size >= _BATCH_CHARACTERS:
            break
    return block


def _describe_malformed_line(number: int, error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"line {number}: malformed JSON: {error.msg} (character {error.pos + 1})"
    return f"line {number}: malformed JSON: {error}"


class _Block(NamedTuple):
    """Parsed lines, by row number. A line that is an array is a record with the key ``""``."""

    records: dict[int, dict[str, Any]]
    exact_records: dict[int, dict[str, Any]]
    """The records whose accents were composed, as they were before."""
    errors: dict[int, str]


class JsonLinesReader(TableReader):
    """Reads one row from each line. A key that a line lacks is a missing value."""

    def __init__(self, lines: Iterator[str], source: str, warn: Warn) -> None:
        self.source = source
        self._warn = warn
        self._lines = _number_lines(lines)
        self._row_type: type | None = None
        self._samples: dict[str, list[Any]] = {}
        self.names = []
        self._first_block = self._parse_block()
        self._collect_samples(self._first_block)
        self.is_sparse = self._row_type is not list

    def sample(self, name: str) -> NDArray[Any]:
        try:
            return convert_values(self._samples[name] or [None])
        except RecursionError:
            return np.array(["text"])

    def scan_names(self) -> bool:
        known = len(self.names)
        while len(self.names) == known:
            block = self._parse_block()
            if block is None:
                return False
            self._collect_samples(block)
        return True

    def read(self, selection: Selection) -> Iterator[Batch]:
        wanted = list(dict.fromkeys([*selection.columns, *selection.ids]))
        keys: dict[str, str] = {}
        has_records = False
        block = self._first_block
        while block is not None:
            if len(keys) < len(wanted):
                keys = find_columns(wanted, {key for record in block.records.values() for key in record}) | keys
            has_records = has_records or any(block.records.values())
            yield self._convert_block(block, selection, {name: keys.get(name, name) for name in wanted})
            block = self._parse_block()
        if not has_records:
            return
        absent = [name for name in wanted if name not in keys]
        if absent and absent == wanted:
            raise DataError(
                f"{self.source}: missing columns: no line has the key '{absent[0]}', or any other one needed"
            )
        for name in absent:
            self._warn(f"warning: {self.source}: no line has the key '{name}', so all its values are missing")

    def _convert_block(self, block: _Block, selection: Selection, keys: dict[str, str]) -> Batch:
        columns = {}
        exact_records = (block.records | block.exact_records).values()
        for name in selection.columns:
            records = exact_records if selection.is_exact(name) else block.records.values()
            values = [record.get(keys[name]) for record in records]
            if selection.is_json(name):
                columns[name] = convert_json_values(name, values)
                continue
            try:
                columns[name] = convert_values(
                    values, is_text=selection.is_text(name), is_typed=selection.is_typed(name)
                )
            except RecursionError as error:
                raise DataError(f"{self.source}: '{name}' is nested too deeply") from error
        ids = [[_to_id(record.get(keys[name])) for record in exact_records] for name in selection.ids]
        return Batch(np.array(list(block.records), np.int64), columns, ids, block.errors)

    def _parse_block(self) -> _Block | None:
        block = _Block({}, {}, {})
        lines = _take_block(self._lines)
        for row, number, line in lines:
            try:
                composed = line if line.isascii() else compose_accents(line)
                block.records[row] = self._parse_line(composed)
                if composed != line:
                    exact = self._parse_line(line)
                    block.exact_records[row] = {compose_accents(key): value for key, value in exact.items()}
            except (ValueError, RecursionError) as error:
                block.errors[row] = _describe_malformed_line(number, error)
        return block if lines else None

    def _parse_line(self, line: str) -> dict[str, Any]:
        value = json.loads(line)
        if self._row_type is None and isinstance(value, dict | list):
            self._row_type = type(value)
        if type(value) is not self._row_type:
            raise ValueError(f"expected {'an array' if self._row_type is list else 'an object'}")
        return value if isinstance(value, dict) else {"": value}

    def _collect_samples(self, block: _Block | None) -> None:
        """Note each new key, with some of its values."""
        records = list(block.records.values()) if block else []
        for name in dict.fromkeys(key for record in records for key in record):
            if not self._samples.get(name):
                values = (record[name] for record in records if record.get(name) is not None)
                sample = list(islice(values, _SAMPLE_ROWS))
                # Lists may differ in length, so one stands for all.
                self._samples[name] = sample[:1] if sample and isinstance(sample[0], list) else sample
        self.names = list(self._samples)
