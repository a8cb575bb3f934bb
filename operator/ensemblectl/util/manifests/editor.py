"""Edits fields in the text of a manifest and leaves every other character unchanged. Pure.

A ruamel.yaml round trip would normalise indentation, line wrapping and line endings. Its parser therefore only locates
nodes here, and its emitter only formats the new values.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping, Sequence
from io import StringIO
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

from ensemble_runtime.config import Cascade, Member, Precision

_LINE_END = re.compile(r"(?=\r?\n|\Z)")
_PROVENANCE = re.compile(r"(?:[ \t]*#|,) from [\d,]+ held-out (?:rows|cases, for a Dice of [\d.]+)")


def set_weights(text: str, weights: Mapping[str, int], rule: str | None, rows: int) -> str:
    """Return the manifest with new weights, a new rule unless it is None, and a comment with the row count."""
    editor = _Editor(text)
    comment: str | None = f"from {rows:,} held-out rows"
    for member in _entries(editor.spec)["members"][1].value:
        name = _entries(member)["name"][1]
        if name.value in weights:
            editor.set(member, ["weight"], weights[name.value], None if member.flow_style else comment, after=name)
            comment = None
    if rule is not None:
        editor.set(editor.spec, ["combination", "rule"], rule)
    return editor.apply()


def set_cascade(text: str, cascade: Cascade, rows: int) -> str:
    """Return the manifest with a new cascade, and a comment with the evaluated row count."""
    editor, comment = _Editor(text), f"from {rows:,} held-out rows"
    fields = cascade.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    _, combination = _entries(editor.spec).get("combination", (None, None))
    key, old = _entries(combination).get("cascade", (None, None))
    if isinstance(old, MappingNode) and not old.flow_style:  # edit field by field to keep the comments between them
        defaults = cascade.model_dump(mode="json", by_alias=True)
        for name, value in ({name: defaults[name] for name in _entries(old)} | fields).items():
            editor.set(old, [name], value, after=old)
        editor.annotate(_end(key), comment)
    else:
        editor.set(editor.spec, ["combination", "cascade"], fields, comment)
    return editor.apply()


def set_precisions(text: str, members: Sequence[Member]) -> str:
    """Return the manifest with the precision and calibration of these members, and the digest for a calibration."""
    editor, changed = _Editor(text), {member.name: member for member in members}
    for node in _entries(editor.spec)["members"][1].value:
        fields = _entries(node)
        if (member := changed.get(fields["name"][1].value)) is None:
            continue
        editor.set(node, ["precision"], str(member.precision), after=fields["name"][1])
        if member.calibration is not None:
            editor.set(node, ["calibration"], member.calibration, after=node if not node.flow_style else None)
            editor.set(node, ["model", "sha256"], member.model.sha256)
        elif "calibration" in fields:
            editor.remove(node, "calibration")
    # This is a second pass, because the removals of two neighboring fields can overlap.
    editor = _Editor(editor.apply())
    for node in _entries(editor.spec)["members"][1].value:
        member = changed.get(_entries(node)["name"][1].value)
        if member is not None and member.precision is Precision.FP32:
            editor.remove(node, "precision")
    return editor.apply()


def remove_cascade(text: str) -> str:
    """Return the manifest without its cascade."""
    editor = _Editor(text)
    _, combination = _entries(editor.spec)["combination"]
    if len(combination.value) > 1:
        editor.remove(combination, "cascade")
    else:
        editor.remove(editor.spec, "combination")
    return editor.apply()


def remove_member(text: str, name: str) -> str:
    """Return the manifest without one of its several members."""
    editor = _Editor(text)
    sequence = _entries(editor.spec)["members"][1]
    names = [_entries(node)["name"][1].value for node in sequence.value]
    editor.remove_item(sequence, names.index(name))
    return editor.apply()


def set_verification(text: str, uri: str, sha256: str) -> str:
    """Return the manifest with a reference to a samples file."""
    editor = _Editor(text)
    after = None if editor.spec.flow_style else editor.spec
    editor.set(editor.spec, ["verification"], {"uri": uri, "sha256": sha256}, after=after)
    return editor.apply()


def set_background(text: str, uri: str, sha256: str) -> str:
    """Return the manifest with a reference to the background of explanations."""
    editor = _Editor(text)
    after = None if editor.spec.flow_style else editor.spec
    editor.set(editor.spec, ["explanation"], {"background": {"uri": uri, "sha256": sha256}}, after=after)
    return editor.apply()


def set_transform(text: str, transform: Mapping[str, Any], *, after: str, comment: str) -> str:
    """Return the manifest with new options for a transform. If it is missing, it follows that of the type `after`."""
    editor = _Editor(text)
    sequence = _entries(editor.spec)["transforms"][1]
    nodes = {_entries(node)["type"][1].value: node for node in sequence.value}
    if transform["type"] in nodes:
        editor.set(nodes[transform["type"]], ["options"], transform["options"], comment)
    else:
        editor.insert_item(sequence, nodes[after], transform, comment)
    return editor.apply()


def to_flow_yaml(value: Any) -> str:
    """Format a value as YAML on one line."""
    yaml, stream = YAML(), StringIO()
    yaml.version = (1, 1)  # the version that manifests are read as: a member named `no` needs quotes
    yaml.default_flow_style, yaml.width = True, sys.maxsize
    yaml.dump({"value": value}, stream)
    return stream.getvalue().partition("{value: ")[2].rpartition("}")[0]


class _Editor:
    """Collects replacements of character ranges in a valid manifest, and applies them together."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._newline = "\r\n" if "\r\n" in text else "\n"
        self._edits: list[tuple[int, int, str]] = []
        documents = map(_entries, _parser().compose_all(text))
        self.spec = next(d["spec"][1] for d in documents if "kind" in d and d["kind"][1].value == "InferenceEnsemble")
        self._is_json = self.spec.flow_style and self.spec.value[0][0].style == '"'

    def set(
        self, mapping: MappingNode, path: list[str], value: Any, comment: str | None = None, after: Node | None = None
    ) -> None:
        """Set the field at `path` in the style of its mapping, creating missing parents.

        Args:
            mapping: The node that `path` starts from.
            path: Keys, outermost first.
            value: The new value; None removes the field from a block mapping.
            comment: Text for an end-of-line comment.
            after: The node that a new field follows; by default the field comes first.
        """
        name, *rest = path
        if name not in _entries(mapping):
            self._insert(mapping, path, value, comment, after)
            return
        key, old = _entries(mapping)[name]
        if rest and isinstance(old, MappingNode):
            self.set(old, rest, value, comment)
            return
        is_empty = isinstance(old, ScalarNode) and not old.value and not old.style
        end = self._text.index(":", _end(key)) + 1 if is_empty else _end(old)
        if value is None:
            self._edits.append((self._text.rindex(self._newline, 0, _end(key)), self._line_end(end), ""))
            return
        value = _nest(rest, value)
        if is_empty or getattr(old, "flow_style", None) is False:
            start, written = _end(key), f": {self._format(value)}"
        elif isinstance(value, str) and old.style in ("'", '"'):
            start, written = old.start_mark.index, f"{old.style}{value}{old.style}"
        else:
            start, written = old.start_mark.index, self._format(value)
        if _parser().constructor.construct_document(old) != value:
            self._edits.append((start, end, written))
        self.annotate(end, comment)

    def insert_item(self, sequence: SequenceNode, after: Node, value: Any, comment: str) -> None:
        """Insert a value into a sequence, after one of its items."""
        if sequence.flow_style:
            index = _end(after)
            self._edits.append((index, index, f", {self._format(value)}"))
            return
        dash = self._text.rindex("-", 0, after.start_mark.index)
        indent = self._text[self._text.rindex("\n", 0, dash) + 1 : dash]
        index = self._line_end(_end(after))
        self._edits.append((index, index, f"{self._newline}{indent}- {self._format(value)}  # {comment}"))

    def remove_item(self, sequence: SequenceNode, index: int) -> None:
        """Remove an item from a sequence that has others."""
        item = sequence.value[index]
        if not sequence.flow_style:
            dash = self._text.rindex("-", 0, item.start_mark.index)
            self._edits.append((self._text.rindex(self._newline, 0, dash), self._line_end(_end(item)), ""))
        elif index:
            self._edits.append((_end(sequence.value[index - 1]), _end(item), ""))
        else:
            self._edits.append((item.start_mark.index, sequence.value[1].start_mark.index, ""))

    def remove(self, mapping: MappingNode, name: str) -> None:
        """Remove a field from a mapping that has others."""
        index = list(_entries(mapping)).index(name)
        key, value = mapping.value[index]
        if not index:
            self._edits.append((key.start_mark.index, mapping.value[1][0].start_mark.index, ""))
        elif mapping.flow_style:
            self._edits.append((_end(mapping.value[index - 1][1]), _end(value), ""))
        else:
            self.set(mapping, [name], None)

    def annotate(self, index: int, comment: str | None) -> None:
        """Add a comment to the line of a character, after the user's own and in place of a generated one."""
        if comment is None or self._is_json:
            return
        end = self._line_end(index)
        start = max(token.end_mark.index for token in _parser().scan(self._text) if token.start_mark.index < end)
        if start <= end:  # otherwise the line ends inside a scalar
            own = _PROVENANCE.sub("", self._text[start:end]).rstrip()
            self._edits.append((start, end, f"{own}, {comment}" if own else f"  # {comment}"))

    def apply(self) -> str:
        """Return the edited text."""
        text = self._text
        for start, end, written in sorted(self._edits, key=lambda edit: edit[:2])[::-1]:
            text = text[:start] + written + text[end:]
        return text

    def _insert(
        self, mapping: MappingNode, path: Sequence[str], value: Any, comment: str | None, after: Node | None
    ) -> None:
        first = mapping.value[0][0].start_mark if mapping.value else None
        if first is None or mapping.flow_style:
            field = self._format(_nest(path, value))[1:-1]
            if after is not None:
                index, written = _end(after), f", {field}"
            else:
                index, written = (first.index, f"{field}, ") if first else (_end(mapping) - 1, field)
            self._edits.append((index, index, written))
            self.annotate(index, comment)
            return
        lines = [f"{'  ' * depth}{key}:" for depth, key in enumerate(path)]
        lines[-1] += "" if isinstance(value, dict) else f" {to_flow_yaml(value)}"
        lines[-1] += f"  # {comment}" if comment else ""
        if isinstance(value, dict):
            lines += [f"{'  ' * len(path)}{key}: {to_flow_yaml(inner)}" for key, inner in value.items()]
        indent = self._newline + " " * first.column
        index = first.index if after is None else self._line_end(_end(after))
        self._edits.append((index, index, indent.join([*lines, ""] if after is None else ["", *lines])))

    def _format(self, value: Any) -> str:
        return json.dumps(value) if self._is_json else to_flow_yaml(value)

    def _line_end(self, index: int) -> int:
        return next(_LINE_END.finditer(self._text, index)).start()


def _parser() -> YAML:
    return YAML(typ="safe", pure=True)


def _entries(node: Node | None) -> dict[str, tuple[Any, Any]]:
    """Return the key node and value node of each field of a mapping; other nodes have no fields."""
    return {key.value: (key, value) for key, value in node.value} if isinstance(node, MappingNode) else {}


def _nest(path: Sequence[str], value: Any) -> Any:
    return {path[0]: _nest(path[1:], value)} if path else value


def _end(node: Any) -> int:
    """Return the index after a node's last character. The end mark of a block collection lies at the next token."""
    while getattr(node, "flow_style", None) is False:
        node = node.value[-1][1] if isinstance(node, MappingNode) else node.value[-1]
    return int(node.end_mark.index)
