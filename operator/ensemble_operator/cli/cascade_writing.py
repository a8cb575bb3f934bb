"""Writes the stages and thresholds of a cascade into a manifest, which else stays as its author wrote it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml
from yaml.constructor import SafeConstructor

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.manifest_file import (
    column_of,
    end_of,
    entry_of,
    is_json,
    read_text,
    replace_text,
    spec_of,
    start_of,
    with_mapping,
)
from ensemble_operator.cli.output import note
from ensemble_runtime.config import Cascade, Certainty
from ensemble_runtime.errors import ManifestError

_LINE_END = re.compile(r"(?P<closed>[}\]]*)(?:[ \t]*# from [\d,]+ held-out rows)?[ \t]*(?=\r?\n|\Z)")

_REMARK = re.compile(r"(?:[ \t]*#|,) from [\d,]+ held-out rows")
_FOUND = ("stages", "thresholds", "thresholds_of")


def write_cascade(file: Path, found: Mapping[str, Any], asked: Cascade) -> None:
    """Put the cascade that was found into the manifest.

    Args:
        file: The manifest.
        found: The evaluation.
        asked: What was to be found.

    Raises:
        DataError: There is none, or the manifest is written in a way that cannot be edited; it stays as it is.
    """
    wanted = found.get("wanted")
    if wanted is None:
        raise DataError("a cascade takes two members or more; the manifest stays as it is")
    if "rowsNeeded" in wanted:
        raise DataError(
            f"{found['rows']:,} rows are too few to promise an agreement of {wanted['agreement']:g}; "
            f"send at least {wanted['rowsNeeded']:,}, or ask for less"
        )
    old, encoding = read_text(file)
    cascade = _found(asked, wanted)
    text = staged_text(old, cascade, found["rows"])
    try:
        ensemble = load_manifest(text, folder=str(file.resolve().parent), source=str(file)).ensemble
        written = ensemble.spec.combination.cascade
    except ManifestError:  # an alias of what was replaced
        written = None
    if written is None or any(getattr(written, name) != getattr(cascade, name) for name in _FOUND):
        raise DataError(f"{file}: written in a way that cannot be edited; set the cascade yourself: {_flow(cascade)}")
    replace_text(file, text.encode(encoding))
    note(f"wrote the cascade to {file}")


def _found(asked: Cascade, wanted: Mapping[str, Any]) -> Cascade:
    """The cascade that was asked for, with what was found."""
    changes: dict[str, Any] = {
        "stages": tuple(map(tuple, wanted["stages"])),
        "thresholds_of": Certainty(wanted["thresholdsOf"]),
    }
    if asked.agreement is not None:
        changes |= {"same_answer": None, "thresholds": tuple(wanted["thresholds"])}
        changes["reached"] = tuple(round(share, 4) for share in wanted["reached"])
    if asked.under_load is not None:
        changes["under_load"] = asked.under_load.model_copy(update={"thresholds": tuple(wanted["underLoad"])})
    return asked.model_copy(update=changes)


def staged_text(text: str, cascade: Cascade, rows: int) -> str:
    """The manifest's text with this cascade, and a remark from how many rows it comes.

    Raises:
        DataError: No ensemble is written there as a mapping.
    """
    text, remark = with_mapping(text, "combination"), f"  # from {rows:,} held-out rows"
    spec = spec_of(text)
    combination = entry_of(spec, "combination")
    if combination is None:
        return _put(text, spec, "combination", {"cascade": _document(cascade)}, remark)
    for key, present in combination.value:
        if key.value == "cascade" and isinstance(present, yaml.MappingNode) and not present.flow_style:
            return _revised(text, key, present, cascade, remark)
    return _put(text, combination, "cascade", _document(cascade), remark)


def _revised(text: str, key: yaml.Node, old: yaml.MappingNode, cascade: Cascade, remark: str) -> str:
    """The cascade with what is new; other fields, and what their author says of them, stay."""
    document = _document(cascade)
    fields = cascade.model_dump(mode="json", by_alias=True) | document
    newline = "\r\n" if "\r\n" in text else "\n"
    indent = newline + " " * column_of(old)
    added = "".join(
        f"{indent}{name}: {_flow(value)}" for name, value in document.items() if entry_of(old, name) is None
    )
    behind = _line_end(text, _last(old))
    text = text[:behind] + added + text[behind:]
    for name, value in reversed(old.value):
        wanted, end = fields[name.value], _last(value)
        if wanted is None:
            text = text[: start_of(name) - column_of(name)] + text[_line_end(text, end) + len(newline) :]
        elif SafeConstructor().construct_document(value) != wanted:
            written = _flow(wanted)
            if isinstance(value, yaml.CollectionNode) and not value.flow_style:  # it begins on a line of its own
                text = f"{text[: end_of(name)]}: {written}{text[end:]}"
            else:
                text = text[: start_of(value)] + written + text[end:]
    begin, end = end_of(key), _line_end(text, end_of(key))
    return text[:begin] + _remarked(text[begin:end], remark) + text[end:]


def _remarked(line: str, remark: str) -> str:
    """The end of a line with a remark, behind one of its author's."""
    own = _REMARK.sub("", line).rstrip()
    return own + (remark.replace("  # ", ", ") if "#" in own else remark)


def _line_end(text: str, place: int) -> int:
    """Where the line of a character ends."""
    found = re.compile(r"\r?\n|\Z").search(text, place)
    assert found is not None
    return found.start()


def _put(text: str, parent: yaml.Node, key: str, value: Mapping[str, Any], remark: str) -> str:
    """A field of a mapping, in the mapping's own style."""
    names = [name for name, _ in parent.value]
    present = next((name for name in names if name.value == key), None)
    if getattr(parent, "flow_style", False):
        plain = not is_json(text, spec_of(text))
        written = _flow(value) if plain else json.dumps(value)
        old = entry_of(parent, key)
        if old is not None:
            begin, end = start_of(old), end_of(old)
        else:
            begin = end = start_of(parent) + 1
            written = f"{key if plain else json.dumps(key)}: {written}{', ' if names else ''}"
        text = text[:begin] + written + text[end:]
        closing = _LINE_END.search(text, begin + len(written)) if plain else None
        return text if closing is None else text[: closing.end("closed")] + remark + text[closing.end() :]
    newline = "\r\n" if "\r\n" in text else "\n"
    indent = newline + " " * column_of(parent)
    written = indent.join(_block(key, value, remark))
    if present is not None:
        return text[: start_of(present)] + written + text[_last(entry_of(parent, key)) :]
    first = start_of(names[0])
    return text[:first] + written + indent + text[first:]


def _block(key: str, value: Mapping[str, Any], remark: str) -> Iterator[str]:
    """A mapping as lines; what is in the cascade stays on one each."""
    if key == "combination":
        yield f"{key}:"
        yield from (f"  {line}" for name, inner in value.items() for line in _block(name, inner, remark))
        return
    yield f"{key}:{remark}"
    yield from (f"  {name}: {_flow(inner)}" for name, inner in value.items())


def _last(node: yaml.Node | None) -> int:
    """The character behind what is written of a node: the mark of a block stands at what follows it."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        last = node.value[-1]
        node = last[1] if isinstance(last, tuple) else last
    assert node is not None
    return end_of(node)


def _document(cascade: Cascade) -> dict[str, Any]:
    return cascade.model_dump(mode="json", by_alias=True, exclude_defaults=True)


def _flow(value: Any) -> str:
    """On one line."""
    if isinstance(value, Cascade):
        value = _document(value)
    return (
        yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=math.inf).removesuffix("\n...\n").strip()
    )
