"""Renders a concise manifest, with comments where `init` had to guess. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from ensemble_operator.api.ensemble import API_VERSION
from ensemble_runtime.config import Precision, Predictions, TensorSpec, Truncation
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.rules import DEFAULT_RULE, rule_traits
from ensemblectl.init.defaults import omit_defaults
from ensemblectl.init.signature import EnsembleSignature, MemberOverrides
from ensemblectl.init.tensors import EnsembleTensor
from ensemblectl.manifest_layout import WIDTH, format_string, lay_out_columns

_WHITESPACE = re.compile(r"\s")
_PER_COLUMN_FIELDS = ("columnTypes", "examples")
"""`lay_out_columns` gives these fields several lines, so the mappings around them need the block style."""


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
    lines = [
        *_header_lines(name),
        "  inputs:",
        *_tensor_lines(signature.inputs),
        "  outputs:",
        *_tensor_lines(signature.outputs),
        *_transform_lines(signature.transforms),
        _with_comment("  members:", _architecture_comment(groups, len(members))),
        *(line for member in members for line in _member_lines(member)),
        *_combination_lines(signature, rule, len(members)),
    ]
    return lay_out_columns("\n".join(lines) + "\n")


def render_spec(name: str, spec: Mapping[str, object]) -> str:
    """Return the manifest of a complete `spec` as YAML, without its defaults, except for the rule."""
    concise = omit_defaults(spec)
    combination = concise.get("combination", {})
    if "members" in concise and isinstance(combination, Mapping):  # otherwise validation reports the error
        concise["combination"] = {"rule": DEFAULT_RULE, **combination}
    lines = [*_header_lines(name), *_mapping_lines(concise, "  ")]
    return lay_out_columns("\n".join(lines) + "\n")


def _header_lines(name: str) -> list[str]:
    return [
        f"apiVersion: {API_VERSION}",
        "kind: InferenceEnsemble",
        "metadata:",
        f"  name: {format_string(name)}",
        "spec:",
    ]


def _block_lines(key: str, value: object, indent: str) -> list[str]:
    """Format a field. Long mappings and lists of lists, and all lists of mappings, get YAML's block style."""
    heading = f"{indent}{format_string(key)}:"
    if isinstance(value, Mapping) and not _fits_line(value):
        return [heading, *_mapping_lines(value, f"{indent}  ")]
    if isinstance(value, tuple | list) and _has_only(value, (tuple, list)) and not _fits_line(value):
        return [heading, *(f"{indent}  - {_format_value(item)}".replace("\n", f"\n{indent}  ") for item in value)]
    if not isinstance(value, tuple | list) or not _has_only(value, (Mapping,)):
        return [f"{heading} {_format_value(value)}".replace("\n", f"\n{indent}")]
    return [heading, *(line for item in value for line in _item_lines(item, f"{indent}  "))]


def _item_lines(item: Mapping[str, object], indent: str) -> list[str]:
    first, *rest = [_format_value(item)] if _fits_line(item) else _mapping_lines(item, f"{indent}  ")
    return [f"{indent}- {first.lstrip()}", *rest]


def _has_only(items: Sequence[object], types: tuple[type, ...]) -> bool:
    return bool(items) and all(isinstance(item, types) for item in items)


def _mapping_lines(mapping: Mapping[str, object], indent: str) -> list[str]:
    return [line for key, value in mapping.items() for line in _block_lines(key, value, indent)]


def _fits_line(value: object) -> bool:
    return len(_format_value(value)) <= WIDTH and not _has_per_column_field(value)


def _has_per_column_field(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(key in _PER_COLUMN_FIELDS or _has_per_column_field(item) for key, item in value.items())
    return isinstance(value, tuple | list) and any(map(_has_per_column_field, value))


def _transform_lines(transforms: Sequence[Mapping[str, object]]) -> list[str]:
    return _block_lines("transforms", transforms, "  ") if transforms else []


def _architecture_comment(counts: Sequence[int], members: int) -> str:
    if not counts:
        return ""
    architectures = len(counts) + members - sum(counts)
    return f"{members} models with {architectures} architecture{'s' * (architectures > 1)}"


def _tensor_lines(tensors: Sequence[EnsembleTensor]) -> Iterator[str]:
    for tensor in tensors:
        first, *rest = _item_lines(_declare_tensor(tensor), "    ")
        yield _with_comment(first, tensor.comment)
        yield from rest


def _declare_tensor(tensor: EnsembleTensor) -> dict[str, object]:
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
    return fields


def _member_lines(member: MemberEntry) -> Iterator[str]:
    yield f"    - name: {format_string(member.name)}"
    yield "      model:"
    yield f"        uri: {format_string(member.uri) if _WHITESPACE.search(member.uri) else member.uri}"
    yield f"        format: {member.format}"
    yield f"        sha256: {_format_digest(member.sha256)}"
    if member.is_pickled:
        yield "        allowPickle: true"
    if member.trained_with:
        yield from _block_lines("trainedWith", member.trained_with, "        ")
    if member.modules:
        yield from _block_lines("modules", member.modules, "        ")
    if format_info(member.format).is_tabular:
        yield "      deviceKinds: [CPU]"
        yield "      batchSizes: [1, 16, 64, 256]"
    if member.class_name is not None:
        yield f"        className: {format_string(member.class_name)}"
        yield "        allowCode: true"
        yield "      deviceKinds: [CPU]  # add GPU if the class computes on `context.device`"
    if member.prepare is not None:
        address, digest, model_format = member.prepare
        yield "      prepare:"
        yield f"        uri: {address}"
        yield f"        format: {model_format}"
        yield f"        sha256: {_format_digest(digest)}"
    if member.truncation is not None:
        yield f"        truncation: {_format_value(member.truncation.model_dump(mode='json', by_alias=True))}"
    overrides = member.overrides
    if overrides.precision is not Precision.FP32:
        yield f"      precision: {overrides.precision.value}"
    for key in ("inputs", "outputs", "classes", "predictions", "columns", "categories", "detection"):
        if value := getattr(overrides, key):
            yield from _block_lines(key, value, "      ")


def _combination_lines(signature: EnsembleSignature, rule: str, members: int) -> Iterator[str]:
    """Yield the `combination` section. It always has the rule, with a comment on where weights go."""
    fields = dict(signature.combination)
    inferred_rule = fields.pop("rule", rule)
    rule = str(inferred_rule if rule == DEFAULT_RULE else rule)
    if signature.predictions is not Predictions.PROBABILITIES:
        fields["predictions"] = signature.predictions.value
    traits = rule_traits(rule)
    weighted_rule = rule if traits.weighted else traits.weighted_variant
    comment = f"{weighted_rule} uses each member's `weight`" if weighted_rule and members > 1 else ""
    yield "  combination:"
    yield _with_comment(f"    rule: {format_string(rule)}", comment)
    yield from _mapping_lines(fields, "    ")


def _format_digest(digest: str) -> str:
    """Quote a digest that YAML could read as a number, such as 12...34 or 12...e34."""
    return digest if set(digest) & set("abcdf") else json.dumps(digest)


def _format_value(value: object) -> str:
    """Format a string, a number, or a sequence or mapping of them in YAML's flow style."""
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{format_string(key)}: {_format_value(item)}' for key, item in value.items())}}}"
    if isinstance(value, tuple | list):
        return _format_list(value)
    if isinstance(value, str):
        return format_string(value)
    # YAML 1.1 reads 1e-05 as a string.
    return re.sub(r"^(-?\d+)e", r"\1.0e", json.dumps(value))


def _format_list(names: Sequence[object]) -> str:
    """Format a flow sequence, wrapped if it is long: ImageNet has a thousand classes."""
    joined = ", ".join(map(_format_value, names))
    if len(joined) <= WIDTH:
        return f"[{joined}]"
    lines = [""]
    for name in map(_format_value, names):
        if lines[-1] and len(lines[-1]) + len(name) > WIDTH:
            lines.append("")
        lines[-1] += f"{name}, "
    return "\n  ".join(["[", *map(str.rstrip, lines)]) + "]"


def _with_comment(line: str, comment: str) -> str:
    return f"{line}  # {comment}" if comment else line
