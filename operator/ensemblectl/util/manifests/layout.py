"""Lays out the lists of a generated manifest that have one entry for each column, so that people can review them. Pure.

`columnTypes` and `examples` stay the flat lists that every release reads. Only white space and comments change.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from itertools import groupby

import yaml

from ensemble_operator.api.document import MAX_BYTES

WIDTH = 100
"""The characters of a line, without its indentation."""

_PLAIN = re.compile(r"[A-Za-z_][A-Za-z0-9_./-]*")
_RESERVED_WORDS = frozenset({"y", "n", "yes", "no", "on", "off", "true", "false", "null"})
"""Words that some YAML parsers, such as kubectl's, read as booleans or null."""
_Loader: type[yaml.SafeLoader] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_STRING_TAG = "tag:yaml.org,2002:str"
_MAX_LAID_OUT_BYTES = MAX_BYTES * 3 // 4
"""The rest is for later edits, such as weights and calibrations."""


def format_string(text: str) -> str:
    """Format a YAML string on one line, quoted if it could be read as another type. It is also safe in a comment."""
    if _PLAIN.fullmatch(text) and text.lower() not in _RESERVED_WORDS:
        return text
    characters = (c if c.isprintable() else f"\\U{ord(c):08x}" for c in text.replace("\\", "\\\\").replace('"', '\\"'))
    return f'"{"".join(characters)}"'


def lay_out_columns(text: str) -> str:
    """Return generated YAML with each column's name above its examples, and beside any type but the default.

    It changes the tensors in block style. ASCII stays ASCII. The text is unchanged if the comments would make it too
    large to load, which takes thousands of columns.
    """
    is_ascii = text.isascii()
    try:
        documents = list(yaml.compose_all(text, _Loader))
    except yaml.YAMLError:
        return text  # loading the manifest reports the error with its line
    replacements: list[tuple[int, int, list[str]]] = []
    for document in documents:
        for mapping in _find_block_mappings(document):
            replacements += _lay_out_tensor(mapping, is_ascii=is_ascii)

    lines = text.split("\n")
    for first, last, new_lines in sorted(replacements, reverse=True):
        lines[first : last + 1] = new_lines
    laid_out = "\n".join(lines)
    return laid_out if len(laid_out.encode()) <= _MAX_LAID_OUT_BYTES else text


def _find_block_mappings(node: yaml.Node) -> Iterator[yaml.MappingNode]:
    if isinstance(node, yaml.MappingNode) and not node.flow_style:
        yield node
        for _, value in node.value:
            yield from _find_block_mappings(value)
    elif isinstance(node, yaml.SequenceNode) and not node.flow_style:
        for item in node.value:
            yield from _find_block_mappings(item)


def _lay_out_tensor(mapping: yaml.MappingNode, *, is_ascii: bool) -> Iterator[tuple[int, int, list[str]]]:
    """Yield the first and the last line of each field that changes, and its new lines."""
    fields = {key.value: value for key, value in mapping.value}
    names = _format_strings(fields.get("columns"), is_ascii=is_ascii) or _list_positions(fields)
    if not names:
        return
    for key, value in mapping.value[1:]:  # the first field shares its line with the dash of the list item
        items = _format_strings(value, is_ascii=is_ascii)
        if key.value == "columnTypes" and len(items) == len(names):
            datatype = fields["datatype"].value if "datatype" in fields else ""
            heading, *body = _format_types(names, items, _get_default_type(str(datatype)))
        elif key.value == "examples" and items and len(items) % len(names) == 0:
            heading, *body = _format_examples(names, items)
        else:
            continue
        indent = " " * key.start_mark.column
        new_lines = [indent + heading, *(f"{indent}  {line}" for line in body)]
        yield key.start_mark.line, value.end_mark.line, new_lines


def _format_strings(node: yaml.Node | None, *, is_ascii: bool) -> list[str]:
    """Return the formatted items of a flow sequence of strings, and nothing for any other node."""
    if not isinstance(node, yaml.SequenceNode) or not node.flow_style:
        return []
    if any(item.tag != _STRING_TAG for item in node.value):
        return []
    items = [format_string(item.value) for item in node.value]
    if is_ascii:  # YAML has Python's escapes
        return [item.encode("ascii", "backslashreplace").decode() for item in items]
    return items


def _list_positions(fields: dict[str, yaml.Node]) -> list[str]:
    """Return the positions in a vector without column names, if its examples fill several rows."""
    shape, examples = fields.get("shape"), fields.get("examples")
    if not isinstance(shape, yaml.SequenceNode) or not isinstance(examples, yaml.SequenceNode):
        return []
    sizes = [str(size.value) for size in shape.value]
    width = int(sizes[0]) if len(sizes) == 1 and sizes[0].isdecimal() else 0
    has_several_rows = 1 < width < len(examples.value)
    return [str(position) for position in range(width)] if has_several_rows else []


def _get_default_type(datatype: str) -> str:
    if datatype.startswith(("INT", "UINT")):
        return "Integer"
    return {"BYTES": "String", "BOOL": "Boolean"}.get(datatype, "Float")


def _format_types(names: Sequence[str], types: Sequence[str], default: str) -> list[str]:
    """Give a line to each column with another type than the default. The others share their lines."""
    joined = f"columnTypes: [{', '.join(types)}]"
    if set(types) == {default} and len(joined) <= WIDTH:
        return [joined]
    cells = [f"{column_type}," for column_type in types[:-1]] + [f"{types[-1]}]"]
    width = max(map(len, cells))
    lines = ["columnTypes: ["]
    for is_default, run in groupby(range(len(types)), lambda column: types[column] == default):
        if is_default:
            lines += textwrap.wrap(" ".join(cells[column] for column in run), WIDTH)
        else:
            lines += [f"{cells[column]:<{width}}  # {names[column]}" for column in run]
    return lines


def _format_examples(names: Sequence[str], values: Sequence[str]) -> list[str]:
    """Format row-major values as a table. A row that needs several lines has the names above each of them."""
    cells = [f"{value}," for value in values[:-1]] + [f"{values[-1]}]"]
    rows = [cells[start : start + len(names)] for start in range(0, len(cells), len(names))]
    widths = [max(map(len, column)) + 1 for column in zip(names, *rows, strict=True)]
    groups = _group_columns(widths)
    is_wrapped = len(groups) > 1

    def align(row: Sequence[str], group: Sequence[int]) -> str:
        return "".join(row[column].ljust(widths[column]) for column in group).rstrip()

    lines = ["examples: ["]
    for index, row in enumerate(rows):
        if is_wrapped and len(rows) > 1:
            lines.append(f"# row {index + 1} of {len(rows)}:")
        for group in groups:
            if is_wrapped or index == 0:
                lines.append(f"# {align(names, group)}")
            lines.append(f"  {align(row, group)}")
    return lines


def _group_columns(widths: Sequence[int]) -> list[list[int]]:
    """Return the columns of each line. Only a single column can exceed `WIDTH`."""
    groups: list[list[int]] = []
    free_width = 0
    for column, width in enumerate(widths):
        if width > free_width:
            groups.append([])
            free_width = WIDTH
        groups[-1].append(column)
        free_width -= width
    return groups
