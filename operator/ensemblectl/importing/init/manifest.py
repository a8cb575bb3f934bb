"""Builds the spec of a concise manifest, with comments where `init` had to guess. Pure.

The user has to review the manifest, so it leaves out the fields that only repeat their defaults.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.schema import structural
from ensemble_runtime.config import Precision, Predictions, TensorSpec, Truncation
from ensemble_runtime.config.combining.rules import DEFAULT_RULE, rule_traits
from ensemble_runtime.config.formats import format_info
from ensemblectl.importing.authoring.manifest import Commented, format_manifest
from ensemblectl.importing.init.signature import EnsembleSignature, MemberOverrides
from ensemblectl.importing.init.tensors import EnsembleTensor

_OVERRIDES = ("inputs", "outputs", "classes", "predictions", "columns", "categories", "detection")
_Schema = Mapping[str, Any]


@dataclass(frozen=True)
class MemberEntry:
    """The manifest fields of one member."""

    name: str
    uri: str
    format: str
    sha256: str
    overrides: MemberOverrides
    prepare: tuple[str, str, str] | None = None
    """URI, digest and format of the member's preprocessor."""
    class_name: str | None = None
    is_pickled: bool = False
    truncation: Truncation | None = None
    modules: tuple[str, ...] = ()
    trained_with: tuple[str, ...] = ()


def render_manifest(
    name: str, signature: EnsembleSignature, members: Sequence[MemberEntry], rule: str, groups: Sequence[int] = ()
) -> str:
    """Return the manifest as YAML; `groups` holds the sizes of the groups that share an architecture."""
    spec: dict[str, object] = {
        "inputs": list(map(_declare_tensor, signature.inputs)),
        "outputs": list(map(_declare_tensor, signature.outputs)),
    }
    if signature.transforms:
        spec["transforms"] = signature.transforms
    spec["members"] = Commented(list(map(_declare_member, members)), _architecture_comment(groups, len(members)))
    spec["combination"] = _declare_combination(signature, rule, len(members))
    return format_manifest(name, spec)


def render_spec(name: str, spec: Mapping[str, object]) -> str:
    """Return the manifest of a complete `spec` as YAML, without its defaults, except for the rule."""
    concise = _omit_defaults(spec)
    combination = concise.get("combination", {})
    if "members" in concise and isinstance(combination, Mapping):  # otherwise validation reports the error
        concise["combination"] = {"rule": DEFAULT_RULE, **combination}
    return format_manifest(name, concise)


def _architecture_comment(counts: Sequence[int], members: int) -> str:
    if not counts:
        return ""
    architectures = len(counts) + members - sum(counts)
    return f"{members} models with {architectures} architecture{'s' * (architectures > 1)}"


def _declare_tensor(tensor: EnsembleTensor) -> Commented:
    fields: dict[str, object] = {"name": tensor.name, "datatype": tensor.datatype.value, "shape": tensor.shape}
    if tensor.max_length not in (None, TensorSpec.model_fields["max_length"].default):
        fields["maxLength"] = tensor.max_length
    if tensor.rule is not None:
        fields["rule"] = tensor.rule
    fields |= tensor.fields
    if tensor.classes:
        fields["classes"] = tensor.classes
    if tensor.examples:
        fields["examples"] = tensor.examples
    return Commented(fields, tensor.comment)


def _declare_member(member: MemberEntry) -> dict[str, object]:
    fields: dict[str, object] = {"name": member.name, "model": _declare_model(member)}
    if format_info(member.format).is_tabular:
        fields["deviceKinds"] = ["CPU"]
        fields["batchSizes"] = [1, 16, 64, 256]
    if member.class_name is not None:
        fields["deviceKinds"] = Commented(["CPU"], "add GPU if the class computes on `context.device`")
    if member.prepare is not None:
        uri, digest, model_format = member.prepare
        prepare: dict[str, object] = {"uri": uri, "format": model_format, "sha256": digest}
        if member.truncation is not None:
            prepare["truncation"] = member.truncation.model_dump(mode="json", by_alias=True)
        fields["prepare"] = prepare

    overrides = member.overrides
    if overrides.precision is not Precision.FP32:
        fields["precision"] = overrides.precision.value
    for key in _OVERRIDES:
        if value := getattr(overrides, key):
            fields[key] = value
    return fields


def _declare_model(member: MemberEntry) -> dict[str, object]:
    fields: dict[str, object] = {"uri": member.uri, "format": member.format, "sha256": member.sha256}
    if member.is_pickled:
        fields["allowPickle"] = True
    if member.trained_with:
        fields["trainedWith"] = member.trained_with
    if member.modules:
        fields["modules"] = member.modules
    if member.class_name is not None:
        fields["className"] = member.class_name
        fields["allowCode"] = True
    return fields


def _declare_combination(signature: EnsembleSignature, rule: str, members: int) -> dict[str, object]:
    """Return the `combination` section. It always has the rule, with a comment on where weights go."""
    fields = dict(signature.combination)
    inferred_rule = fields.pop("rule", rule)
    rule = str(inferred_rule if rule == DEFAULT_RULE else rule)
    if signature.predictions is not Predictions.PROBABILITIES:
        fields["predictions"] = signature.predictions.value
    traits = rule_traits(rule)
    weighted_rule = rule if traits.weighted else traits.weighted_variant
    comment = f"{weighted_rule} uses each member's `weight`" if weighted_rule and members > 1 else ""
    return {"rule": Commented(rule, comment), **fields}


def _omit_defaults(spec: Mapping[str, object]) -> dict[str, object]:
    """Return a spec, which may be invalid, without the values that the API server would fill in.

    If the members' weights differ, a weight of 1 stays, because a reader compares it with the others.
    """
    kept_names = ["weight"] if _has_other_weight(spec.get("members")) else []
    return _omit_fields(spec, _build_schema(), kept_names)


@cache
def _build_schema() -> _Schema:
    return structural(EnsembleSpec)


def _has_other_weight(members: object) -> bool:
    if not isinstance(members, list | tuple):
        return False
    return any(isinstance(member, Mapping) and member.get("weight", 1) != 1 for member in members)


def _omit_fields(fields: Mapping[str, object], schema: _Schema, kept_names: Container[str]) -> dict[str, object]:
    remaining = {}
    for name, value in fields.items():
        field = schema.get("properties", {}).get(name, {})
        concise = _omit_below(value, field, kept_names)
        is_default = "default" in field and concise == field["default"]
        if name in kept_names or not is_default:
            remaining[name] = concise
    return remaining


def _omit_below(value: object, schema: _Schema, kept_names: Container[str]) -> object:
    if isinstance(value, Mapping):
        return _omit_fields(value, schema, kept_names)
    if isinstance(value, list | tuple):
        return [_omit_below(item, schema.get("items", {}), kept_names) for item in value]
    return value
