"""Decides the decimal mark of a CSV file, and converts its columns of numbers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.errors import DataError
from ensemble_runtime.tables.arrow_arrays import Column, cast_to_numpy, import_arrow, match_cells, take_positions
from ensemble_runtime.tables.parsing import MISSING_VALUES, parse_number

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
    """The decimal mark with which they were read, or None for integers."""


def cast_numbers(column: Column) -> PlainNumbers | None:
    """Convert a column with PyArrow. Return None if it needs `parse_column`, which knows more spellings."""
    values = _cast_floats(column)
    if values is not None:
        return _narrow_to_integers(column, values, np.ones(len(values), np.bool_), ".")

    compute = import_arrow().compute
    column = compute.utf8_trim_whitespace(column)
    is_present = ~match_cells(column, _MISSING)
    column = take_positions(column, np.flatnonzero(is_present))
    has_points = compute.any(compute.match_substring(column, ".")).as_py()
    if not has_points:
        column = compute.replace_substring(column, ",", ".")
    values = _cast_floats(column)
    return None if values is None else _narrow_to_integers(column, values, is_present, "." if has_points else ",")


def _cast_floats(column: Column) -> NDArray[np.float64] | None:
    try:
        column[:_PROBED_CELLS].cast("float64")  # a cast does not stop at its first failure, and failures are slow
        return cast_to_numpy(column, "float64")
    except ValueError:
        return None


def _narrow_to_integers(
    column: Column, floats: NDArray[np.float64], is_present: NDArray[np.bool_], mark: str
) -> PlainNumbers | None:
    """Return the present cells as integers if they are written as such, and restore the gaps between them."""
    compute = import_arrow().compute
    has_fractions = (np.abs(np.trunc(floats)) < np.abs(floats)).any()
    if has_fractions or not len(floats) or compute.any(compute.match_substring(column, ".")).as_py():
        return PlainNumbers(_restore_gaps(floats, is_present), mark)
    try:
        return PlainNumbers(_restore_gaps(cast_to_numpy(column, "int64"), is_present), None)
    except ValueError:  # such as +1, NaN or 2**63
        return None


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
