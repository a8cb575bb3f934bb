"""Decodes the text of data files, and parses their cells as numbers and Booleans.

The CLI and the gateway share this code.
"""

from __future__ import annotations

import codecs
import io
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import IO, TYPE_CHECKING, Any

from ensemble_runtime.errors import DataError

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]


_BOMS = (  # the UTF-32 BOM starts with the UTF-16 one
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_SNIFF_BYTES = 4096
_CODE_FENCE = re.compile(r"\s*```\w*\s*\n(.*)\n\s*```\s*", re.DOTALL)
_MAX_LINE_CHARACTERS = 2**30
"""A small compressed file can hold a line of any length."""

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
_DECIMAL_OPTION = "the decimal mark as --decimal , or --decimal ."


Warn = Callable[[str], None]
"""Receives each assumption that a reader makes, as one line for the user."""


def ignore_warning(_: str) -> None:
    """Discard a warning."""


def decode_text(raw: bytes, source: str, encoding: str | None = None) -> str:
    """Decode a whole file as `decode_lines` does, and compose its accents."""
    return compose_accents("".join(decode_lines(io.BytesIO(raw), source, encoding)))


def compose_accents(text: str) -> str:
    """Normalize a text to NFC, because macOS stores accents as combining characters."""
    return unicodedata.normalize("NFC", text)


def decode_lines(file: IO[bytes], source: str, encoding: str | None = None) -> Iterator[str]:
    """Decode a file by its BOM, else as UTF-16 if every other byte is zero, else as UTF-8.

    Args:
        file: The open file, which need not be seekable.
        source: The file's name in messages.
        encoding: The encoding given by the user, if any.

    Returns:
        The lines with their line ends. The fence of a Markdown code block is removed.

    Raises:
        DataError: The encoding is unknown, or the content is not valid in it.
    """
    lines = _read_lines(file, source, encoding)
    first = next(lines, "")
    if not first.lstrip().startswith("```"):
        return chain([first] if first else [], lines)
    text = first + "".join(lines)
    fenced = _CODE_FENCE.fullmatch(text)
    return iter(io.StringIO(fenced[1] if fenced else text, newline=""))


def _read_lines(file: IO[bytes], source: str, encoding: str | None) -> Iterator[str]:
    buffered = io.BufferedReader(file)  # type: ignore[type-var]  # needs only `readinto`
    head = buffered.peek(_SNIFF_BYTES)
    for mark, name in _BOMS:
        if head.startswith(mark):
            buffered.read(len(mark))
            encoding = name
            break
    try:
        text = io.TextIOWrapper(buffered, encoding or _guess_encoding(head), newline="")
    except LookupError as error:
        raise DataError(f"--encoding: got '{encoding}', expected an encoding such as cp1252") from error
    number = 1
    try:
        for line in iter(lambda: text.readline(_MAX_LINE_CHARACTERS), ""):
            if len(line) == _MAX_LINE_CHARACTERS:
                raise DataError(f"{source}: line {number} is longer than 1 GiB; write one row per line")
            yield line
            number += 1
    except UnicodeDecodeError as error:
        number += error.object[: error.start].count(b"\n")  # the decoder reads ahead
        if encoding is not None:
            raise DataError(f"{source}: line {number} is not valid {encoding}") from error
        message = f"{source}: line {number} is not valid UTF-8; save the file as UTF-8"
        raise DataError(message, "its encoding, e.g. --encoding cp1252") from error


def _guess_encoding(raw: bytes) -> str:
    head = raw[:_SNIFF_BYTES]
    if head[1::2].count(0) > len(head) // 4 and not head[::2].count(0):
        return "utf-16-le"
    if head[::2].count(0) > len(head) // 4 and not head[1::2].count(0):
        return "utf-16-be"
    return "utf-8"


def _number_pattern(decimal: str, other: str) -> re.Pattern[str]:
    """Match a number with this decimal mark; the other mark, a space or an apostrophe may group thousands."""
    grouped = rf"[1-9]\d{{0,2}}(?:([{other}{_GROUP_SEPARATORS}])\d{{3}})(?:\3\d{{3}})*"
    return re.compile(rf"(?=[+-]?[.,]?\d)([+-]?)({grouped}|\d*)(?:[{decimal}](\d*))?(?:[eE]([+-]?\d+))?")


_NUMBER_PATTERNS = {".": _number_pattern(".", ","), ",": _number_pattern(",", ".")}


@dataclass(frozen=True, slots=True)
class Cell:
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

    def add(self, texts: Sequence[str], lines: Iterable[int]) -> None:
        """Collect the evidence in some cells of a column, given with their line numbers."""
        joined = "".join(texts)
        open_marks = {mark for mark in ".," if mark in joined and mark not in self._certain}
        if not open_marks:
            return
        for text, line in zip(texts, lines, strict=True):
            if not any(mark in text for mark in open_marks) and not ("." in text and "," in text):
                continue
            number = text.replace(_MINUS, "-")
            marks = [mark for mark, pattern in _NUMBER_PATTERNS.items() if pattern.fullmatch(number)]
            if len(marks) == 1:
                self._certain.setdefault(marks[0], Cell(text, line))
                open_marks.discard(marks[0])
            elif marks:
                self._ambiguous.setdefault("," if "," in text else ".", Cell(text, line))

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


def parse_column(texts: Sequence[str], decimal: str = ".") -> Array:
    """Parse cells as integers, floats or Booleans, or else return them as an object array of strings.

    A missing value is NaN among floats, and is masked among integers and Booleans.
    """
    import numpy as np

    plain = _parse_plain_numbers(texts) if decimal == "." else None
    if plain is not None:
        return plain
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


def _parse_plain_numbers(texts: Sequence[str]) -> NDArray[Any] | None:
    """Parse a column of plain ASCII numbers with numpy; this fast path covers most files."""
    import numpy as np

    marks = set("".join(texts)) - set("+-0123456789")
    if marks - set(".eE"):
        return None
    try:
        return np.array(texts).astype(np.float64 if marks else np.int64)
    except (ValueError, OverflowError):
        return None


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


def no_text_columns(_: str) -> bool:
    """Keep no column as text."""
    return False
