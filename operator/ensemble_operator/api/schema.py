"""Converts a pydantic model to the structural OpenAPI v3 schema that a CRD requires."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from pydantic import BaseModel
from pydantic.config import JsonDict

SET: JsonDict = {"x-kubernetes-list-type": "set"}
"""Marks a list field as a set: its items are distinct, and server-side apply merges them."""

_DROPPED = ("title", "additionalProperties", "patternProperties", "propertyNames", "default", "$ref", "$defs", "const")
_BOUNDS = {
    "minimum": (">=", "at least"),
    "exclusiveMinimum": (">", "more than"),
    "maximum": ("<=", "at most"),
    "exclusiveMaximum": ("<", "less than"),
}
_LAST = ("properties", "items", "required")


@dataclass(frozen=True, slots=True)
class Validation:
    """A CEL rule that the API server checks. `self` is a value of the model that the rule belongs to."""

    rule: str
    message: str
    path: str | None = None
    """The field that the error names, relative to the model, e.g. ``.members``."""
    reason: str = "FieldValueInvalid"

    def schema(self) -> dict[str, str]:
        """Return the entry for ``x-kubernetes-validations``."""
        found = {"rule": self.rule, "message": self.message, "reason": self.reason}
        return found | ({"fieldPath": self.path} if self.path else {})


Validations = Mapping[str, Sequence[Validation]]


def keyed_list(key: str) -> JsonDict:
    """Mark a list field as a map, whose items server-side apply merges by `key`."""
    return {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [key]}


def structural(model: type[BaseModel], validations: Validations | None = None) -> dict[str, Any]:
    """Return the structural schema of a model: no references, unions or titles.

    Optional fields are absent rather than null, as in Kubernetes. A default object is written as ``{}``, and the API
    server fills in the defaults of its fields. Unknown fields are left to pruning.

    Args:
        validations: CEL rules by model name. They apply wherever that model occurs.

    Raises:
        ValueError: A structural schema cannot express the model, e.g. a union of two objects.
    """
    schema = model.model_json_schema()
    converted = _convert(schema, schema.get("$defs", {}), validations or {})
    return cast(dict[str, Any], json.loads(json.dumps(converted)))  # a deep copy, so that YAML emits no aliases


def _convert(node: Mapping[str, Any], definitions: Mapping[str, Any], validations: Validations) -> dict[str, Any]:
    node = _resolve(node, definitions)
    out = {key: value for key, value in node.items() if key not in _DROPPED}
    rules = [*validations.get(node.get("title", ""), ())] if "properties" in node else [*_pop_float_bounds(out)]
    if rules:
        out["x-kubernetes-validations"] = [rule.schema() for rule in rules]
    if "const" in node:
        out["enum"] = [node["const"]]
    for bound, exclusive in (("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum")):
        if exclusive in out:  # a number in JSON Schema, a flag beside the bound in OpenAPI v3.0
            out |= {bound: out[exclusive], exclusive: True}
    if node.get("default") is not None:
        out["default"] = {} if node["type"] == "object" else node["default"]
    if "properties" in node:
        out["properties"] = {
            name: _convert(child, definitions, validations) for name, child in node["properties"].items()
        }
    if "items" in node:
        out["items"] = _convert(node["items"], definitions, validations)
    for values in (node.get("additionalProperties"), *node.get("patternProperties", {}).values()):
        if isinstance(values, Mapping):  # a structural schema can constrain keys only in CEL
            out["additionalProperties"] = _convert(values, definitions, validations)
    keys = [key for key in sorted(out) if key not in _LAST]
    keys += [key for key in _LAST if key in out]
    return {key: out[key] for key in keys}


def _pop_float_bounds(out: dict[str, Any]) -> Iterator[Validation]:
    """Replace non-integer bounds by CEL rules, because the API server truncates them for integer values."""
    for bound, (sign, words) in _BOUNDS.items():
        limit = out.get(bound)
        if limit is not None and limit != int(limit):
            del out[bound]
            yield Validation(f"self {sign} {limit!r}", f"expected {words} {limit!r}")


def _resolve(node: Mapping[str, Any], definitions: Mapping[str, Any]) -> Mapping[str, Any]:
    """Resolve references and drop the null of optional fields. Sibling keys take precedence."""
    if "$ref" in node:
        target = definitions[node["$ref"].removeprefix("#/$defs/")]
        return _resolve({**target, **{key: value for key, value in node.items() if key != "$ref"}}, definitions)
    if "anyOf" in node:
        choices = [choice for choice in node["anyOf"] if choice != {"type": "null"}]
        if len(choices) != 1:
            raise ValueError(f"a structural schema has no union: {node['anyOf']}")
        return _resolve({**choices[0], **{key: value for key, value in node.items() if key != "anyOf"}}, definitions)
    return node
