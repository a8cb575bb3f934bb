"""Writes weights into a manifest, which else stays as its author wrote it."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.manifest_file import (
    column_of,
    end_of,
    entry_of,
    is_json,
    is_quoted,
    read_text,
    replace_text,
    spec_of,
    start_of,
    with_mapping,
)
from ensemble_operator.cli.output import note
from ensemble_operator.cli.reports.evaluation import has_better_weights
from ensemble_runtime.errors import ManifestError

_REMARK = re.compile(r"[ \t]*# from [\d,]+ held-out rows")


@dataclass(frozen=True)
class _Edit:
    """New text for a range of characters."""

    start: int
    end: int
    text: str


def write_weights(file: Path, found: Mapping[str, Any]) -> bool:
    """Put the weights that were found into the manifest, if they are better beyond chance; returns whether they are.

    Raises:
        DataError: The manifest cannot be written, or is written in a way that cannot be edited; it stays as it is.
    """
    if not has_better_weights(found):
        note(f"{file} stays as it is: no weights do better beyond chance")
        return False
    weights = found["weights"]
    divisor = math.gcd(*weights["members"].values())
    counts = {name: count // divisor for name, count in weights["members"].items()}
    old, encoding = read_text(file)
    text = weighted_text(old, counts, weights["rule"], found["rows"])
    _check(text, file, counts)
    replace_text(file, text.encode(encoding))
    note(f"wrote the weights to {file}")
    return True


def weighted_text(text: str, weights: Mapping[str, int], rule: str, rows: int) -> str:
    """The manifest's text with these weights and this rule, and a remark from how many rows they come.

    Raises:
        DataError: No ensemble is written there as a mapping with members.
    """
    text = with_mapping(text, "combination")
    for edit in sorted(_edits(text, weights, rule, rows), key=lambda e: e.start, reverse=True):
        text = text[: edit.start] + edit.text + text[edit.end :]
    return text


def _edits(text: str, weights: Mapping[str, int], rule: str, rows: int) -> Iterator[_Edit]:
    remark = f"  # from {rows:,} held-out rows"
    spec = spec_of(text)
    members = entry_of(spec, "members")
    assert isinstance(members, yaml.SequenceNode)  # the manifest was read before
    for node in members.value:
        name = entry_of(node, "name")
        assert isinstance(name, yaml.ScalarNode)
        if name.value in weights:
            yield _field(text, node, "weight", str(weights[name.value]), name, remark)
            remark = ""
    combination = entry_of(spec, "combination")
    if combination is None:
        yield _first(text, spec, f"combination: {{rule: {rule}}}", f'"combination": {{"rule": "{rule}"}}')
    elif (present := entry_of(combination, "rule")) is not None:
        yield _Edit(start_of(present), end_of(present), f'"{rule}"' if is_quoted(text, present) else rule)
    elif not combination.value:
        inside = start_of(combination) + 1
        yield _Edit(inside, inside, f'"rule": "{rule}"' if is_json(text, spec) else f"rule: {rule}")
    else:
        yield _first(text, combination, f"rule: {rule}", f'"rule": "{rule}"')


def _field(text: str, node: yaml.Node, key: str, value: str, after: yaml.Node, remark: str) -> _Edit:
    """A field's value, or the field behind another one."""
    present = entry_of(node, key)
    if getattr(node, "flow_style", False):
        if present is not None:
            return _Edit(start_of(present), end_of(present), value)
        return _Edit(
            end_of(after), end_of(after), f', "{key}": {value}' if is_json(text, node) else f", {key}: {value}"
        )
    if present is not None:
        old = _REMARK.match(text, end_of(present))
        return _Edit(start_of(present), old.end() if old else end_of(present), value + remark)
    line_end = re.compile(r"(?=\r?\n|\Z)").search(text, end_of(after))
    assert line_end is not None
    newline = "\r\n" if "\r\n" in text else "\n"
    return _Edit(line_end.start(), line_end.start(), f"{newline}{' ' * column_of(node)}{key}: {value}{remark}")


def _first(text: str, node: yaml.Node, field: str, quoted: str) -> _Edit:
    """A field before all others of a mapping."""
    first = node.value[0][0]
    if getattr(node, "flow_style", False):
        return _Edit(start_of(first), start_of(first), f"{quoted if is_json(text, node) else field}, ")
    newline = "\r\n" if "\r\n" in text else "\n"
    return _Edit(start_of(first), start_of(first), f"{field}{newline}{' ' * column_of(node)}")


def _check(text: str, file: Path, weights: Mapping[str, int]) -> None:
    """The text says what it is to say, whatever YAML allows."""
    try:
        manifest = load_manifest(text, folder=str(file.resolve().parent), source=str(file), to_evaluate=True)
        written = {member.name: member.weight for member in manifest.ensemble.spec.members}
    except ManifestError:  # an alias of what was replaced
        written = {}
    if any(written.get(name) != weight for name, weight in weights.items()):
        chosen = ", ".join(f"{name} {weight}" for name, weight in weights.items())
        raise DataError(f"{file}: written in a way that cannot be edited; set the weights yourself: {chosen}")
