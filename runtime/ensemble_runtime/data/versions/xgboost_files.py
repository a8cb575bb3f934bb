"""Finds the releases of XGBoost that read a JSON or UBJSON model correctly, without loading it. Pure.

An older release reads most files of a newer one. It fails on some, and for others it silently predicts other values.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from ensemble_runtime.config.pins import format_release

Release = tuple[int, ...]

NEWEST_KNOWN_RELEASE = (3, 5)
"""`_list_new_parts` covers the changes up to this release."""
FIRST_WITH_BYTE_OFFSETS = (3, 4)
"""Earlier releases cut the names of categories beyond ASCII; see `tables.xgboost_categories`."""

_JSON_VERSION = re.compile(rb'"version"\s*:\s*\[\s*(\d{1,3}),\s*(\d{1,3}),\s*(\d{1,3})\s*\]')
UBJSON_VERSION = re.compile(rb"\x07version\[#L\0{7}\x03i(.)i(.)i(.)\}", re.DOTALL)
"""The last entry of a booster: an array of three small integers."""
_STRING_VALUE = rb'(?:"\s*:\s*"|SL.{8})'
_ARRAY_VALUE = rb'(?:"\s*:\s*)?\['
_JSON_NEGATIVE_BYTE = re.compile(rb'"offsets"\s*:\s*\[[\d,\s]*\],\s*"values"\s*:\s*\[[\d,\s]*-')
_UBJSON_BYTES = re.compile(rb"(?<!typei\x09L\0{7})\x06values\[\$i#L(.{8})", re.DOTALL)
"""The start and the length of a column's names. The type 9 marks categories that are 8-bit integers instead."""


def read_writer_release(content: bytes) -> Release:
    """Return the release that has written a model, or an empty tuple if the model does not record it."""
    if match := UBJSON_VERSION.search(content):
        return tuple(map(ord, match.groups()))
    if match := _JSON_VERSION.search(content):
        return tuple(map(int, match.groups()))
    return ()


def explain_misreading(content: bytes, reader: Release) -> str | None:
    """Return why a release does not read a model correctly, or None if no reason is known."""
    for first_release, part in _list_new_parts(content):
        if reader < first_release:
            newer = format_release(first_release)
            return f"saved by XGBoost {newer} or newer, whose {part} XGBoost {format_release(reader)} misreads"
    return None


def _list_new_parts(content: bytes) -> Iterator[tuple[Release, str]]:
    """Yield the parts of a model that have changed, each with the release that changed it, the newest first."""

    def contains(pattern: bytes) -> bool:
        return re.search(pattern, content, re.DOTALL) is not None

    writer = read_writer_release(content)
    if writer >= (3, 5) and contains(b"utf8_bytes" + _ARRAY_VALUE):
        yield (3, 5), "categories"
    if writer >= FIRST_WITH_BYTE_OFFSETS and _has_non_ascii_categories(content):
        yield FIRST_WITH_BYTE_OFFSETS, "categories"
    if writer >= (3, 4) and contains(b"quantile_alpha" + _STRING_VALUE + rb"[\[(][-\d.eE ]+,"):
        yield (3, 4), "sorted quantiles"
    if writer >= (3, 3) and contains(b"weight_drop" + _ARRAY_VALUE):
        yield min(writer[:2], (3, 4)), "DART weights"  # Both releases have moved them.
    if writer >= (3, 3) and b"reg:expectileerror" in content:
        yield (3, 3), "objective"
    if contains(b"base_score" + _STRING_VALUE + rb"\["):
        yield (3, 1), "intercept"


def _has_non_ascii_categories(content: bytes) -> bool:
    for match in _UBJSON_BYTES.finditer(content):
        end = match.end() + int.from_bytes(match[1])
        if not content[match.end() : end].isascii():
            return True
    return _JSON_NEGATIVE_BYTE.search(content) is not None
