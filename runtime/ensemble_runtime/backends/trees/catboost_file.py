"""Checks the offsets in the CTR tables of a `.cbm` file, which hold the statistics of categorical features.

CatBoost verifies the file's first FlatBuffer, the core, but not these tables. A damaged offset makes it read other
memory, so the file can pass a trial load and crash the next load. FlatBuffers has no verifier for Python.
"""

from __future__ import annotations

import mmap
import struct
from dataclasses import dataclass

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


def check_ctr_tables(content: bytes | mmap.mmap) -> None:
    """Check that each CTR table refers only to its own bytes. All other checks are left to CatBoost.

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

    def read_block(self, position: int, item_size: int = 1) -> _Region:
        """Return the items that follow their count."""
        size = self.read("<I", position) * item_size
        start = position + _WORD_BYTES
        self.check_range(start, size)
        return _Region(self.content, start, start + size)


def _check_field(buffer: _Region, position: int, field: _Scalar | _Vector | _Table) -> None:
    if isinstance(field, _Scalar):
        buffer.check_range(position, field.size)
        return
    target = position + buffer.read("<I", position)
    if isinstance(field, _Vector):
        buffer.read_block(target, field.item_size)
    else:
        _check_table(buffer, target, field)


def _check_table(buffer: _Region, position: int, table: _Table) -> None:
    vtable = position - buffer.read("<i", position)
    vtable_end = vtable + buffer.read("<H", vtable)
    entries = range(vtable + _VTABLE_HEADER_BYTES, vtable_end, _VTABLE_ENTRY_BYTES)
    # Other versions of CatBoost may write fewer or more fields.
    for entry, field in zip(entries, table.fields, strict=False):
        offset = buffer.read("<H", entry)
        if offset:  # 0 marks an absent field
            _check_field(buffer, position + offset, field)
