"""Decodes the requests whose fields are matched to the inputs by name.

A table may have hundreds of columns in any order, and to search for each in every request would cost more than its
prediction. The match is therefore computed once for each set of names.

These are all V1 requests, and V2 requests with one tensor per column. Each takes the same steps: look up the match of
its names, list each input's values in row-major order, and pack them. Fields that no input reads are not decoded.
Binary fields, which have not arrived yet, and values that the packers decline become an `InputPart` for each field.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from math import prod
from operator import itemgetter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.config.record_columns import list_record_keys
from ensemble_runtime.data.tables.column_values import RowIds
from ensemble_runtime.data.tables.columns import find_columns, select_columns
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.columns import DISCARDED, Field, InputPart, read_part
from ensemble_runtime.server.gateway.protocol.packing import NumberPacker, PackedInput, TextPacker
from ensemble_runtime.server.gateway.protocol.parameters import describe_id_part, read_id_field, spell_ids
from ensemble_runtime.server.gateway.protocol.v1 import describe_field

_MAX_UNPACKED_VALUES = 32
"""A longer binary field is cast faster by NumPy than through Python objects."""

MAX_CACHED_MATCHES = 64
_NAME_OVERHEAD_BYTES = 100
"""The approximate memory of a cached name, apart from its characters."""
_MAX_IGNORED_NAME_BYTES = 1 << 17
"""The memory that one cached match may use for the names that no input reads."""


@dataclass(slots=True)
class DecodedFields:
    """The inputs of a request, as either `packed` or `parts`. The attributes correspond to those of `InferRequest`."""

    rows: int
    shapes: tuple[tuple[int, ...], ...]
    hint: str | None
    packed: Sequence[PackedInput] = ()
    parts: tuple[InputPart, ...] = ()
    binary: tuple[tuple[int, int], ...] = ()
    """The staging buffer and size of each binary field, in the order in which they follow the JSON."""
    row_ids: RowIds = ()
    id_part: InputPart | None = None
    """The ID column, if it is binary and has not arrived yet."""


class FieldDecoder:
    """Decodes the fields of requests for one signature. Threads may share it."""

    def __init__(
        self,
        specs: Sequence[TensorSpec],
        max_rows: int,
        optional_columns: Collection[str] = (),
        id_column: str | None = None,
    ) -> None:
        self._specs = specs
        self._keys = frozenset(key for spec in specs for key in list_record_keys(spec))
        self._optional_columns = [name for name in optional_columns if name in self._keys]
        self._max_rows = max_rows
        self._shapes = tuple(spec.shape for spec in specs)
        self._is_typed = all(spec.column_types for spec in specs)
        self._matcher = FieldMatcher(specs, id_column)
        self._packers = [TextPacker(spec) if spec.text else NumberPacker(spec) for spec in specs]

    def decode_records(self, records: Any) -> DecodedFields | None:
        """Decode V1 instances with known keys and scalar values. Return None if they must be transposed to fields."""
        if type(records) is not list or not 0 < len(records) <= self._max_rows or type(records[0]) is not dict:
            return None
        try:
            match = self._matcher.get_cached(frozenset().union(*records))
            if match is None:
                return None
            inputs = []
            for get_values in match.getters:
                values: list[Any] = []
                for record in records:
                    values += get_values(record)
                inputs.append(values)
        except (KeyError, TypeError):  # an instance lacks a column, or is no object
            return None
        # A column without a type must not mix Booleans and numbers, which only its field shows.
        if not self._is_typed and len(records) > 1 and bool in map(type, chain.from_iterable(inputs)):
            return None
        packed = self._pack(inputs)
        if packed is None:
            return None
        decoded = DecodedFields(len(records), self._shapes, match.hint, packed)
        if match.id_name is not None:
            decoded.row_ids = spell_ids([record.get(match.id_name) for record in records])
        return decoded

    def decode(self, fields: Mapping[str, Field], *, packs: bool = True) -> DecodedFields:
        """Decode JSON fields, and check the sizes of binary ones. Without `packs`, the result always has `parts`.

        Raises:
            RequestError: 400 if columns are missing, or if a field has the wrong shape or values.
        """
        if self._optional_columns:
            fields = self._fill_optional_columns(fields)
        match = self._matcher.match(fields)
        used = {name: fields[name] for name in chain.from_iterable(match.names)}
        rows = _count_rows(used, self._max_rows)
        shapes = tuple([_resolve_shape(spec, match.names[index], fields) for index, spec in enumerate(self._specs)])
        decoded = DecodedFields(rows, shapes, match.hint)
        if match.id_name is not None:
            decoded.row_ids = self.read_row_ids(fields, rows)
        sizes = {name: field.size for name, field in fields.items() if field.size}
        packed = None if sizes or not packs else self._pack_fields(match, fields)
        if packed is not None:
            decoded.packed = packed
            return decoded

        buffers = {name: len(self._specs) + position for position, name in enumerate(used)}
        parts = []
        for index, spec in enumerate(self._specs):
            for position, name in enumerate(match.names[index]):
                parts.append(read_part(name, fields[name], spec, index, position, buffers[name]))
        decoded.parts = tuple(parts)
        if match.id_name in sizes:
            buffer = buffers.setdefault(match.id_name, len(self._specs) + len(buffers))
            decoded.id_part = describe_id_part(match.id_name, fields[match.id_name], buffer)
        decoded.binary = tuple((buffers.get(name, DISCARDED), size) for name, size in sizes.items())
        return decoded

    def read_row_ids(self, fields: Mapping[str, Field], rows: int) -> RowIds:
        """Return the values of the ID column, if the request has it in its JSON.

        Raises:
            RequestError: 400 unless it has one value for each row.
        """
        name = self._matcher.find_id_name(fields)
        return () if name is None else read_id_field(name, fields[name], rows)

    def _fill_optional_columns(self, fields: Mapping[str, Field]) -> Mapping[str, Field]:
        """Return the fields with null wherever an optional column is omitted."""
        spellings = {name: name for name in fields if name in self._keys}
        unknown = [name for name in fields if name not in self._keys]
        if unknown:
            spellings |= find_columns([key for key in self._keys if key not in spellings], unknown)
        if not spellings:  # the request has whole inputs, or columns that are taken by position
            return fields
        some_column = fields[next(iter(spellings.values()))]
        rows = len(some_column.gaps.instances) if some_column.gaps else some_column.shape[0]
        filled = dict(fields)
        for column in self._optional_columns:
            name = spellings.get(column)
            if name is None:
                filled[column] = Field((rows,), None, [None] * min(rows, self._max_rows))
            elif (gaps := fields[name].gaps) is not None:
                filled[name] = describe_field(gaps.fill(name))
        return filled

    def pack_parts(
        self, parts: Sequence[InputPart], rows: int, buffers: Mapping[int, bytearray]
    ) -> list[PackedInput] | None:
        """Pack short binary fields that have arrived in `buffers`. Return None if each must be written by itself."""
        inputs: list[list[Sequence[Any]]] = [[] for _ in self._specs]
        for part in parts:
            count = rows * part.width
            values = part.list_values(count, buffers) if count <= _MAX_UNPACKED_VALUES else None
            if values is None:
                return None
            inputs[part.index].append(values)
        return self._pack([_interleave(columns) for columns in inputs])

    def _pack_fields(self, match: FieldMatch, fields: Mapping[str, Field]) -> list[PackedInput] | None:
        inputs = []
        for spec, get_fields in zip(self._specs, match.getters, strict=True):
            columns = [field.list_values(spec) for field in get_fields(fields)]
            if None in columns:
                return None
            inputs.append(_interleave(columns))
        return self._pack(inputs)

    def _pack(self, inputs: Sequence[Sequence[Any]]) -> list[PackedInput] | None:
        packed_inputs = []
        for index, packer in enumerate(self._packers):
            packed = packer.pack(inputs[index])
            if packed is None:
                return None
            packed_inputs.append(packed)
        return packed_inputs


def _interleave(columns: Sequence[Sequence[Any]]) -> Sequence[Any]:
    """Return the values of columns of one length in row-major order."""
    return columns[0] if len(columns) == 1 else list(chain.from_iterable(zip(*columns, strict=True)))


def _count_rows(fields: Mapping[str, Field], max_rows: int) -> int:
    """Return the number of rows, after checking that the fields are complete and agree on it."""
    for name, field in fields.items():
        if field.gaps is not None:
            raise bad_request(field.gaps.describe(name))
    first = next(iter(fields))
    rows = fields[first].shape[0]
    if not 1 <= rows <= max_rows:
        raise bad_request(f"inputs: got {rows} rows, expected 1 to {max_rows} per request")
    for name, field in fields.items():
        if field.shape[0] != rows:
            raise bad_request(f"inputs: '{name}': got {field.shape[0]} rows, expected {rows} as in '{first}'")
    return rows


def _resolve_shape(spec: TensorSpec, names: Sequence[str], fields: Mapping[str, Field]) -> tuple[int, ...]:
    """Return the row shape of an input that is read from the fields with these names."""
    wide = [name for name in names if fields[name].width != 1]
    if not wide:
        found = tuple([len(names) if dim == -1 else dim for dim in spec.shape])
        found = found if prod(found) == len(names) else (len(names),)
    elif len(names) == 1:
        found = fields[names[0]].shape[1:]
    else:
        raise bad_request(f"inputs: column '{wide[0]}': got {fields[wide[0]].width} values per row, expected one")
    if found == spec.shape:
        return found
    if len(found) != len(spec.shape) or not all(
        1 <= got <= spec.max_length if dim == -1 else got == dim for got, dim in zip(found, spec.shape, strict=True)
    ):
        expected = ", ".join(f"1..{spec.max_length}" if dim == -1 else str(dim) for dim in spec.shape)
        raise bad_request(
            f"inputs: '{spec.name}': got rows of shape {list(found)}, expected [{expected}]; the outermost array lists "
            "the rows"
        )
    return found


@dataclass(frozen=True, slots=True)
class FieldMatch:
    """The fields that the inputs read.

    Attributes:
        names: The fields of each input, in its order.
        getters: For each input, a function that returns the values of those names from a mapping.
        hint: Reports to the client that fields are taken by position.
        id_name: The field that holds the ID of each row, if there is one.
    """

    names: tuple[Sequence[str], ...]
    getters: tuple[Callable[[Mapping[str, Any]], tuple[Any, ...]], ...]
    hint: str | None
    id_name: str | None


class FieldMatcher:
    """Applies the rules of `ensemblectl predict`, and caches the results. Threads may share it.

    If the names alone decide a match, its key is their set. Any other match, such as one by position, also depends on
    the fields' order and kinds, which are then its key.
    """

    def __init__(self, specs: Sequence[TensorSpec], id_column: str | None = None) -> None:
        self._specs = specs
        self._id_columns = [] if id_column is None else [id_column]
        input_names = [name for spec in specs for name in (spec.name, *(spec.columns or ()))]
        self._is_id_an_input = bool(find_columns(self._id_columns, input_names))
        self._matches: dict[Hashable, FieldMatch] = {}
        self.get_cached = self._matches.get
        column_bytes = sum(_estimate_bytes(spec.columns or (spec.name,)) for spec in specs)
        self._max_key_bytes = column_bytes + _MAX_IGNORED_NAME_BYTES

    def __len__(self) -> int:
        return len(self._matches)

    def match(self, fields: Mapping[str, Field]) -> FieldMatch:
        """Return the fields that each input reads.

        Raises:
            RequestError: 400 if columns are missing.
        """
        names = frozenset(fields)
        match = self.get_cached(names)
        if match is not None:
            return match
        kinds = tuple([(name, field.datatype is Datatype.BYTES, field.width == 1) for name, field in fields.items()])
        match = self.get_cached(kinds)
        if match is not None:
            return match

        match = self._select_fields(fields)
        if _estimate_bytes(names) <= self._max_key_bytes:
            if len(self._matches) >= MAX_CACHED_MATCHES:
                self._matches.clear()  # unlike the eviction of one entry, this is atomic
            is_by_name = all(_is_named(spec, names) for spec in self._specs)
            self._matches[names if is_by_name else kinds] = match
        return match

    def find_id_name(self, names: Collection[str]) -> str | None:
        """Return the spelling of the ID column among the names of a request, if it has one."""
        return next(iter(find_columns(self._id_columns, names).values()), None)

    def _select_fields(self, fields: Mapping[str, Field]) -> FieldMatch:
        specs = self._specs
        id_name = self.find_id_name(fields)
        if id_name is not None and not self._is_id_an_input:  # it must not be taken by position
            fields = {name: field for name, field in fields.items() if name != id_name}
        hints: list[str] = []
        if len(specs) == 1 and fields.keys() == {specs[0].name}:
            selected = {specs[0].name: [specs[0].name]}
        else:
            samples = {name: _make_sample(field) for name, field in fields.items()}
            try:
                selected = select_columns(specs, samples, warn=hints.append)
            except DataError as error:
                raise bad_request(f"inputs: {error.message.removeprefix('data: ')}"[:1000]) from None
        names = tuple(selected[spec.name] for spec in specs)
        return FieldMatch(names, tuple(map(_make_getter, names)), "; ".join(hints)[:1000] or None, id_name)


def _is_named(spec: TensorSpec, names: Collection[str]) -> bool:
    """Return whether there is a name for every element of the input's rows."""
    if not spec.fixed:
        return False
    if spec.columns:
        return len(find_columns(spec.columns, names)) == prod(spec.shape)
    return spec.name in names and prod(spec.shape) == 1


def _estimate_bytes(names: Collection[str]) -> int:
    return sum(map(len, names)) + len(names) * _NAME_OVERHEAD_BYTES


def _make_sample(field: Field) -> NDArray[Any]:
    """Return an array with what `select_columns` inspects: whether a field is text, and whether it is a column."""
    return np.full((1,) if field.width == 1 else (1, 1), "text" if field.datatype is Datatype.BYTES else 0)


def _make_getter(names: Sequence[str]) -> Callable[[Mapping[str, Any]], tuple[Any, ...]]:
    if len(names) > 1:
        return itemgetter(*names)
    return lambda mapping: (mapping[names[0]],)  # `itemgetter` would return no tuple
