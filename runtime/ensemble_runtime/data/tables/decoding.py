"""Turns the bytes of a data file or a request into text."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from typing import IO

from ensemble_runtime.data.tables.parsing import compose_accents
from ensemble_runtime.errors import DataError

_MAX_LINE_CHARACTERS = 2**30
"""A small compressed file can hold a line of any length."""


def decode_text(raw: bytes, source: str, encoding: str | None = None) -> str:
    """Decode a whole file as `decode_lines` does, and compose its accents."""
    return compose_accents("".join(decode_lines(io.BytesIO(raw), source, encoding)))


def decode_lines(file: IO[bytes], source: str, encoding: str | None = None) -> Iterator[str]:
    """Yield the lines of a file in UTF-8, UTF-16 or UTF-32, with their line ends.

    A code page is never guessed: the few accents of a table do not tell cp1252 from cp1250.

    Args:
        file: The open file, which need not be seekable.
        source: The file's name in messages.
        encoding: The user's `--encoding`, which replaces the default of UTF-8.

    Raises:
        DataError: The encoding is unknown, or the content is not valid in it.
    """
    buffered = io.BufferedReader(file)  # type: ignore[type-var]  # needs only `readinto`
    detected = json.detect_encoding(buffered.peek(4))
    codec = encoding if encoding and detected == "utf-8" else detected
    try:
        text = io.TextIOWrapper(buffered, codec, newline="")
    except LookupError as error:
        raise DataError(f"--encoding: got '{encoding}', expected an encoding such as cp1252") from error
    number = 1
    try:
        while line := text.readline(_MAX_LINE_CHARACTERS):
            if len(line) == _MAX_LINE_CHARACTERS:
                raise DataError(f"{source}: line {number} is longer than 1 GiB; write one row per line")
            yield line
            number += 1
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):
            number += error.object[: error.start].count(b"\n")  # the decoder reads ahead
        message = f"{source}: line {number} is not valid {codec.upper()}; save the file as UTF-8"
        raise DataError(message, "its encoding, e.g. --encoding cp1252") from error
