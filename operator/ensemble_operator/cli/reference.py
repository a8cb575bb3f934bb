"""Prints docs/reference/manifest.md, the reference of every field: ``python -m ensemble_operator.cli.reference``."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any

from ensemble_operator.api.crd import crds

_HEADER = """\
# API reference

Every field of the custom resources, generated from `operator/ensemble_operator/api` by `make crds`.
[write-a-manifest.md](../how-to/write-a-manifest.md) explains the fields of `spec` with examples,
[operator.md](../design/operator.md#conditions) those of
`status`.
"""
_BOUNDS = (
    ("minimum", "≥ {}"),
    ("maximum", "≤ {}"),
    ("maxLength", "at most {} characters"),
    ("minItems", "at least {} items"),
    ("maxItems", "at most {} items"),
    ("maxProperties", "at most {} entries"),
)

Node = Mapping[str, Any]


def render() -> str:
    """Return the reference page as Markdown."""
    return "\n".join([_HEADER, *(line for crd in crds().values() for line in _resource_lines(crd))])


def _resource_lines(crd: Node) -> Iterator[str]:
    spec = crd["spec"]
    names, version = spec["names"], spec["versions"][0]
    yield f"## {names['kind']}"
    yield ""
    yield f"`{spec['group']}/{version['name']}`, {spec['scope'].lower()}; `kubectl get {names['shortNames'][0]}`."
    yield ""
    schema = version["schema"]["openAPIV3Schema"]
    for part in ("spec", "status"):
        if part in schema["properties"]:
            yield "| field | type | default | meaning |"
            yield "| --- | --- | --- | --- |"
            for path, node, required in _walk_fields(part, schema["properties"][part]):
                cells = (
                    f"`{path}`",
                    _format_type(node),
                    _format_default(node, required=required),
                    _format_description(node),
                )
                yield f"| {' | '.join(cells)} |"
            yield ""
            rules = [rule for _, rule in _walk_rules(part, schema["properties"][part])]
            if rules:
                yield "Besides:"
                yield ""
                yield from (f"- {rule}" for rule in rules)
                yield ""


def _walk_fields(path: str, node: Node) -> Iterator[tuple[str, Node, bool]]:
    """Yield the path, schema and required flag of every field below a node, parents first."""
    required = node.get("required", ())
    for name, child in node.get("properties", {}).items():
        yield f"{path}.{name}", child, name in required
        yield from _walk_fields(f"{path}.{name}[]" if "items" in child else f"{path}.{name}", child.get("items", child))


def _walk_rules(path: str, node: Node) -> Iterator[tuple[str, str]]:
    """Yield the path and message of every CEL validation rule at or below a node."""
    for rule in node.get("x-kubernetes-validations", ()):
        yield path, f"`{path}`: {_escape_cell(rule.get('message', rule['rule']))}"
    for name, child in node.get("properties", {}).items():
        yield from _walk_rules(f"{path}.{name}", child)
    if "items" in node:
        yield from _walk_rules(f"{path}[]", node["items"])


def _format_type(node: Node) -> str:
    if "enum" in node:
        return ", ".join(f"`{choice}`" for choice in node["enum"])
    if "items" in node:
        return f"list of {_format_type(node['items'])}"
    if isinstance(node.get("additionalProperties"), Mapping):
        return f"map of {_format_type(node['additionalProperties'])}"
    if node.get("x-kubernetes-int-or-string"):
        return "string or integer"
    return str(node.get("format") or node.get("type", "any"))


def _format_default(node: Node, *, required: bool) -> str:
    if required:
        return "required"
    if "default" not in node or node["default"] == {}:
        return ""
    return f"`{node['default']}`"


def _format_description(node: Node) -> str:
    bounds = [text.format(node[key]) for key, text in _BOUNDS if key in node]
    return _escape_cell(node.get("description", "")) + (f" ({'; '.join(bounds)})" if bounds else "")


def _escape_cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


if __name__ == "__main__":
    sys.stdout.write(render())
