"""Decodes text files of any common encoding."""

from __future__ import annotations

import codecs
import re
import unicodedata

from ensemble_operator.cli.command_errors import DataError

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
