"""Decides the decimal mark of a CSV file, and converts its columns of numbers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.arrow_arrays import (
    Column,
    cast_to_numpy,
    import_arrow,
    join_cells,
    match_cells,
    replace_character,
    take_positions,
)
from ensemble_runtime.data.tables.parsing import MISSING_VALUES, parse_number
from ensemble_runtime.errors import DataError

_DECIMAL_OPTION = "the decimal mark as --decimal , or --decimal ."
_MISSING = f"(?i)^({'|'.join(sorted(MISSING_VALUES))})$"
_ONE_GROUP = r"^\s*[+-]?[1-9]\d{0,2}[.,]\d{3}\s*$"
"""A number whose mark may also separate thousands."""
_PROBED_CELLS = 16


class PlainNumbers(NamedTuple):
    """A column of numbers without thousands separators."""

    values: NDArray[Any]
    """As `parse_column` returns them."""
    mark: str | None
    """The decimal mark with which they were read, or None if no cell has one."""


def cast_numbers(column: Column) -> PlainNumbers | None:
    """Convert a column with PyArrow. Return None if it needs `parse_column`, which knows more spellings."""
    compute = import_arrow().compute
    numbers = _cast_present_cells(column, cast_to_numpy(compute.binary_length(column), "int32") > 0)
    if numbers is None:
        column = compute.utf8_trim_whitespace(column)
        numbers = _cast_present_cells(column, ~match_cells(column, _MISSING))
    return numbers


def _cast_present_cells(column: Column, is_present: NDArray[np.bool_]) -> PlainNumbers | None:
    if not is_present.any():
        return PlainNumbers(np.full(len(column), np.nan), None)
    if not is_present.all():
        column = take_positions(column, np.flatnonzero(is_present))
    characters = join_cells(column)
    marks = [mark for mark in ".," if mark.encode() in characters]
    is_hexadecimal = b"x" in characters or b"X" in characters  # PyArrow takes 0x1F for an integer
    if len(marks) > 1 or is_hexadecimal:
        return None
    if marks == [","]:
        column = replace_character(column, b",", b".")
    dtype = "float64" if marks else "int64"
    try:
        column[:_PROBED_CELLS].cast(dtype)  # a cast does not stop at its first failure, and failures are slow
        values = cast_to_numpy(column, dtype)
    except ValueError:
        return None
    return PlainNumbers(_restore_gaps(values, is_present), marks[0] if marks else None)


def _restore_gaps(values: NDArray[Any], is_present: NDArray[np.bool_]) -> NDArray[Any]:
    if len(values) == len(is_present):
        return values
    is_float = values.dtype.kind == "f"
    restored = np.full(len(is_present), np.nan if is_float else 0, values.dtype)
    restored[is_present] = values
    return restored if is_float else np.ma.masked_array(restored, ~is_present)


class Cell(NamedTuple):
    """A cell's text and line number."""

    text: str
    line: int


class DecimalMarkDetector:
    """Detects whether a file uses a point or a comma as its decimal mark, from the cells seen so far."""

    def __init__(self, source: str, *, points_may_group: bool) -> None:
        """Start without evidence. `points_may_group` suggests a decimal-comma locale, where 1.234 may mean 1234."""
        self._source = source
        self._points_may_group = points_may_group
        self._certain: dict[str, Cell] = {}
        self._ambiguous: dict[str, Cell] = {}

    def add(self, column: Column, lines: NDArray[np.int64], numbers: PlainNumbers | None) -> None:
        """Collect the evidence in a column, given with its line numbers and the result of `cast_numbers`."""
        if numbers is not None and (numbers.mark is None or numbers.mark in self._certain):
            return
        if numbers is not None and len(column) > _PROBED_CELLS:  # the first cells usually decide
            self.add(column[:_PROBED_CELLS], lines, numbers)
            if numbers.mark in self._certain:
                return
        has_mark = match_cells(column, "[.,\uff0e\uff0c]")
        positions = np.flatnonzero(has_mark)
        if numbers is not None:  # they all have the same mark, so one cell of each kind stands for all
            is_one_group = match_cells(column, _ONE_GROUP)
            positions = np.append(np.flatnonzero(has_mark & ~is_one_group)[:1], np.flatnonzero(is_one_group)[:1])
        texts = take_positions(column, positions).to_pylist()
        self._add_cells(map(Cell, map(str.strip, texts), lines[positions].tolist()))

    def _add_cells(self, cells: Iterable[Cell]) -> None:
        for cell in cells:
            marks = [mark for mark in ".," if parse_number(cell.text, mark) is not None]
            if len(marks) == 1:
                self._certain.setdefault(marks[0], cell)
            elif marks and ("," in cell.text or "." in cell.text):
                self._ambiguous.setdefault("," if "," in cell.text else ".", cell)

    @property
    def is_ambiguous(self) -> bool:
        """Whether some cell can be read in two ways, and no cell decides between them."""
        if self._certain:
            return False
        return "," in self._ambiguous or ("." in self._ambiguous and self._points_may_group)

    def adopt(self, other: DecimalMarkDetector) -> Cell | None:
        """Take over the evidence from other columns if it is unanimous, and return the deciding cell."""
        if len(other._certain) != 1:
            return None
        self._certain |= other._certain
        return next(iter(other._certain.values()))

    def decide(self) -> str:
        """Return the mark. Cells that are added later must agree with it.

        Raises:
            DataError: The cells are contradictory or ambiguous.
        """
        if len(self._certain) == 2:
            first, second = sorted(self._certain.values(), key=lambda cell: cell.line)
            raise DataError(
                f"{self._source}: '{first.text}' in line {first.line} and '{second.text}' in line {second.line} have "
                "different decimal marks; use one mark throughout",
                _DECIMAL_OPTION,
            )
        if self.is_ambiguous:
            cell = next(iter(self._ambiguous.values()))
            raise DataError(
                f"{self._source}: '{cell.text}' in line {cell.line} may contain a decimal mark or a thousands "
                "separator; save the file with commas between cells and decimal points",
                _DECIMAL_OPTION,
            )
        if not self._certain and "." in self._ambiguous:
            self._certain["."] = self._ambiguous["."]
        return next(iter(self._certain), ".")
