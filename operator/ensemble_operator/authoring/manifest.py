"""Renders a concise manifest, with comments where `init` had to guess. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from ensemble_operator.api.ensemble import API_VERSION
from ensemble_operator.authoring.signature import EnsembleSignature, MemberOverrides
from ensemble_operator.authoring.tensors import EnsembleTensor
from ensemble_runtime.config import Precision, Predictions, TensorSpec, Truncation
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.rules import DEFAULT_RULE

_PLAIN = re.compile(r"[A-Za-z_][A-Za-z0-9_./-]*")
_WHITESPACE = re.compile(r"\s")
_RESERVED_WORDS = frozenset({"yes", "no", "on", "off", "true", "false", "null"})
"""Words that some YAML parsers read as booleans or null."""


_WIDTH = 100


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
        *map(_tensor_line, signature.inputs),
        "  outputs:",
        *map(_tensor_line, signature.outputs),
        *_transform_lines(signature.transforms),
        _with_comment("  members:", _architecture_comment(groups, len(members))),
        *(line for member in members for line in _member_lines(member)),
        *_combination_lines(signature, rule),
    ]
    return "\n".join(lines) + "\n"


def render_spec(name: str, spec: Mapping[str, object]) -> str:
    """Return the manifest of a complete `spec` as YAML."""
    lines = _header_lines(name)
    for key, value in spec.items():
        lines += _block_lines(key, value, "  ")
    return "\n".join(lines) + "\n"


def _header_lines(name: str) -> list[str]:
    return [
        f"apiVersion: {API_VERSION}",
        "kind: InferenceEnsemble",
        "metadata:",
        f"  name: {_format_string(name)}",
        "spec:",
    ]


def _block_lines(key: str, value: object, indent: str) -> list[str]:
    """Format a field. Long mappings and lists of lists, and all lists of mappings, get YAML's block style."""
    heading = f"{indent}{_format_string(key)}:"
    if isinstance(value, Mapping) and not _fits_line(value):
        return [heading, *_mapping_lines(value, f"{indent}  ")]
    if isinstance(value, tuple | list) and _has_only(value, (tuple, list)) and not _fits_line(value):
        return [heading, *(f"{indent}  - {_format_value(item)}".replace("\n", f"\n{indent}  ") for item in value)]
    if not isinstance(value, tuple | list) or not _has_only(value, (Mapping,)):
        return [f"{heading} {_format_value(value)}".replace("\n", f"\n{indent}")]
    lines = [heading]
    for item in value:
        first, *rest = [_format_value(item)] if _fits_line(item) else _mapping_lines(item, f"{indent}    ")
        lines += [f"{indent}  - {first.lstrip()}", *rest]
    return lines


def _has_only(items: Sequence[object], types: tuple[type, ...]) -> bool:
    return bool(items) and all(isinstance(item, types) for item in items)


def _mapping_lines(mapping: Mapping[str, object], indent: str) -> list[str]:
    return [line for key, value in mapping.items() for line in _block_lines(key, value, indent)]


def _fits_line(value: object) -> bool:
    return len(_format_value(value)) <= _WIDTH


def _transform_lines(transforms: Sequence[Mapping[str, object]]) -> list[str]:
    return _block_lines("transforms", transforms, "  ") if transforms else []


def _architecture_comment(counts: Sequence[int], members: int) -> str:
    if not counts:
        return ""
    *others, last = map(str, counts)
    listed = f"{', '.join(others)} and {last}" if others else last
    total = "" if sum(counts) == members else f" of {members}"
    return f"{listed}{total} share an architecture{' each' if others else ''}"


def _tensor_line(tensor: EnsembleTensor) -> str:
    fields = [
        f"name: {_format_string(tensor.name)}",
        f"datatype: {tensor.datatype.value}",
        f"shape: {json.dumps(tensor.shape)}",
    ]
    if tensor.max_length not in (None, TensorSpec.model_fields["max_length"].default):
        fields.append(f"maxLength: {tensor.max_length}")
    if tensor.examples:
        fields.append(f"examples: {_format_list(tensor.examples)}")
    if tensor.rule is not None:
        fields.append(f"rule: {tensor.rule}")
    fields += (f"{key}: {_format_value(value)}" for key, value in tensor.fields.items())
    if tensor.classes:
        fields.append(f"classes: {_format_list(tensor.classes)}")
    return _with_comment(f"    - {{{', '.join(fields)}}}", tensor.comment)


def _member_lines(member: MemberEntry) -> Iterator[str]:
    yield f"    - name: {_format_string(member.name)}"
    yield "      model:"
    yield f"        uri: {_format_string(member.uri) if _WHITESPACE.search(member.uri) else member.uri}"
    yield f"        format: {member.format}"
    yield f"        sha256: {_format_digest(member.sha256)}"
    if member.is_pickled:
        yield "        allowPickle: true"
    if member.trained_with:
        yield f"        trainedWith: {_format_list(member.trained_with)}"
    if member.modules:
        yield f"        modules: {_format_list(member.modules)}"
    if format_info(member.format).is_tabular:
        yield "      deviceKinds: [CPU]"
        yield "      batchSizes: [1, 16, 64, 256]"
    if member.class_name is not None:
        yield f"        className: {_format_string(member.class_name)}"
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
            yield f"      {key}: {_format_value(value)}"


def _combination_lines(signature: EnsembleSignature, rule: str) -> Iterator[str]:
    """Yield the `combination` section, unless all its fields have their defaults."""
    fields = dict(signature.combination)
    if rule != DEFAULT_RULE:
        fields["rule"] = rule
    if signature.predictions is not Predictions.PROBABILITIES:
        fields["predictions"] = signature.predictions.value
    if fields:
        yield "  combination:"
        yield from _mapping_lines(fields, "    ")


def _format_digest(digest: str) -> str:
    """Quote a digest that YAML could read as a number, such as 12...34 or 12...e34."""
    return digest if set(digest) & set("abcdf") else json.dumps(digest)


def _format_value(value: object) -> str:
    """Format a string, a number, or a sequence or mapping of them in YAML's flow style."""
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{_format_string(key)}: {_format_value(item)}' for key, item in value.items())}}}"
    if isinstance(value, tuple | list):
        return _format_list(value)
    if isinstance(value, str):
        return _format_string(value)
    # YAML 1.1 reads 1e-05 as a string.
    return re.sub(r"^(-?\d+)e", r"\1.0e", json.dumps(value))


def _format_list(names: Sequence[object]) -> str:
    """Format a flow sequence, wrapped if it is long: ImageNet has a thousand classes."""
    joined = ", ".join(map(_format_value, names))
    if len(joined) <= _WIDTH:
        return f"[{joined}]"
    lines = [""]
    for name in map(_format_value, names):
        if lines[-1] and len(lines[-1]) + len(name) > _WIDTH:
            lines.append("")
        lines[-1] += f"{name}, "
    return "\n          ".join(["[", *map(str.rstrip, lines)]) + "]"


def _with_comment(line: str, comment: str) -> str:
    return f"{line}  # {comment}" if comment else line


def _format_string(text: str) -> str:
    """Format a YAML string, quoted if it could be read as another type."""
    if _PLAIN.fullmatch(text) and text.lower() not in _RESERVED_WORDS:
        return text
    characters = (c if c.isprintable() else f"\\U{ord(c):08x}" for c in text.replace("\\", "\\\\").replace('"', '\\"'))
    return f'"{"".join(characters)}"'
