"""Writes a manifest as a person would: short, with a remark where a choice was made. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from ensemble_operator.api.ensemble import API_VERSION
from ensemble_operator.cli.init.signature import EnsembleSignature, EnsembleTensor, MemberOverrides
from ensemble_runtime.config import ModelFormat, Precision, Predictions, Rule, TensorSpec

_PLAIN = re.compile(r"[A-Za-z_][A-Za-z0-9_./-]*")
_RESERVED_WORDS = frozenset({"yes", "no", "on", "off", "true", "false", "null"})
"""What some readers of YAML take for something else than text."""


_WIDTH = 100


@dataclass(frozen=True)
class MemberEntry:
    """What is written of a member."""

    name: str
    uri: str
    format: ModelFormat
    sha256: str
    overrides: MemberOverrides
    prepare: tuple[str, str, ModelFormat] | None = None
    """Address, digest and format of what prepares its inputs."""


def render_manifest(
    name: str, agreement: EnsembleSignature, members: Sequence[MemberEntry], rule: Rule, folds: Sequence[int] = ()
) -> str:
    """The manifest as YAML, ready to be served; so many of the members each are folds of one model."""
    lines = [
        f"apiVersion: {API_VERSION}",
        "kind: InferenceEnsemble",
        "metadata:",
        f"  name: {_format_string(name)}",
        "spec:",
        "  inputs:",
        *map(_tensor_line, agreement.inputs),
        "  outputs:",
        *map(_tensor_line, agreement.outputs),
        _with_comment("  members:", _architecture_comment(folds, len(members))),
        *(line for member in members for line in _member_lines(member)),
        *_combination_lines(agreement, rule),
    ]
    return "\n".join(lines) + "\n"


def _architecture_comment(counts: Sequence[int], members: int) -> str:
    if not counts:
        return ""
    *others, last = map(str, counts)
    many = f"{', '.join(others)} and {last}" if others else last
    whole = "" if sum(counts) == members else f" of {members}"
    return f"{many}{whole} are folds of one model{' each' if others else ''}"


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
        fields.append(f"rule: {tensor.rule.value}")
    if tensor.classes:
        fields.append(f"classes: {_format_list(tensor.classes)}")
    return _with_comment(f"    - {{{', '.join(fields)}}}", tensor.remark)


def _member_lines(member: MemberEntry) -> Iterator[str]:
    yield f"    - name: {_format_string(member.name)}"
    yield "      model:"
    yield f"        uri: {member.uri}"
    yield f"        format: {member.format.value}"
    yield f"        sha256: {_format_digest(member.sha256)}"
    if member.prepare is not None:
        address, digest, model_format = member.prepare
        yield "      prepare:"
        yield f"        uri: {address}"
        yield f"        format: {model_format.value}"
        yield f"        sha256: {_format_digest(digest)}"
    overrides = member.overrides
    if overrides.precision is not Precision.FP32:
        yield f"      precision: {overrides.precision.value}"
    if overrides.inputs:
        yield f"      inputs: {_format_mapping(overrides.inputs)}"
    if overrides.outputs:
        yield f"      outputs: {_format_mapping(overrides.outputs)}"
    if overrides.classes:
        yield f"      classes: {_format_list(overrides.classes)}"
    if overrides.predictions is not None:
        yield _with_comment(
            f"      predictions: {overrides.predictions.value}", "this one puts out scores, the others do not"
        )


def _combination_lines(agreement: EnsembleSignature, rule: Rule) -> Iterator[str]:
    """Nothing where the defaults say it all."""
    if rule is Rule.MEAN and agreement.predictions is Predictions.PROBABILITIES:
        return
    yield "  combination:"
    if rule is not Rule.MEAN:
        yield f"    rule: {rule.value}"
    if agreement.predictions is not Predictions.PROBABILITIES:
        yield _with_comment(f"    predictions: {agreement.predictions.value}", agreement.remark)


def _format_digest(digest: str) -> str:
    """A digest may look like a number, as 12...34 or 12...e34 do."""
    return digest if set(digest) & set("abcdf") else json.dumps(digest)


def _format_mapping(names: Mapping[str, str]) -> str:
    return f"{{{', '.join(f'{_format_string(ours)}: {_format_string(theirs)}' for ours, theirs in names.items())}}}"


def _format_list(names: Sequence[str]) -> str:
    """On one line, or on lines of their own where they are many: ImageNet has a thousand classes."""
    whole = ", ".join(map(_format_string, names))
    if len(whole) <= _WIDTH:
        return f"[{whole}]"
    lines = [""]
    for name in map(_format_string, names):
        if lines[-1] and len(lines[-1]) + len(name) > _WIDTH:
            lines.append("")
        lines[-1] += f"{name}, "
    return "\n          ".join(["[", *map(str.rstrip, lines)]) + "]"


def _with_comment(line: str, remark: str) -> str:
    return f"{line}  # {remark}" if remark else line


def _format_string(text: str) -> str:
    """Text in YAML, in quotes where it could be read as something else."""
    if _PLAIN.fullmatch(text) and text.lower() not in _RESERVED_WORDS:
        return text
    marks = (c if c.isprintable() else f"\\U{ord(c):08x}" for c in text.replace("\\", "\\\\").replace('"', '\\"'))
    return f'"{"".join(marks)}"'
