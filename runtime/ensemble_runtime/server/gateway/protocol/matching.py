"""Matches the fields of requests to an ensemble's inputs, once for each set of names."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from operator import itemgetter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.data.tables.columns import find_columns, select_columns
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.columns import Field

MAX_CACHED_MATCHES = 64
_NAME_OVERHEAD_BYTES = 100
"""The approximate memory of a cached name, apart from its characters."""
_MAX_IGNORED_NAME_BYTES = 1 << 17
"""The memory that one cached match may use for the names that no input reads."""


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
