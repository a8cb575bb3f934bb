"""Derives what the CRD says about `transforms[].options` from the options' models: CEL rules and a description.

All types of transform share that one field, and a plug-in may give any name any value. The schema therefore declares
no properties: a declared `size` or `inputs` would be validated and pruned for plug-ins too. As the values have no type,
CEL can see the names of the options, and nothing below them. The operator checks the rest.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterator, Mapping
from typing import Any

from ensemble_operator.api.schema import Validation, structural
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec, TransformOptions
from ensemble_runtime.config.transforms.registry import list_builtin_transform_types, load_options_class

_Schema = Mapping[str, Any]

_OPTIONS = "dyn(self).options"
"""CEL's type checker omits a map whose values have no type, so a rule has to bypass it."""


def build_option_rules() -> list[Validation]:
    """Return one rule for each built-in type of transform, which rejects the options that it does not have."""
    return [_build_rule(options_class) for options_class in _load_builtin_classes()]


def describe_options() -> str:
    """Return one paragraph for each built-in type of transform, with a line for each option."""
    paragraphs = []
    for options_class in _load_builtin_classes():
        heading = f"{options_class.type_name}: {inspect.getdoc(options_class)}"
        paragraphs.append("\n".join([heading, *_describe_fields(structural(options_class))]))
    return "\n\n".join(paragraphs)


def _load_builtin_classes() -> list[type[TransformOptions]]:
    return [load_options_class(name) for name in list_builtin_transform_types()]


def _build_rule(options_class: type[TransformOptions]) -> Validation:
    names = _list_names(options_class)
    # The models also accept the snake_case spelling, so stored objects may have it.
    accepted_names = list(dict.fromkeys([*names, *options_class.model_fields]))
    # A loop over the options would have no bounded cost, so the rule counts the known ones.
    known_count = f"{accepted_names}.filter(name, {_OPTIONS}[?name].hasValue()).size()"
    return Validation(
        f"self.type != '{options_class.type_name}' || !has({_OPTIONS}) || size({_OPTIONS}) == {known_count}",
        f"unknown option; {options_class.type_name} has {', '.join(names)}",
        ".options",
    )


def _list_names(model: type[TransformOptions | TensorSpec]) -> list[str]:
    return [field.alias or name for name, field in model.model_fields.items()]


def _describe_fields(schema: _Schema, prefix: str = "") -> Iterator[str]:
    """Yield a list item for each field at or below an object."""
    fields = schema.get("properties", {})
    if list(fields) == _list_names(ItemSpec):
        yield f"- {prefix}*: The fields of `spec.inputs`, and the following."
        fields = {name: field for name, field in fields.items() if name not in _list_names(TensorSpec)}
    for name, field in fields.items():
        yield f"- {prefix}{name} {_describe_field(field, is_required=name in schema.get('required', ()))}"
        if "items" in field:
            yield from _describe_fields(field["items"], f"{prefix}{name}[].")
        else:
            yield from _describe_fields(field.get("additionalProperties", {}), f"{prefix}{name}.NAME.")


def _describe_field(field: _Schema, *, is_required: bool) -> str:
    text = f"<{field['type']}>: {field['description']}"
    if "enum" in field:
        text += f" One of {', '.join(field['enum'])}."
    if is_required:
        text += " Required."
    elif field.get("default") not in (None, [], {}):
        text += f" Default: {json.dumps(field['default'])}."
    return text
