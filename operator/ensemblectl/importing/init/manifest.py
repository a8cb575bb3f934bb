"""Builds the spec of a concise manifest, with comments where `init` had to guess. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ensemble_runtime.config import Precision, Predictions, TensorSpec, Truncation
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.rules import DEFAULT_RULE, rule_traits
from ensemblectl.importing.authoring.manifest import Commented, format_manifest
from ensemblectl.importing.init.defaults import omit_defaults
from ensemblectl.importing.init.signature import EnsembleSignature, MemberOverrides
from ensemblectl.importing.init.tensors import EnsembleTensor

_OVERRIDES = ("inputs", "outputs", "classes", "predictions", "columns", "categories", "detection")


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
    concise = omit_defaults(spec)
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
