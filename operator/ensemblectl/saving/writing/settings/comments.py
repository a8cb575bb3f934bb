"""Moves the user's comments from the text of a manifest to the same fields of another. Pure."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import yaml

from ensemblectl.importing.authoring.manifest import PER_COLUMN_FIELDS, Commented
from ensemblectl.saving.writing.settings.edits import ITEM_KEYS, FieldPath

_GENERATED_HEADING = "Written by ensemblectl.save"
_PROVENANCE = re.compile(r"(^|, )from [\d,]+ held-out .*")
"""`evaluate --write` adds it to the fields that it has fitted."""


@dataclass(frozen=True)
class Comment:
    """One line of a comment. Its path is empty if it follows all fields."""

    path: FieldPath
    text: str
    is_above: bool


def read_comments(text: str) -> list[Comment]:
    """Return the comments of one YAML document, without those that `save` has written."""
    paths: dict[int, FieldPath] = {}
    tables = []
    for path, start, node in _walk_nodes(yaml.compose(text, yaml.SafeLoader), (), set()):
        paths.setdefault(start.line, path)
        if path[-1] in PER_COLUMN_FIELDS and getattr(node, "flow_style", False):  # their comments name the columns
            tables.append(range(start.line + 1, node.end_mark.line + 1))
    lines = sorted(paths)

    comments = []
    for line, content, is_alone in _scan_comments(text):
        if content.startswith(_GENERATED_HEADING) or any(line in table for table in tables):
            continue
        position = bisect_left(lines, line)
        if line in paths:
            comments.append(Comment(paths[line], content, is_above=False))
        elif not is_alone:  # within a value of several lines
            comments.append(Comment(paths[lines[max(position - 1, 0)]], content, is_above=True))
        else:
            comments.append(Comment(paths[lines[position]] if position < len(lines) else (), content, is_above=True))
    return comments


def _walk_nodes(node: Any, path: FieldPath, visited: set[int]) -> Iterator[tuple[FieldPath, Any, Any]]:
    """Yield the path, the start and the value of each field and of each mapping in a list, outer ones first."""
    if id(node) in visited:  # an alias
        return
    visited.add(id(node))
    if isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            yield (*path, key.value), key.start_mark, value
            yield from _walk_nodes(value, (*path, key.value), visited)
    elif isinstance(node, yaml.SequenceNode):
        for position, item in enumerate(node.value):
            if isinstance(item, yaml.MappingNode):
                name = _name_item(path, {key.value: value.value for key, value in item.value}, position)
                yield (*path, name), item.start_mark, item
                yield from _walk_nodes(item, (*path, name), visited)


def _name_item(path: FieldPath, item: Mapping[str, Any], position: int) -> str:
    return str(item.get(ITEM_KEYS.get(path[-1], "name"), position))


def _scan_comments(text: str) -> Iterator[tuple[int, str, bool]]:
    """Yield each comment's line and text, and whether it fills that line. Comments lie between the tokens."""
    end = None
    for token in yaml.scan(text, yaml.SafeLoader):
        if end is not None:
            assert token.start_mark is not None
            for offset, gap in enumerate(text[end.index : token.start_mark.index].split("\n")):
                if "#" in gap:
                    is_alone = offset > 0 or end.column == 0
                    yield end.line + offset, gap.partition("#")[2].removeprefix(" ").rstrip(), is_alone
        end = token.end_mark


def attach_comments(value: Any, comments: Sequence[Comment], path: FieldPath = ()) -> Any:
    """Return a value whose parts are `Commented`. The comments of a field that is gone move above its parent."""
    if not comments:
        return value
    remaining = list(comments)

    def attach(key: str, part: Any) -> Any:
        inner = (*path, key)
        within = [comment for comment in remaining if comment.path[: len(inner)] == inner]
        for comment in within:
            remaining.remove(comment)
        return attach_comments(part, within, inner)

    if isinstance(value, Mapping):
        value = {key: attach(key, part) for key, part in value.items()}
    elif isinstance(value, list) and all(isinstance(item, Mapping) for item in value):
        value = [attach(_name_item(path, item, position), item) for position, item in enumerate(value)]
    return _comment_value(value, remaining, path)


def _comment_value(value: object, comments: Sequence[Comment], path: FieldPath) -> Commented:
    commented = Commented(value)
    for comment in comments:
        is_moved = comment.path != path
        text = _PROVENANCE.sub("", comment.text) if is_moved else comment.text
        if comment.text and not text:
            continue
        if is_moved or comment.is_above or path[-1] in PER_COLUMN_FIELDS:
            commented = replace(commented, above=(*commented.above, text))
        else:
            commented = replace(commented, comment=text)
    return commented
