"""Validation of the outputs' kinds and the members' columns, and the facts that follow from a kind."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from ensemble_runtime.config.base import Datatype, OutputKind, Predictions, Rule
from ensemble_runtime.config.combining.combination import (
    Combination,
    FieldError,
    check_cascade,
    check_classes,
    check_inputs,
)
from ensemble_runtime.config.combining.rules import TRANSFORM_RULE, builtin_rules, is_installed, rule_traits
from ensemble_runtime.config.combining.stacking import check_stacking
from ensemble_runtime.config.member import CLASSIFYING_KINDS, Detection, Member, TensorSpec
from ensemble_runtime.config.serving import Serving

BOX_COLUMNS = 6
"""The columns of a detection: x1, y1, x2, y2, score and class."""
UNSUPPORTED_TASKS = {"obb": "rotated boxes", "pose": "poses", "segment": "instance masks"}
"""The tasks of Ultralytics for which no output kind exists, and what such a model returns.

Their outputs resemble a detector's, with angles, keypoints or mask coefficients after the class scores.
"""

_Kind = OutputKind
_GAUSSIAN = (_Kind.VARIANCE, _Kind.MEAN_VARIANCE)
_KINDS_OF_FIELD: Mapping[str, tuple[OutputKind, ...]] = {
    "predictions": CLASSIFYING_KINDS,
    "axis": (*CLASSIFYING_KINDS, _Kind.MEAN_VARIANCE, _Kind.QUANTILES),
    "of": (_Kind.LABEL, _Kind.UNCERTAINTY, _Kind.VARIANCE),
    "threshold": (_Kind.LABEL,),
    "spread": _GAUSSIAN,
    "quantiles": (_Kind.QUANTILES,),
    "link": (_Kind.REGRESSION, _Kind.QUANTILES),
    "detection": (_Kind.DETECTION,),
    "temperature": (_Kind.MULTI_CLASS, _Kind.BINARY),
    "offsets": (_Kind.REGRESSION,),
}


class Declarations(Protocol):
    """The fields that a manifest's spec and a `RuntimeConfig` share."""

    @property
    def inputs(self) -> Sequence[TensorSpec]:
        """The inputs."""

    @property
    def outputs(self) -> Sequence[TensorSpec]:
        """The outputs."""

    @property
    def members(self) -> Sequence[Member]:
        """The members."""

    @property
    def combination(self) -> Combination:
        """The ensemble's rule."""

    @property
    def serving(self) -> Serving:
        """The serving settings."""


def source_index(spec: TensorSpec, outputs: Sequence[TensorSpec]) -> int:
    """Return the index of the output that `spec.of` names."""
    return [other.name for other in outputs].index(str(spec.of))


def compared_output(outputs: Sequence[TensorSpec]) -> int | None:
    """Return the index of the output on which members are compared; None if there are only detections."""
    usable = [i for i, spec in enumerate(outputs) if not spec.is_derived and spec.kind is not _Kind.DETECTION]
    preferred = (i for i in usable if not outputs[i].labels and outputs[i].kind is not _Kind.VARIANCE)
    return next(preferred, usable[0] if usable else None)


def combined_spec(spec: TensorSpec, combination: Combination, members: int) -> TensorSpec:
    """Return an output as it appears in the response. Its shape differs from a member's if the rule declares one."""
    shape_of = rule_traits(combination.of(spec).rule).output_shape
    if joins_quantiles(spec, combination):
        return spec.model_copy(update={"quantiles": tuple(sorted(set(spec.quantiles or ())))})
    return spec if shape_of is None else spec.model_copy(update={"shape": shape_of(spec, members)})


def joins_quantiles(spec: TensorSpec, combination: Combination) -> bool:
    """Return whether each member predicts one quantile, whose levels `quantiles` lists in the members' order."""
    return spec.kind is _Kind.QUANTILES and (spec.rule or combination.rule) == Rule.CONCATENATE


def is_plain_mean(spec: TensorSpec, own: Combination) -> bool:
    """Return whether an output is the weighted sum of the members' values, so that groups of them can sum it."""
    if spec.is_derived or spec.is_calibrated or spec.kind in _GAUSSIAN or spec.link is not None:
        return False
    return rule_traits(own.rule).linear and own.predictions is not Predictions.LOGITS


def integer_classes(source: TensorSpec) -> list[int] | None:
    """Return an output's class names as integers, or None unless all of them are."""
    try:
        return [int(name) for name in source.classes] or None
    except ValueError:
        return None


def missing_label(spec: TensorSpec, source: TensorSpec) -> int | bytes:
    """Return the label of a row whose probabilities are NaN: a value that is not a class, where the type has one."""
    if spec.text:
        return b""
    if spec.datatype is Datatype.BOOL:
        return 0
    lowest, highest = _integer_range(spec.datatype)
    return highest if not lowest else lowest if -1 in (integer_classes(source) or ()) else -1


def _integer_range(datatype: Datatype) -> tuple[int, int]:
    bits = 1 if datatype is Datatype.BOOL else 8 * datatype.itemsize
    is_signed = datatype.value.startswith("INT")
    return (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) if is_signed else (0, 2**bits - 1)


def find_warnings(outputs: Sequence[TensorSpec], combination: Combination) -> Iterator[FieldError]:
    """Yield the path and message of each output that is valid, but probably does not mean what its author intends."""
    for i, spec in enumerate(outputs):
        own = combination.of(spec, outputs)
        if spec.kind is None and spec.scores and len(spec.shape) > 2 and own.works_across_classes:
            message = (
                f"not set, so rule {own.rule} on {own.predictions} takes the last axis of {list(spec.shape)} as the "
                "classes; for a mask set `kind: Segmentation` and its class `axis`"
            )
            yield ("outputs", i, "kind"), message


def check_ensemble(ensemble: Declarations, *, evaluated: bool = True, is_shard: bool = False) -> Iterator[FieldError]:
    """Yield the errors in the tensors, the members and their combination. For `evaluated` see `check_cascade`."""
    outputs, members, combination = ensemble.outputs, ensemble.members, ensemble.combination
    yield from check_inputs(ensemble.inputs)
    yield from combination.contradictions(outputs)
    yield from combination.of_others(members, outputs)
    if not is_shard:
        yield from _check_declarations(ensemble)
    yield from check_classes(outputs, members, combination)
    yield from check_cascade(combination, outputs, members, evaluated=evaluated)


def _check_declarations(ensemble: Declarations) -> Iterator[FieldError]:
    """Yield the errors in the outputs' kinds, and in the members' settings that depend on inputs and outputs."""
    checks = _check_fields, _check_shape, _check_quantiles, _check_calibration, _check_source, _check_link, _check_rule
    for i, spec in enumerate(ensemble.outputs):
        for check in checks:
            if errors := list(check(spec, ensemble)):
                yield from ((("outputs", i, field), message) for field, message in errors)
                break  # later checks rely on the earlier ones
    yield from _check_columns(ensemble)
    yield from _check_returns(ensemble)
    yield from _check_detectors(ensemble)
    yield from check_stacking(ensemble.inputs, ensemble.outputs, ensemble.members)


def _check_fields(spec: TensorSpec, _: Declarations) -> Iterator[tuple[str, str]]:
    if spec.columns is not None:
        yield "columns", "only inputs have columns; an output names its entries in `classes`"
    yield from _check_input_fields(spec)
    for field, kinds in _KINDS_OF_FIELD.items():
        if getattr(spec, field) is not None and spec.kind not in kinds:
            yield field, f"requires `kind` {' or '.join(kinds)}, got {spec.kind or 'none'}; set it or remove this field"
    if spec.kind is None:
        return
    if spec.of is None and spec.kind in _KINDS_OF_FIELD["of"]:
        yield "of", f"missing; expected the name of the output that this {spec.kind} belongs to"
    if spec.quantiles is None and spec.kind is _Kind.QUANTILES:
        yield "quantiles", "missing; expected the levels, e.g. [0.1, 0.5, 0.9]"
    if spec.predictions is Predictions.VALUES and spec.kind is not _Kind.SEGMENTATION:
        yield "predictions", f"got Values, expected Logits or Probabilities for kind {spec.kind}"
    if spec.classes and (spec.is_derived or spec.kind in (*_GAUSSIAN, _Kind.QUANTILES, _Kind.EMBEDDING)):
        yield "classes", f"kind {spec.kind} has no classes of its own; remove them"
    if spec.kind is _Kind.LABEL:
        if spec.datatype.fractions:
            yield "datatype", f"got {spec.datatype}, expected an integer type or BYTES for kind Label"
    elif spec.text or not (spec.datatype.fractions or spec.kind in (_Kind.SEGMENTATION, _Kind.REGRESSION)):
        yield "datatype", f"got {spec.datatype}, expected a floating-point type for kind {spec.kind}"


def _check_input_fields(spec: TensorSpec) -> Iterator[tuple[str, str]]:
    if spec.column_types is not None:
        yield "columnTypes", "only inputs have columns; remove it"
    if spec.positions is not None:
        yield "positions", "only inputs have this field; remove it"
    if spec.allow_infinity is not None:
        yield "allowInfinity", "only inputs have this field; remove it"


def _check_shape(spec: TensorSpec, _: Declarations) -> Iterator[tuple[str, str]]:
    shape, kind = list(spec.shape), spec.kind
    if spec.axis is not None and not -len(shape) <= spec.axis < len(shape):
        yield "axis", f"got {spec.axis}, expected a position in `shape`, {shape}, which excludes the batch axis"
        return
    size = shape[spec.axis_index] if shape else 0
    expected = ""
    if kind is _Kind.BINARY and shape not in ([], [1], [2]):
        expected = "[], [1] or [2]; for several labels use kind MultiLabel"
    elif kind is _Kind.MULTI_CLASS and size < 2:
        expected = "2 or more classes on the class axis; for one column use kind Binary"
    elif kind in (_Kind.MULTI_LABEL, _Kind.SEGMENTATION) and spec.has_probabilities and size < 1:
        expected = "a fixed number of classes on the class axis; check `axis`"
    elif kind is _Kind.MEAN_VARIANCE and size != 2:
        expected = "2 entries on `axis`: the mean and the variance"
    elif kind is _Kind.DETECTION and not (spec.fixed and shape[1:] == [BOX_COLUMNS]):
        expected = f"[N, {BOX_COLUMNS}], where N is the maximum number of boxes in the response, e.g. 300"
    elif kind is _Kind.EMBEDDING and size < 2:
        expected = "a fixed last dimension of 2 or more"
    if expected:
        yield "shape", f"got {shape} for kind {kind}, expected {expected}"


def _check_quantiles(spec: TensorSpec, ensemble: Declarations) -> Iterator[tuple[str, str]]:
    if spec.quantiles is None:
        return
    count = len(spec.quantiles)
    size = spec.shape[spec.axis_index] if spec.shape else 0
    if joins_quantiles(spec, ensemble.combination):
        members = sum(not member.shadow for member in ensemble.members)
        distinct = len(set(spec.quantiles))
        if count != members:
            yield "quantiles", f"got {count} levels, expected one for each of the {members} members, in their order"
        elif size != distinct or spec.axis_index != len(spec.shape) - 1:
            yield "shape", f"got {list(spec.shape)}, expected {distinct} on the last axis, one for each distinct level"
        return
    if size != count:
        expected = f"{count} entries on `axis`, one for each of `quantiles`"
        yield "shape", f"got {list(spec.shape)} for kind {spec.kind}, expected {expected}"
    if len(set(spec.quantiles)) < count:
        yield "quantiles", f"got {list(spec.quantiles)}, expected distinct levels"


def _check_calibration(spec: TensorSpec, _: Declarations) -> Iterator[tuple[str, str]]:
    if spec.temperature is not None and not spec.scores:
        yield "temperature", f"got shape {list(spec.shape)}, expected two or more classes on the last axis"
    size = spec.shape[-1] if spec.shape else 1
    if spec.offsets is not None and (len(spec.offsets) != size or not spec.datatype.fractions):
        yield "offsets", f"got {len(spec.offsets)}, expected one for each entry of a floating-point last axis, {size}"


def _check_source(spec: TensorSpec, ensemble: Declarations) -> Iterator[tuple[str, str]]:
    if spec.of is None:
        return
    kinds = (_Kind.REGRESSION,) if spec.kind is _Kind.VARIANCE else CLASSIFYING_KINDS
    sources = {other.name: other for other in ensemble.outputs if other.kind in kinds}
    if (source := sources.get(spec.of)) is None or (source.labels and spec.kind is _Kind.LABEL):
        yield "of", f"got '{spec.of}', expected an output of kind {' or '.join(kinds)} that is not a label mask"
        return
    shape = list(source.shape)
    if source.class_axis is not None and source.kind is not _Kind.MULTI_LABEL:
        del shape[source.class_axis]
    declared_sizes = [size for size in spec.shape if size != 1]
    expected_sizes = [size for size in shape if size != 1]
    if declared_sizes != expected_sizes:
        yield "shape", f"got {list(spec.shape)}, expected {shape}, which follows from output '{source.name}'"
    elif not spec.fixed and spec.max_length < source.max_length:
        yield "maxLength", f"got {spec.max_length}, expected {source.max_length}, as for output '{source.name}'"
    if spec.threshold is not None and not (source.has_sigmoid or source.kind is _Kind.BINARY):
        yield "threshold", f"output '{source.name}' is not binary or multi-label; remove it"
    if spec.kind is _Kind.LABEL:
        yield from (("datatype", message) for message in _check_label_type(spec, source))
    if spec.kind is _Kind.VARIANCE and ensemble.combination.of(spec).rule != ensemble.combination.of(source).rule:
        yield "rule", f"expected the same rule as for output '{source.name}', which holds the mean"


def _check_link(spec: TensorSpec, ensemble: Declarations) -> Iterator[tuple[str, str]]:
    if spec.link is None:
        return
    if not spec.datatype.fractions:
        yield "datatype", f"got {spec.datatype}, expected a floating-point type for an output with a `link`"
    for other in ensemble.outputs:
        if other.of == spec.name:
            yield "link", f"the variance '{other.name}' would not be on the scale of this mean; remove one of them"


def _check_label_type(spec: TensorSpec, source: TensorSpec) -> Iterator[str]:
    is_indicator = source.has_sigmoid and source.kind is not _Kind.BINARY
    if spec.text:
        if is_indicator or not source.classes:
            yield f"got BYTES, which requires one of the `classes` of output '{source.name}' per label; use INT64"
        elif max(len(name.encode()) for name in source.classes) > spec.itemsize:
            yield f"a class name of output '{source.name}' is longer than `maxBytes`, {spec.itemsize}"
    elif not is_indicator:
        count = 2 if source.has_sigmoid else source.shape[source.axis_index]
        labels, (lowest, highest) = integer_classes(source) or (0, count - 1), _integer_range(spec.datatype)
        if min(labels) < lowest or max(labels) > highest:
            yield f"got {spec.datatype}, which cannot hold the labels {min(labels)} to {max(labels)}; use INT64"


def _check_rule(spec: TensorSpec, ensemble: Declarations) -> Iterator[tuple[str, str]]:
    rule = ensemble.combination.of(spec, ensemble.outputs).rule
    if not is_installed(rule) or (spec.is_derived and spec.rule is None):
        return
    if not _supports(rule, spec):
        valid = ", ".join(name for name in builtin_rules(lambda _: True) if _supports(name, spec)) or "none"
        yield "rule", f"rule {rule} cannot combine an output of kind {spec.kind or 'none'}; expected one of: {valid}"


def _supports(rule: str, spec: TensorSpec) -> bool:
    """Return whether a rule is meaningful for the kind of an output."""
    traits, kind = rule_traits(rule), spec.kind
    if rule == Rule.CONCATENATE and kind is _Kind.QUANTILES:
        return True
    if traits.kind is not None or kind is None:
        return traits.kind in (None, kind)
    if spec.labels or kind is _Kind.UNCERTAINTY:
        return traits.votes and spec.labels
    if traits.per_row and not traits.needs_model:
        return True  # a plug-in sees the kinds, and decides for itself
    if kind in (*_GAUSSIAN, _Kind.DETECTION, _Kind.EMBEDDING):
        return traits.linear
    if traits.needs_model:
        return spec.axis_index >= len(spec.shape) - 1
    return spec.has_probabilities or not traits.votes


def _check_columns(ensemble: Declarations) -> Iterator[FieldError]:
    known = [name for spec in ensemble.inputs for name in spec.columns or (spec.name,)]
    valid = {*known, *(spec.name for spec in ensemble.inputs)}
    for i, member in enumerate(ensemble.members):
        names, place = member.columns or (), ("members", i, "columns")
        if unknown := [name for name in names if name not in valid]:
            shown = ", ".join(known[:12]) + (", ..." if len(known) > 12 else "")
            yield place, f"got '{unknown[0]}', expected names from the inputs' `columns`, or input names: {shown}"
        elif len(set(names)) < len(names):
            yield place, "a name appears twice; expected distinct names"
        for name, categories in (member.categories or {}).items():
            if name not in known:
                yield ("members", i, "categories"), f"got '{name}', expected names from the inputs' `columns`"
            elif len(set(categories)) < len(categories):
                yield ("members", i, "categories"), f"a category of '{name}' appears twice; expected distinct values"


def _check_returns(ensemble: Declarations) -> Iterator[FieldError]:
    names = [spec.name for spec in ensemble.outputs]
    for i, member in enumerate(ensemble.members):
        if member.returns is None:
            continue
        unknown = [name for name in member.returns if name not in names]
        if ensemble.combination.rule != TRANSFORM_RULE:
            yield ("members", i, "returns"), f"requires the rule {TRANSFORM_RULE}; other rules need every output"
        elif unknown:
            yield ("members", i, "returns"), f"got '{unknown[0]}', expected one of the outputs {', '.join(names)}"
    for i, spec in enumerate(ensemble.outputs):
        if spec.rule == TRANSFORM_RULE:
            yield ("outputs", i, "rule"), f"{TRANSFORM_RULE} applies to all outputs; set it in `combination.rule`"


def _check_detectors(ensemble: Declarations) -> Iterator[FieldError]:
    found = [i for i, spec in enumerate(ensemble.outputs) if spec.kind is _Kind.DETECTION]
    if len(found) > 1:
        yield ("outputs", found[1], "kind"), "expected at most one output of kind Detection"
    if not found:
        for i in (i for i, member in enumerate(ensemble.members) if member.detection is not None):
            yield ("members", i, "detection"), "no output has kind Detection; remove it"
        return
    default = ensemble.outputs[found[0]].detection or Detection()
    relative = [(member.detection or default).is_relative for member in ensemble.members]
    if any(relative) and not all(relative):
        message = "missing; this member returns relative coordinates, and others return pixels; set [height, width]"
        yield ("members", relative.index(True), "detection", "imageSize"), message
