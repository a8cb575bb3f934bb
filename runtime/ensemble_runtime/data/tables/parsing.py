"""Parses the text of a cell as a number or a Boolean, in the spellings of people and spreadsheets."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]


NULL_WORDS = frozenset(
    {"#N/A", "#N/A N/A", "#NA", "<NA>", "N/A", "n/a", "NA", "NULL", "null", "None"}
    | {"NaN", "-NaN", "nan", "-nan", "1.#IND", "-1.#IND", "1.#QNAN", "-1.#QNAN"}
)
"""The default `na_values` of `pandas.read_csv`."""
MISSING_VALUES = frozenset({"", "na", "n/a", "#n/a", "nan", "-nan", "null", "none", "<na>"})
"""Lower-case cell texts that denote a missing value."""
_MISSING_NUMBERS = MISSING_VALUES | {"nat", "--", "#na", "#n/a n/a", "1.#ind", "-1.#ind", "1.#qnan", "-1.#qnan"}
"""The same in a numeric column, with the rarer markers of pandas and of NumPy's masked arrays."""
_GROUP_SEPARATORS = "\u00a0\u2007\u2009\u202f'\u2019 "
_MAX_INTEGER_DIGITS = 100
"""Longer integers are parsed as floats, because Python limits the digits that `int` accepts."""
_MINUS = "\u2212"
_INFINITE = re.compile(r"[+-]?inf(inity)?", re.IGNORECASE)
_BOOLEANS = {"true": True, "false": False}
TextColumns = Callable[[str], bool]
"""Predicate on a column or input name: whether to keep its values as text, so that `007` stays `007`."""


Warn = Callable[[str], None]
"""Receives each assumption that a reader makes, as one line for the user."""


def ignore_warning(_: str) -> None:
    """Discard a warning."""


def compose_accents(text: str) -> str:
    """Normalize a text to NFC, because macOS stores accents as combining characters."""
    return unicodedata.normalize("NFC", text)


def _number_pattern(decimal: str, other: str) -> re.Pattern[str]:
    """Match a number with this decimal mark; the other mark, a space or an apostrophe may group thousands."""
    grouped = rf"[1-9]\d{{0,2}}(?:([{other}{_GROUP_SEPARATORS}])\d{{3}})(?:\3\d{{3}})*"
    return re.compile(rf"(?=[+-]?[.,]?\d)([+-]?)({grouped}|\d*)(?:[{decimal}](\d*))?(?:[eE]([+-]?\d+))?")


_NUMBER_PATTERNS = {".": _number_pattern(".", ","), ",": _number_pattern(",", ".")}


def parse_column(texts: Sequence[str], decimal: str = ".") -> Array:
    """Parse cells as integers, floats or Booleans, or else return them as an object array of strings.

    A missing value is NaN among floats, and is masked among integers and Booleans.
    """
    import numpy as np

    values: list[float | None] = []
    for text in texts:
        value = _BOOLEANS.get(text.lower())
        number = parse_number(text, decimal) if value is None else value
        if number is None:
            return np.array(texts, object)
        values.append(number if number == number else None)
    return to_number_array(values)


def to_number_array(values: Sequence[Any]) -> Array:
    """Convert Python numbers and Booleans without loss; see `parse_column`. None is a missing value."""
    import numpy as np

    kinds = set(map(type, values))
    has_gaps = type(None) in kinds
    kinds.discard(type(None))
    if not kinds or float in kinds:
        return _to_float_array(values)
    filled = [value or 0 for value in values] if has_gaps else values
    if kinds == {bool}:
        array = np.array(filled, np.bool_)
    elif min(filled) >= -(2**63) and max(filled) < 2**63:
        array = np.array(filled, np.int64)
    elif min(filled) >= 0 and max(filled) < 2**64:
        array = np.array(filled, np.uint64)
    else:
        return _to_float_array(values)
    return np.ma.masked_array(array, [value is None for value in values]) if has_gaps else array


def _to_float_array(values: Sequence[Any]) -> Array:
    import numpy as np

    try:
        return np.array(values, np.float64)
    except OverflowError:  # as a text, an integer beyond the range of floats becomes infinite
        return np.array([float(str(value)) if type(value) is int else value for value in values], np.float64)


def parse_number(text: str, decimal: str) -> int | float | None:
    """Parse a cell as a number; return NaN for a missing value and None for any other text."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text).replace(_MINUS, "-")  # full-width digits
    if text.lower() in _MISSING_NUMBERS:
        return float("nan")
    if _INFINITE.fullmatch(text):
        return float(text)
    match = _NUMBER_PATTERNS[decimal].fullmatch(text)
    if match is None:
        return None
    sign, integer, _, fraction, exponent = match.groups()
    digits = sign + (re.sub(r"\D", "", integer) or "0")
    if fraction is None and exponent is None and len(digits) <= _MAX_INTEGER_DIGITS:
        return int(digits)
    return float(f"{digits}.{fraction or '0'}e{exponent or '0'}")


def is_number(text: str) -> bool:
    """Return whether a cell is missing, or a number with either decimal mark."""
    return any(parse_number(text, mark) is not None for mark in ".,")


def warn_of_stray_text(name: str, cells: Iterable[str | None], warn: Warn) -> None:
    """Report a column that is taken as text although most of its cells are numbers."""
    filled = [text for text in cells if text is not None]
    texts = [text for text in filled if text.lower() not in MISSING_VALUES]
    others = [text for text in texts if not is_number(text)]
    if others and 2 * len(others) <= len(texts):
        warn(f"warning: column '{name}' holds numbers, but is taken as text because of '{others[0][:40]}'")


def no_text_columns(_: str) -> bool:
    """Keep no column as text."""
    return False
