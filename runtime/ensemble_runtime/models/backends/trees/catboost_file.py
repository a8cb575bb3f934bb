"""Checks the numbers in a `.cbm` file that CatBoost uses as offsets or indices without checking them.

CatBoost verifies the layout of the file's first FlatBuffer, the core, but not the indices in its trees. Nor does it
verify the CTR tables, which hold the statistics of categorical features. A damaged number makes it read other memory,
so the file can pass a trial load and crash the next load. FlatBuffers has no verifier for Python.
"""

from __future__ import annotations

import mmap
import struct
from dataclasses import dataclass
from enum import IntEnum

_MAGIC = b"CBM1"
_CTR_PART = b"static_provider_v1"
"""The core lists this part if CTR tables follow it."""
_WORD_BYTES = 4
_VTABLE_HEADER_BYTES = 4
_VTABLE_ENTRY_BYTES = 2


@dataclass(frozen=True)
class _Scalar:
    size: int


@dataclass(frozen=True)
class _Vector:
    item_size: int


@dataclass(frozen=True)
class _Table:
    fields: tuple[_Scalar | _Vector | _Table, ...]


_FEATURE_COMBINATION = _Table((_Vector(4), _Vector(8), _Vector(8)))
"""Categorical features, float splits and one-hot splits."""
_CTR_BASE = _Table((_FEATURE_COMBINATION, _Scalar(1), _Scalar(4)))
"""The features, the CTR's type and the index of its target classifier."""
_CTR_TABLE = _Table((_CTR_BASE, _Vector(1), _Vector(1), _Scalar(4), _Scalar(4)))
"""The base, the hash index, the counters, their denominator and the number of classes."""


class _TreesField(IntEnum):
    """The fields of CatBoost's table `TModelTrees` that the checks read."""

    SPLITS = 1
    SIZES = 2
    START_OFFSETS = 3
    FLOAT_FEATURES = 5
    ONE_HOT_FEATURES = 6
    CTR_FEATURES = 7
    ESTIMATED_FEATURES = 13


_TREES_IN_CORE = 1
_CONDITIONS_IN_FEATURE = {
    _TreesField.FLOAT_FEATURES: 3,
    _TreesField.ONE_HOT_FEATURES: 1,
    _TreesField.CTR_FEATURES: 1,
    _TreesField.ESTIMATED_FEATURES: 3,
}
"""For each kind of feature, the field with its borders or values. A split is an index into all of them together."""


def check_tree_indices(content: bytes | mmap.mmap) -> None:
    """Check that each tree refers to existing splits, and each split to an existing condition on a feature.

    Raises:
        ValueError: An index, an offset or a length is out of bounds.
    """
    if content[: len(_MAGIC)] != _MAGIC:
        return
    core = _Region(content, 0, len(content)).read_block(len(_MAGIC))
    trees = _find_child(core, core.follow(core.start), _TREES_IN_CORE)
    if trees is None:
        return

    splits = _read_words(core, trees, _TreesField.SPLITS)
    # A leaf of an asymmetric tree has the split 0, even if the model has no condition.
    conditions = max(_count_conditions(core, trees), 1)
    if max(splits, default=0) >= conditions:
        raise ValueError("a tree splits on a condition that does not exist")

    starts = _read_words(core, trees, _TreesField.START_OFFSETS)
    sizes = _read_words(core, trees, _TreesField.SIZES)
    if len(starts) != len(sizes):
        raise ValueError("the number of trees is inconsistent")
    for start, size in zip(starts, sizes, strict=True):
        if start + size > len(splits):
            raise ValueError("a tree has splits that do not exist")


def check_ctr_tables(content: bytes | mmap.mmap) -> None:
    """Check that each CTR table refers only to its own bytes.

    Raises:
        ValueError: An offset or a length is out of bounds.
    """
    if content[: len(_MAGIC)] != _MAGIC:
        return
    file = _Region(content, 0, len(content))
    core = file.read_block(len(_MAGIC))
    if content.find(_CTR_PART, core.start, core.end) < 0:
        return

    count = file.read("<I", core.end)
    position = core.end + _WORD_BYTES
    for _ in range(count):
        table = file.read_block(position)
        _check_field(table, table.start, _CTR_TABLE)
        position = table.end


@dataclass(frozen=True)
class _Region:
    """A range of the file, outside of which reading fails. Positions count from the start of the file."""

    content: bytes | mmap.mmap
    start: int
    end: int

    def check_range(self, position: int, size: int) -> None:
        if position < self.start or position + size > self.end:
            raise ValueError("an offset or a length is out of bounds")

    def read(self, layout: str, position: int) -> int:
        self.check_range(position, struct.calcsize(layout))
        return int(struct.unpack_from(layout, self.content, position)[0])

    def follow(self, position: int) -> int:
        """Return the position that an offset points to."""
        return position + self.read("<I", position)

    def read_block(self, position: int, item_size: int = 1) -> _Region:
        """Return the items that follow their count."""
        size = self.read("<I", position) * item_size
        start = position + _WORD_BYTES
        self.check_range(start, size)
        return _Region(self.content, start, start + size)


def _find_field(buffer: _Region, table: int, index: int) -> int | None:
    """Return the position of a table's field, or None if it is absent."""
    vtable = table - buffer.read("<i", table)
    entry = _VTABLE_HEADER_BYTES + index * _VTABLE_ENTRY_BYTES
    if entry >= buffer.read("<H", vtable):  # other versions of CatBoost may write fewer fields
        return None
    offset = buffer.read("<H", vtable + entry)
    return table + offset if offset else None


def _find_child(buffer: _Region, table: int, index: int) -> int | None:
    """Return the position of the vector or table that a field points to, or None if the field is absent."""
    position = _find_field(buffer, table, index)
    return None if position is None else buffer.follow(position)


def _locate_words(buffer: _Region, table: int, index: int) -> range:
    """Return the positions of the items in a field's vector of 32-bit values."""
    vector = _find_child(buffer, table, index)
    if vector is None:
        return range(0)
    items = buffer.read_block(vector, _WORD_BYTES)
    return range(items.start, items.end, _WORD_BYTES)


def _read_words(buffer: _Region, table: int, index: int) -> tuple[int, ...]:
    """Read a vector of integers as unsigned ones, so that a negative index is out of bounds too."""
    positions = _locate_words(buffer, table, index)
    return struct.unpack_from(f"<{len(positions)}I", buffer.content, positions.start)


def _count_conditions(core: _Region, trees: int) -> int:
    count = 0
    for features, conditions in _CONDITIONS_IN_FEATURE.items():
        for position in _locate_words(core, trees, features):
            count += len(_locate_words(core, core.follow(position), conditions))
    return count


def _check_field(buffer: _Region, position: int, field: _Scalar | _Vector | _Table) -> None:
    if isinstance(field, _Scalar):
        buffer.check_range(position, field.size)
        return
    target = buffer.follow(position)
    if isinstance(field, _Vector):
        buffer.read_block(target, field.item_size)
    else:
        _check_table(buffer, target, field)


def _check_table(buffer: _Region, position: int, table: _Table) -> None:
    for index, field in enumerate(table.fields):
        field_position = _find_field(buffer, position, index)
        if field_position is not None:
            _check_field(buffer, field_position, field)
