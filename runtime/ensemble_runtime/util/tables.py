"""Parses CSV and TSV files, detecting the encoding, delimiter, header, decimal mark and column types.

The CLI and the web UI share this parser.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import IO, TYPE_CHECKING, Any

from ensemble_runtime.errors import EnsembleError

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

MISSING_VALUES = frozenset({"", "na", "n/a", "#n/a", "nan", "-nan", "null", "none", "<na>"})
"""Lower-case cell texts that denote a missing value."""
_GROUP_SEPARATORS = "\u00a0\u2007\u2009\u202f'\u2019 "
_MINUS = "\u2212"
_INFINITE = re.compile(r"[+-]?inf(inity)?", re.IGNORECASE)
_BOOLEANS = {"true": True, "false": False}
TextColumns = Callable[[str], bool]
"""Predicate on a column or input name: whether to keep its values as text, so that `007` stays `007`."""
_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"
"""Delimiter for single-column files; it does not occur in text."""
_SNIFF_LINES = 100
_DECIMAL_OPTION = "the decimal mark as --decimal , or --decimal ."
_TOTAL = re.compile(r"(grand )?(sub)?totals?:?|sum:?", re.IGNORECASE)


Warn = Callable[[str], None]
"""Receives each assumption that a reader makes, as one line for the user."""


class DataError(EnsembleError):
    """The input data cannot be read, or does not match the ensemble's inputs."""

    exit_code = 65

    def __init__(self, message: str, option: str = "") -> None:
        """Store the message; `option` is a command-line option that also resolves the error."""
        super().__init__(f"{message}, or pass {option}" if option else message)
        self.message = message


def ignore_warning(_: str) -> None:
    """Discard a warning."""


def decode_text(raw: bytes, source: str, encoding: str | None = None) -> str:
    """Decode a file by its BOM, else as UTF-16 if every other byte is zero, else as UTF-8.

    Args:
        raw: The file's content.
        source: The file's name in messages.
        encoding: The encoding given by the user, if any.

    Raises:
        DataError: The encoding is unknown, or the content is not valid in it.
    """
    for mark, name in _BOMS:
        if raw.startswith(mark):
            raw, encoding = raw[len(mark) :], name
            break
    try:
        text = raw.decode(encoding or _guess_encoding(raw))
    except LookupError as error:
        raise DataError(f"--encoding: got '{encoding}', expected an encoding such as cp1252") from error
    except UnicodeDecodeError as error:
        line = raw[: error.start].count(b"\n") + 1
        if encoding is not None:
            raise DataError(f"{source}: line {line} is not valid {encoding}") from error
        raise DataError(
            f"{source}: line {line} is not valid UTF-8; save the file as UTF-8", "its encoding, e.g. --encoding cp1252"
        ) from error
    fenced = _CODE_FENCE.fullmatch(text)  # pasted from a Markdown code block
    return unicodedata.normalize("NFC", fenced[1] if fenced else text)  # macOS stores accents as combining characters


def decode_lines(file: IO[bytes], source: str, encoding: str | None = None) -> Iterator[str]:
    """Decode a seekable file line by line, as `decode_text` does."""
    head = file.read(_SNIFF_BYTES)
    mark, name = next((bom for bom in _BOMS if head.startswith(bom[0])), (b"", encoding or _guess_encoding(head)))
    file.seek(len(mark))
    try:
        for line in io.TextIOWrapper(file, name, newline=""):
            yield unicodedata.normalize("NFC", line)
    except LookupError as error:
        raise DataError(f"--encoding: got '{encoding}', expected an encoding such as cp1252") from error
    except UnicodeDecodeError as error:
        raise DataError(
            f"{source}: not valid {name}; save the file as UTF-8", "its encoding, e.g. --encoding cp1252"
        ) from error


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


def detect_decimal_mark(cells: Iterable[Cell], source: str, *, points_may_group: bool) -> str:
    """Detect whether a file uses a point or a comma as its decimal mark.

    Args:
        cells: The file's cells.
        source: The file's name in messages.
        points_may_group: The delimiter suggests a decimal-comma locale, in which 1.234 may mean 1234.

    Raises:
        DataError: The cells are contradictory or ambiguous.
    """
    certain: dict[str, Cell] = {}
    ambiguous: dict[str, Cell] = {}
    for cell in cells:
        point, comma = "." in cell.text, "," in cell.text
        # Skip cells that contain only a mark that is already established.
        if (point and comma) or (point and "." not in certain) or (comma and "," not in certain):
            text = cell.text.replace(_MINUS, "-")
            marks = [mark for mark, pattern in _NUMBER_PATTERNS.items() if pattern.fullmatch(text)]
            if len(marks) == 1:
                certain.setdefault(marks[0], cell)
            elif marks:
                ambiguous.setdefault("," if comma else ".", cell)
    if len(certain) == 2:
        one, other = sorted(certain.values(), key=lambda cell: cell.line)
        raise DataError(
            f"{source}: '{one.text}' in line {one.line} and '{other.text}' in line {other.line} have different decimal "
            "marks; use one mark throughout",
            _DECIMAL_OPTION,
        )
    if certain:
        return next(iter(certain))
    if "," in ambiguous or (ambiguous and points_may_group):
        cell = next(iter(ambiguous.values()))
        raise DataError(
            f"{source}: '{cell.text}' in line {cell.line} may contain a decimal mark or a thousands separator; "
            "save the file with commas between cells and decimal points",
            _DECIMAL_OPTION,
        )
    return "."


def parse_column(cells: Sequence[Cell], decimal: str) -> NDArray[Any]:
    """Parse cells as integers, floats (NaN for missing values), booleans, or else text."""
    import numpy as np

    texts = [cell.text for cell in cells]
    if decimal == "." and (plain := _parse_plain_numbers(texts)) is not None:
        return plain
    booleans = [_BOOLEANS.get(text.lower()) for text in texts]
    if None not in booleans:
        return np.array(booleans, np.bool_)
    numbers = [parse_number(text, decimal) for text in texts]
    if None in numbers:
        return np.array(texts, np.str_)
    all_integers = all(isinstance(value, int) and -(2**63) <= value < 2**63 for value in numbers)
    return np.array(numbers, np.int64 if all_integers else np.float64)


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
    if text.lower() in MISSING_VALUES:
        return float("nan")
    if _INFINITE.fullmatch(text):
        return float(text)
    match = _NUMBER_PATTERNS[decimal].fullmatch(text)
    if match is None:
        return None
    sign, integer, _, fraction, exponent = match.groups()
    digits = sign + (re.sub(r"\D", "", integer) or "0")
    if fraction is None and exponent is None:
        return int(digits)
    return float(f"{digits}.{fraction or '0'}e{exponent or '0'}")


def no_text_columns(_: str) -> bool:
    """Keep no column as text."""
    return False


def to_text_array(values: Sequence[Any]) -> Array:
    """Convert JSON or table values into an object array of strings; missing values become empty strings.

    Raises:
        ValueError: The nested lists are ragged.
    """
    import numpy as np

    def shape(inner: Any) -> tuple[int, ...]:
        return (len(inner), *(shape(inner[0]) if inner else ())) if isinstance(inner, list) else ()

    texts = np.empty(shape(list(values)), object)  # a fixed-width dtype would pad to the longest text
    texts[...] = list(values)
    flat = [_to_text(value) for value in texts.ravel()]
    texts.ravel()[:] = flat
    return texts


def _to_text(value: Any) -> str:
    if isinstance(value, list | dict):
        raise ValueError("the lists differ in length or contain objects")
    return "" if value is None else value.decode() if isinstance(value, bytes) else str(value)


_Row = list[Cell]


def read_table(
    text: str,
    source: str,
    decimal: str | None = None,
    is_text: TextColumns = no_text_columns,
    warn: Warn = ignore_warning,
) -> dict[str, NDArray[Any]]:
    """Parse a table into its columns by name.

    Args:
        text: The file's content.
        source: The file's name in messages.
        decimal: The decimal mark given by the user, if any.
        is_text: Selects the columns to keep as text.
        warn: Receives a message for each line that is skipped.

    Raises:
        DataError: The table is malformed or ambiguous; the message says how to resolve the ambiguity.
    """
    (block,) = read_table_blocks(io.StringIO(text, newline=""), source, decimal, is_text, warn)
    if block.malformed:
        raise DataError(f"{source}: {next(iter(block.malformed.values()))}")
    if not block.rows:
        raise DataError(f"{source}: the table has a header but no rows")
    return block.columns


@dataclass(frozen=True)
class TableBlock:
    """Consecutive rows of a table. Rows are numbered from 0, below the header."""

    columns: dict[str, NDArray[Any]]
    rows: list[int]
    malformed: dict[int, str]
    """The reason for each row that is not in `columns`."""
    decimal: str


def read_table_blocks(
    lines: Iterator[str], source: str, decimal: str | None, is_text: TextColumns, warn: Warn, cells: int | None = None
) -> Iterator[TableBlock]:
    """Parse a table in blocks of about `cells` cells, or in one block; see `read_table`."""
    head = list(islice(lines, 10 * _SNIFF_LINES))
    hint = re.match(r'"?sep=(.)"?\r?\n', "".join(head))  # Excel's delimiter hint
    delimiter = hint[1] if hint else _detect_delimiter("".join(head), source)
    rest = islice(_split_rows(chain(head, lines), delimiter, source), 1 if hint else 0, None)
    names, first = _split_header(list(islice(rest, cells and _SNIFF_LINES)), source, warn)
    texts, width = [name is not None and is_text(name) for name in names], len(names)
    numbered, size = enumerate(chain(first, rest)), cells and max(1, cells // width)
    block, evidence = dict(islice(numbered, size)), list[Cell]()
    while True:
        following = dict(islice(numbered, size))
        malformed = {
            i: f"line {row[0].line} has {len(row)} cells, the header has {width}"
            for i, row in block.items()
            if _width(row) > width or len(row) < width
        }
        rows = [row for i, row in block.items() if i not in malformed]
        numeric = [cell for row in rows for cell, text in zip(row, texts, strict=False) if not text]
        mark = decimal or detect_decimal_mark(chain(evidence, numeric), source, points_may_group=delimiter != ",")
        if following:  # later blocks must have the same mark
            other = "," if mark == "." else "."
            certain = (c for c in numeric if mark in c.text and parse_number(c.text, other) is None)
            evidence = evidence or list(islice((c for c in certain if parse_number(c.text, mark) is not None), 1))
        elif rows and any(_TOTAL.fullmatch(cell.text) for cell in rows[-1]):
            raise DataError(f"{source}: line {rows[-1][0].line} holds totals; remove it")
        columns = {
            name: to_text_array([r[i].text for r in rows]) if texts[i] else parse_column([r[i] for r in rows], mark)
            for i, name in enumerate(names)
            if name is not None
        }
        yield TableBlock(columns, [i for i in block if i not in malformed], malformed, mark)
        if not (block := following):
            return


def _detect_delimiter(text: str, source: str) -> str:
    """Return the delimiter that splits the header, and the most lines into equally many cells."""
    head = "\n".join([line for line in text.splitlines() if line.strip()][:_SNIFF_LINES])
    scores: dict[str, int] = {}
    for delimiter in _DELIMITERS:
        rows = list(csv.reader(io.StringIO(head), delimiter=delimiter))
        if any(len(row) > 1 for row in rows) and _splits_header(rows):
            scores[delimiter] = max(Counter(len(row) for row in rows if len(row) > 1).values())
    winners = [delimiter for delimiter, lines in scores.items() if lines == max(scores.values())]
    if len(winners) > 1:
        raise DataError(
            f"{source}: {' and '.join(map(repr, winners))} are both possible delimiters; "
            f"add a first line such as `sep={winners[0]}` to select one"
        )
    return winners[0] if winners else _NO_DELIMITER


def _splits_header(rows: list[list[str]]) -> bool:
    """Return whether the delimiter also splits the header: below a one-column header, 1,5 is one number."""
    first = next(i for i, row in enumerate(rows) if len(row) > 1)
    return first == 0 or any(not _is_number(cell) for cell in rows[first])


def _is_number(cell: str) -> bool:
    """Return whether a cell is a number with either decimal mark."""
    return any(parse_number(cell.strip(), mark) is not None for mark in ".,")


def _split_rows(lines: Iterable[str], delimiter: str, source: str) -> Iterator[_Row]:
    """Yield the non-empty rows, with whitespace stripped from their cells."""
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    try:
        for cells in reader:
            row = [Cell(text.strip(), reader.line_num) for text in cells]
            if any(cell.text for cell in row):
                yield row
    except csv.Error as error:
        raise DataError(f"{source}: line {reader.line_num}: {error}") from error


def _split_header(rows: list[_Row], source: str, warn: Warn) -> tuple[list[str | None], list[_Row]]:
    """Return the column names (None for a column to drop) and the data rows."""
    widths = Counter(_width(row) for row in rows[:_SNIFF_LINES])
    if not rows:
        raise DataError(f"{source}: the file is empty; expected a header line followed by rows")
    width = max(widths, key=lambda found: (widths[found], found))
    while len(rows) > 1 and _width(rows[0]) == 1 < width:
        warn(f"{source}: skipped line {rows[0][0].line} as a title: {rows[0][0].text[:60]}")
        rows = rows[1:]
    header, *below = rows
    width = max(_width(header), width)
    texts = [cell.text for cell in header[:width]] + [""] * (width - len(header))
    if all(parse_number(text, ".") is not None for text in texts) and not _is_index_sequence(texts):
        raise DataError(f"{source}: line {header[0].line} is all numbers; add a header line with column names")
    if repeated := [text for text, count in Counter(texts).items() if text and count > 1]:
        raise DataError(f"{source}: two columns are named '{repeated[0]}'; rename one")
    names: list[str | None] = [text or f"column {i + 1}" for i, text in enumerate(texts)]
    if not texts[0] and [row[0].text for row in below] == [str(i) for i in range(len(below))]:
        names[0] = None  # the index that pandas writes
    return names, below


def _width(row: _Row) -> int:
    """Count a row's cells up to the last non-empty one."""
    return max((i + 1 for i, cell in enumerate(row) if cell.text), default=0)


def _is_index_sequence(texts: list[str]) -> bool:
    """Return whether the column names are 0, 1, 2 ... or 1, 2, 3 ..."""
    return any(texts == [str(i + start) for i in range(len(texts))] for start in (0, 1))
