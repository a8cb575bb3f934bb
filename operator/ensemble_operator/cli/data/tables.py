"""Delimited text with a header, as spreadsheets and programs save it, to a column a name."""

from __future__ import annotations

import codecs
import csv
import io
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.client.server import TensorMetadata
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.output import note
from ensemble_runtime.config import Datatype, TensorSpec

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]


# Decodes text files of any common encoding.


_BOMS = (  # that of UTF-32 begins like that of UTF-16
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_SNIFF_BYTES = 4096
_CODE_FENCE = re.compile(r"\s*```\w*\s*\n(.*)\n\s*```\s*", re.DOTALL)


def decode_text(raw: bytes, source: str, encoding: str | None = None) -> str:
    """The text of a file: by its byte-order mark, else UTF-16 where every other byte is 0, else UTF-8.

    Args:
        raw: The file.
        source: Its name in messages.
        encoding: What it is in, where the user says so.

    Raises:
        DataError: It is in a code page that only the user can name, or not in the one that was named.
    """
    for mark, name in _BOMS:
        if raw.startswith(mark):
            raw, encoding = raw[len(mark) :], name
            break
    try:
        text = raw.decode(encoding or _guess_encoding(raw))
    except LookupError as error:
        raise DataError(f"--encoding: there is none called '{encoding}'; expected e.g. cp1252") from error
    except UnicodeDecodeError as error:
        line = raw[: error.start].count(b"\n") + 1
        if encoding is not None:
            raise DataError(f"{source}: line {line} is not in {encoding}") from error
        raise DataError(
            f"{source}: line {line} is not in UTF-8; name its code page, e.g. --encoding cp1252 for Windows in the West"
        ) from error
    fenced = _CODE_FENCE.fullmatch(text)  # copied from a chat or a page
    return unicodedata.normalize(
        "NFC", fenced[1] if fenced else text
    )  # macOS writes accents as characters of their own


def _guess_encoding(raw: bytes) -> str:
    head = raw[:_SNIFF_BYTES]
    if head[1::2].count(0) > len(head) // 4 and not head[::2].count(0):
        return "utf-16-le"
    if head[::2].count(0) > len(head) // 4 and not head[1::2].count(0):
        return "utf-16-be"
    return "utf-8"


# Numbers as people and spreadsheets write them: which mark is the decimal one, and what a column of cells holds.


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


# Text in data: columns that stay as they were written, since `007` is no number for an input of text.


TextColumns = Callable[[str], bool]
"""Whether the column or input of a name stays as it was written."""

_MAX_LISTED = 8


def no_text_columns(_: str) -> bool:
    """Where no input is text."""
    return False


def text_columns_for(inputs: Sequence[TensorMetadata | TensorSpec], but: str | None = None) -> TextColumns:
    """What inputs of text are made of: where there are others, only columns that are called so.

    Args:
        inputs: Of the ensemble.
        but: The column with what is right for each row.
    """
    texts = [tensor.name for tensor in inputs if tensor.datatype is Datatype.BYTES]
    if not texts:
        return no_text_columns
    named = re.compile(rf"({'|'.join(map(re.escape, texts))})([_.\[ ]?\d+\]?)?", re.IGNORECASE)
    alone = len(texts) == len(inputs)

    def kept(name: str) -> bool:
        return (but is None or name.lower() != but.lower()) and (alone or named.fullmatch(name) is not None)

    return kept


def to_text_array(values: Sequence[Any]) -> Array:
    """Values of JSON or of a table as text, of any length; what is missing is empty.

    Raises:
        ValueError: They are lists of different lengths.
    """
    import numpy as np

    def shape(inner: Any) -> tuple[int, ...]:
        return (len(inner), *(shape(inner[0]) if inner else ())) if isinstance(inner, list) else ()

    texts = np.empty(shape(list(values)), object)  # numpy's own texts would all take the room of the longest
    texts[...] = list(values)
    flat = [_to_text(value) for value in texts.ravel()]
    texts.ravel()[:] = flat
    return texts


def _to_text(value: Any) -> str:
    if isinstance(value, list | dict):
        raise ValueError("lists of different lengths, or objects among texts")
    return "" if value is None else value.decode() if isinstance(value, bytes) else str(value)


def select_text_columns(tensor: TensorMetadata, columns: Mapping[str, Array], chosen: Sequence[str]) -> list[str]:
    """The columns that a lone input of text is made of: those that hold more than numbers.

    Raises:
        DataError: They are not as many as it takes.
    """
    size = math.prod(tensor.shape)
    names = list(chosen) or [name for name, column in columns.items() if not _is_numeric(column)]
    if not names and len(columns) == size:
        names = list(columns)
    if size > 0 and len(names) != size:
        shown = ", ".join(names[:_MAX_LISTED]) + (
            f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
        )
        raise DataError(
            f"data: {len(names)} columns of text ({shown or 'none'}), '{tensor.name}' takes {size}"
            + ("; say which: --columns A" if len(names) > size else "")
        )
    return names


def _is_numeric(column: Array) -> bool:
    return column.dtype.kind in "biuf" or all(parse_number(str(value).strip(), ".") is not None for value in column)


_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"
"""Divides the lines of a file with one column: no text has it."""
_SNIFF_LINES = 100
_TOTAL = re.compile(r"(grand )?(sub)?totals?:?|sum:?", re.IGNORECASE)
_Row = list[Cell]


def read_table(
    text: str, source: str, decimal: str | None = None, kept: TextColumns = no_text_columns
) -> dict[str, NDArray[Any]]:
    """The columns of a table by name.

    Args:
        text: The file's.
        source: Its name in messages.
        decimal: The decimal mark, where the user says so.
        kept: Which columns stay as they are written.

    Raises:
        DataError: No table with a header, or one that can be read in two ways; the message says what decides.
    """
    stated = re.match(r'"?sep=(.)"?\r?\n', text)  # for Excel, which takes it away again
    delimiter = stated[1] if stated else _detect_delimiter(text, source)
    rows = _split_rows(text, delimiter, source)
    if stated:
        rows = rows[1:]
    names, rows = _split_header(rows, source)
    texts = [name is not None and kept(name) for name in names]
    figures = (cell for row in rows for cell, text in zip(row, texts, strict=True) if not text)
    mark = decimal or detect_decimal_mark(figures, source, points_may_group=delimiter != ",")
    if not rows:
        raise DataError(f"{source}: a header and no rows")
    if any(_TOTAL.fullmatch(cell.text) for cell in rows[-1]):
        raise DataError(f"{source}: line {rows[-1][0].line} holds totals; remove it")
    return {
        name: to_text_array([row[i].text for row in rows]) if texts[i] else parse_column([row[i] for row in rows], mark)
        for i, name in enumerate(names)
        if name is not None
    }


def _detect_delimiter(text: str, source: str) -> str:
    """What cuts the lines into the same number of cells, the names of the columns before all."""
    head = "\n".join([line for line in text.splitlines() if line.strip()][:_SNIFF_LINES])
    fitting: dict[str, int] = {}
    for delimiter in _DELIMITERS:
        rows = list(csv.reader(io.StringIO(head), delimiter=delimiter))
        if any(len(row) > 1 for row in rows) and _splits_header(rows):
            fitting[delimiter] = max(Counter(len(row) for row in rows if len(row) > 1).values())
    winners = [delimiter for delimiter, lines in fitting.items() if lines == max(fitting.values())]
    if len(winners) > 1:
        raise DataError(
            f"{source}: {' and '.join(map(repr, winners))} both divide its lines into columns; "
            f"put `sep={winners[0]}` into a line above them to say which it is"
        )
    return winners[0] if winners else _NO_DELIMITER


def _splits_header(rows: list[list[str]]) -> bool:
    """Whether names are cut as well: below a header of one column, 1,5 is one number and not two."""
    first = next(i for i, row in enumerate(rows) if len(row) > 1)
    return first == 0 or any(not _is_number(cell) for cell in rows[first])


def _is_number(cell: str) -> bool:
    """With either decimal mark."""
    return any(parse_number(cell.strip(), mark) is not None for mark in ".,")


def _split_rows(text: str, delimiter: str, source: str) -> list[_Row]:
    """The rows that hold anything, their cells without blanks around them."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True)
    rows = []
    try:
        for cells in reader:
            row = [Cell(text.strip(), reader.line_num) for text in cells]
            if any(cell.text for cell in row):
                rows.append(row)
    except csv.Error as error:
        raise DataError(f"{source}: line {reader.line_num}: {error}") from error
    return rows


def _split_header(rows: list[_Row], source: str) -> tuple[list[str | None], list[_Row]]:
    """Names of the columns (None of one to leave out), and the rows below them, all of one width."""
    widths = Counter(_width(row) for row in rows[:_SNIFF_LINES])
    if not rows:
        raise DataError(f"{source}: empty; expected a line with names of columns, and rows below it")
    width = max(widths, key=lambda found: (widths[found], found))
    while len(rows) > 1 and _width(rows[0]) == 1 < width:
        note(f"{source}: line {rows[0][0].line} is taken for a title: {rows[0][0].text[:60]}")
        rows = rows[1:]
    header, *below = rows
    width = max(_width(header), width)
    texts = [cell.text for cell in header[:width]] + [""] * (width - len(header))
    if all(parse_number(text, ".") is not None for text in texts) and not _is_index_sequence(texts):
        raise DataError(
            f"{source}: line {header[0].line} is all numbers; put a line with names of the columns above it"
        )
    cut = []
    for row in below:
        if _width(row) > width or len(row) < width:
            raise DataError(f"{source}: line {row[0].line} has {len(row)} cells, the header has {width}")
        cut.append(row[:width])
    if repeated := [text for text, count in Counter(texts).items() if text and count > 1]:
        raise DataError(f"{source}: two columns are called '{repeated[0]}'; rename one")
    names: list[str | None] = [text or f"column {i + 1}" for i, text in enumerate(texts)]
    if not texts[0] and [row[0].text for row in cut] == [str(i) for i in range(len(cut))]:
        names[0] = None  # the index that pandas writes
    return names, cut


def _width(row: _Row) -> int:
    """Cells up to the last that holds anything."""
    return max((i + 1 for i, cell in enumerate(row) if cell.text), default=0)


def _is_index_sequence(texts: list[str]) -> bool:
    """Whether columns are called 0, 1, 2 ... or 1, 2, 3 ..."""
    return any(texts == [str(i + start) for i in range(len(texts))] for start in (0, 1))
