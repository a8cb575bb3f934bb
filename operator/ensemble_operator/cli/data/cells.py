"""Numbers as people and spreadsheets write them: which mark is the decimal one, and what a column of cells holds."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.command_errors import DataError

if TYPE_CHECKING:
    from numpy.typing import NDArray

MISSING_VALUES = frozenset({"", "na", "n/a", "#n/a", "nan", "-nan", "null", "none", "<na>"})
"""Cells that hold no value, in lower case."""

_GROUP_SEPARATORS = "\u00a0\u2007\u2009\u202f'\u2019 "
_MINUS = "\u2212"
_INFINITE = re.compile(r"[+-]?inf(inity)?", re.IGNORECASE)
_BOOLEANS = {"true": True, "false": False}


def _number_pattern(decimal: str, other: str) -> re.Pattern[str]:
    """A number with this decimal mark; thousands may be grouped by the other one, a blank or an apostrophe."""
    grouped = rf"[1-9]\d{{0,2}}(?:([{other}{_GROUP_SEPARATORS}])\d{{3}})(?:\3\d{{3}})*"
    return re.compile(rf"(?=[+-]?[.,]?\d)([+-]?)({grouped}|\d*)(?:[{decimal}](\d*))?(?:[eE]([+-]?\d+))?")


_NUMBER_PATTERNS = {".": _number_pattern(".", ","), ",": _number_pattern(",", ".")}


@dataclass(frozen=True, slots=True)
class Cell:
    """A cell with its place in the file."""

    text: str
    line: int


def detect_decimal_mark(cells: Iterable[Cell], source: str, *, points_may_group: bool) -> str:
    """Which of point and comma divides the whole from the fraction in a file.

    Args:
        cells: All of the file's.
        source: The file's name in messages.
        points_may_group: The file is separated as where the comma is decimal, so that 1.234 may be a thousand.

    Raises:
        DataError: The cells contradict each other, or leave it open.
    """
    sure: dict[str, Cell] = {}
    open_: dict[str, Cell] = {}
    for cell in cells:
        point, comma = "." in cell.text, "," in cell.text
        # Another cell with the mark that is sure says nothing new, unless the other mark is there as well.
        if (point or comma) and not (point and "." in sure and not comma) and not (comma and "," in sure and not point):
            marks = [
                mark for mark, figure in _NUMBER_PATTERNS.items() if figure.fullmatch(cell.text.replace(_MINUS, "-"))
            ]
            if len(marks) == 1:
                sure.setdefault(marks[0], cell)
            elif marks:
                open_.setdefault("," if "," in cell.text else ".", cell)
    if len(sure) == 2:
        one, other = sorted(sure.values(), key=lambda cell: cell.line)
        raise DataError(
            f"{source}: '{one.text}' in line {one.line} and '{other.text}' in line {other.line} have different decimal "
            "marks; write them alike, or say which mark counts: --decimal , or --decimal ."
        )
    if sure:
        return next(iter(sure))
    if "," in open_ or (open_ and points_may_group):
        cell = next(iter(open_.values()))
        raise DataError(
            f"{source}: '{cell.text}' in line {cell.line} may be a fraction or a thousand; "
            "say which mark is the decimal one: --decimal , or --decimal ."
        )
    return "."


def parse_column(cells: Sequence[Cell], decimal: str) -> NDArray[Any]:
    """Cells as whole numbers, fractions (NaN where a value is missing), truth values, or else text."""
    import numpy as np

    texts = [cell.text for cell in cells]
    if decimal == "." and (plain := _parse_plain_numbers(texts)) is not None:
        return plain
    truths = [_BOOLEANS.get(text.lower()) for text in texts]
    if None not in truths:
        return np.array(truths, np.bool_)
    numbers = [parse_number(text, decimal) for text in texts]
    if None in numbers:
        return np.array(texts, np.str_)
    whole = all(isinstance(value, int) and -(2**63) <= value < 2**63 for value in numbers)
    return np.array(numbers, np.int64 if whole else np.float64)


def _parse_plain_numbers(texts: Sequence[str]) -> NDArray[Any] | None:
    """The numbers of a column in which every cell is one as programs write them: most are, and quick to read."""
    import numpy as np

    marks = set("".join(texts)) - set("+-0123456789")
    if marks - set(".eE"):
        return None
    try:
        return np.array(texts).astype(np.float64 if marks else np.int64)
    except (ValueError, OverflowError):
        return None


def parse_number(text: str, decimal: str) -> int | float | None:
    """What a cell says with a decimal mark: NaN where it says nothing, None where it is no number."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text).replace(_MINUS, "-")  # digits of full width
    if text.lower() in MISSING_VALUES:
        return float("nan")
    if _INFINITE.fullmatch(text):
        return float(text)
    found = _NUMBER_PATTERNS[decimal].fullmatch(text)
    if found is None:
        return None
    sign, whole, _, fraction, exponent = found.groups()
    digits = sign + (re.sub(r"\D", "", whole) or "0")
    if fraction is None and exponent is None:
        return int(digits)
    return float(f"{digits}.{fraction or '0'}e{exponent or '0'}")
