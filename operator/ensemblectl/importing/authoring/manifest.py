"""Writes a new manifest as YAML that people can review, and that kubectl reads as PyYAML does. Pure.

`init`, its importers and `save` each build a spec of plain values. Short values share a line, and long ones wrap.

This is the only writer of whole manifests, also for the settings and the comments that `save` carries over.
`util.manifests.editor` instead changes single fields in a text whose layout is the user's.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.ensemble import API_VERSION
from ensemblectl.util.manifests.layout import WIDTH, format_string, lay_out_columns

_INDENT = "  "
_PLAIN_URI = re.compile(r"[a-z][a-z0-9+.-]*://\S*[^\s:]")
_PLAIN_DIGEST = re.compile(r"(?=..+[abcdf])[0-9a-f]{64}")
"""YAML could read another digest as a number, such as 12...34, 12...e34 or 0b10...01."""
PER_COLUMN_FIELDS = ("columnTypes", "examples")
"""`lay_out_columns` gives these fields several lines, so the mappings around them need the block style."""


@dataclass(frozen=True)
class Commented:
    """A value that begins its own line, which ends with the comment unless that is empty."""

    value: object
    comment: str = ""
    above: Sequence[str] = ()
    """The lines of a comment before it."""


def format_manifest(name: str, spec: Mapping[str, object]) -> str:
    """Return an InferenceEnsemble. Any field of `spec`, and any mapping in a list, may be `Commented`."""
    return format_document(build_document(name, spec))


def build_document(name: str, spec: Mapping[str, object]) -> dict[str, Any]:
    """Return an InferenceEnsemble as plain values."""
    return {"apiVersion": API_VERSION, "kind": "InferenceEnsemble", "metadata": {"name": name}, "spec": spec}


def format_document(document: Any) -> str:
    """Return a resource as YAML. If the whole is `Commented`, those lines are the last."""
    if isinstance(document, Commented):
        return format_document(document.value) + "".join(f"{line}\n" for line in _format_comments(document.above))
    lines = []
    for key, value in document.items():
        lines += _format_field(key, value, is_block=True)
    return lay_out_columns("\n".join(lines) + "\n")


def _format_mapping(mapping: Mapping[str, object]) -> list[str]:
    lines = []
    for key, value in mapping.items():
        lines += _format_field(key, value)
    return lines


def _format_field(key: str, value: object, *, is_block: bool = False) -> list[str]:
    if isinstance(value, Commented):
        return _add_comment(_format_field(key, value.value, is_block=is_block), value)

    heading = f"{format_string(key)}:"
    if isinstance(value, Mapping) and value and (is_block or not _fits_line(value)):
        return [heading, *_indent(_format_mapping(value))]
    if isinstance(value, tuple | list) and _is_block_list(value):
        lines = [heading]
        for item in value:
            lines += _indent(_format_item(item))
        return lines
    if isinstance(value, str) and _is_plain_in_block(value):
        return [f"{heading} {value}"]
    return f"{heading} {_format_value(value)}".split("\n")


def _format_item(item: object) -> list[str]:
    if isinstance(item, Commented):
        return _add_comment(_format_item(item.value), item)
    if isinstance(item, Mapping) and not _fits_line(item):
        comments, (first, *rest) = _split_comments(_format_mapping(item))
        return [*comments, f"- {first}", *_indent(rest)]
    return f"- {_format_value(item)}".split("\n")


def _is_block_list(items: Sequence[object]) -> bool:
    """Return whether each item gets its own line: mappings always do, and lists if they are too long for one."""
    if not items:
        return False
    if all(isinstance(item, Mapping | Commented) for item in items):
        return True
    are_lists = all(isinstance(item, tuple | list) for item in items)
    return are_lists and not _fits_line(items)


def _is_plain_in_block(text: str) -> bool:
    """Return whether a URI or a digest needs no quotes outside of brackets."""
    if _PLAIN_DIGEST.fullmatch(text):
        return True
    return text.isprintable() and _PLAIN_URI.fullmatch(text) is not None


def _fits_line(value: object) -> bool:
    return not _needs_own_lines(value) and len(_format_value(value)) <= WIDTH


def _needs_own_lines(value: object) -> bool:
    if isinstance(value, Mapping):
        has_column_field = any(key in value for key in PER_COLUMN_FIELDS)
        return has_column_field or any(map(_needs_own_lines, value.values()))
    if isinstance(value, tuple | list):
        return any(map(_needs_own_lines, value))
    return isinstance(value, Commented)


def _format_value(value: object) -> str:
    """Format a string, a number, or a sequence or mapping of them in YAML's flow style."""
    if isinstance(value, Mapping):
        fields = [f"{format_string(key)}: {_format_value(item)}" for key, item in value.items()]
        return "{" + ", ".join(fields) + "}"
    if isinstance(value, tuple | list):
        return _format_list(value)
    if isinstance(value, str):
        return format_string(value)
    # YAML 1.1 reads 1e-05 as a string.
    return re.sub(r"^(-?\d+)e", r"\1.0e", json.dumps(value))


def _format_list(names: Sequence[object]) -> str:
    """Format a flow sequence, wrapped if it is long: ImageNet has a thousand classes."""
    joined = ", ".join(map(_format_value, names))
    if len(joined) <= WIDTH:
        return f"[{joined}]"
    lines = [""]
    for name in map(_format_value, names):
        if lines[-1] and len(lines[-1]) + len(name) > WIDTH:
            lines.append("")
        lines[-1] += f"{name}, "
    return "\n  ".join(["[", *map(str.rstrip, lines)]) + "]"


def _indent(lines: Sequence[str]) -> list[str]:
    return [_INDENT + line for line in lines]


def _add_comment(lines: list[str], commented: Commented) -> list[str]:
    comments, (first, *rest) = _split_comments(lines)
    if commented.comment:
        first += f"  # {commented.comment}"
    return [*_format_comments(commented.above), *comments, first, *rest]


def _split_comments(lines: list[str]) -> tuple[list[str], list[str]]:
    """Return the leading lines of comments, and the others."""
    start = next(index for index, line in enumerate(lines) if not line.startswith("#"))
    return lines[:start], lines[start:]


def _format_comments(texts: Sequence[str]) -> list[str]:
    return [f"# {text}".rstrip() for text in texts]
