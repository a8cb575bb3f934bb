"""Encodes results and errors as a container's termination message.

The runtime writes it and the operator reads it. Kubernetes keeps 4096 bytes: an error, or a few hundred compressed
records.
"""

from __future__ import annotations

import base64
import gzip
import json
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

MAX_BYTES = 4096
_MAX_UNPACKED = 2**20
_REASON_BYTES = 2048


def pack(records: Sequence[Mapping[str, object]]) -> str:
    """Encode records as JSON lines, gzip and base64. Trailing records are dropped to stay within `MAX_BYTES`."""
    kept = len(records)
    while True:
        lines = "\n".join(json.dumps(record, separators=(",", ":")) for record in records[:kept])
        text = base64.b64encode(gzip.compress(lines.encode(), mtime=0)).decode()
        if len(text) <= MAX_BYTES:
            return text
        kept -= 1


def unpack(text: str) -> list[dict[str, Any]]:
    """Decode the result of `pack`.

    Raises:
        ValueError: The text is something else, e.g. an error message.
    """
    try:
        inflate = zlib.decompressobj(wbits=31)
        lines = inflate.decompress(base64.b64decode(text.strip(), validate=True), _MAX_UNPACKED).decode()
        if not inflate.eof:
            raise ValueError(f"truncated, or larger than {_MAX_UNPACKED} bytes")
        records = [json.loads(line) for line in lines.splitlines()]
    except (zlib.error, ValueError) as error:
        raise ValueError(f"no packed records: {error}") from error
    if not all(isinstance(record, dict) for record in records):
        raise ValueError("no packed records: expected JSON objects")
    return records


def format_reason(error: Exception) -> str:
    """Format an error as one line of limited length."""
    line = " ".join(str(error).split()) or type(error).__name__
    return line.encode()[:_REASON_BYTES].decode(errors="ignore")


def write_message(message: str, path: Path | None) -> None:
    """Write a termination message. Errors are ignored, because the exit code and the logs also report the result."""
    if path is not None:
        with suppress(OSError):
            path.write_text(message)
