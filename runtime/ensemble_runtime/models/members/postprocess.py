"""Converts a model's results to the form in which they are combined; see `Combination.of`."""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import zip_longest

import numpy as np

from ensemble_runtime.checks.distributions import list_distribution_axes
from ensemble_runtime.checks.tolerances import ROUNDED_DISTRIBUTION
from ensemble_runtime.config import Combination, Member, OutputKind, Predictions, Rule, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.outputs import source_index
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import find_working_length, make_batch, try_predict
from ensemble_runtime.models.backends.wrappers import PostprocessedModel
from ensemble_runtime.models.members.labels import make_derivation

logger = logging.getLogger(__name__)

_Step = Callable[[Array], Array]

_PROBE_LENGTH = 16
_PROBE_ROWS = 2

_MASK_HINT = "set the output's `kind: Segmentation` and its class `axis`"


def softmax(logits: Array, axis: int = -1) -> Array:
    """Return the softmax along an axis, in the dtype of the logits."""
    exponentials: Array = np.exp(logits - logits.max(axis=axis, keepdims=True))
    exponentials /= exponentials.sum(axis=axis, keepdims=True)
    return exponentials


def sigmoid(logits: Array) -> Array:
    """Return the logistic function, in the dtype of the logits."""
    with np.errstate(over="ignore"):
        probabilities: Array = 1 / (1 + np.exp(-logits))
    return probabilities


def to_unit_length(vectors: Array) -> Array:
    """Scale the last axis to a Euclidean length of 1. A zero vector stays zero."""
    lengths = np.linalg.norm(vectors.astype(np.float64), axis=-1, keepdims=True)
    scaled: Array = (vectors / np.maximum(lengths, 1e-30)).astype(vectors.dtype)
    return scaled


def read_outputs(outputs: Sequence[TensorSpec]) -> tuple[TensorSpec, ...]:
    """Return the outputs that are read from a model, and not derived from others."""
    return tuple(spec for spec in outputs if not spec.is_derived)


def add_postprocessing(
    predictions: Predictions | None,
    member: Member,
    model: Model,
    inputs: Sequence[TensorSpec],
    outputs: Sequence[TensorSpec],
    artifacts: ArtifactCache | None = None,
    *,
    probes: bool = True,
) -> Model:
    """Wrap a model so that it returns all outputs in the ensemble's form and class order, unless it already does.

    Args:
        predictions: The ensemble's `combination.predictions`. None, for measuring speed, skips the checks.
        member: The member, which may declare another form and other classes.
        model: A model that returns the `read_outputs`.
        artifacts: Keeps the model's results for the synthetic rows, so that the next start need not compute them.
        probes: False skips the checks, which run the model.

    Raises:
        ModelInvalidError: The results contradict the `kind` of an output.
    """
    read, has_kinds = read_outputs(outputs), any(spec.kind for spec in outputs)
    is_checked = predictions is not None and any(_has_class_scores(spec, predictions) for spec in read)
    needs_samples = is_checked or _has_binary_output(read)
    samples = _read_or_probe(member, model, inputs, artifacts) if needs_samples and probes else None
    steps: list[list[_Step]] = []
    for spec, sample in zip_longest(read, samples or ()):
        declared = member.predictions or spec.predictions or predictions
        if spec.kind is not None:
            if spec.has_probabilities and sample is not None and is_checked:
                _check_probabilities(spec, member, sample, are_logits=declared is Predictions.LOGITS)
            steps.append([*_steps_of_kind(spec, member, predictions, sample), *_repetition(spec)])
            continue
        steps.append([])
        if spec.scores and predictions is not None and not (has_kinds and predictions is Predictions.VALUES):
            if sample is not None and declared is not Predictions.VALUES:
                _warn_if_mislabeled(spec, member, sample, are_logits=declared is Predictions.LOGITS)
            if declared is not predictions:
                steps[-1].append(softmax if declared is Predictions.LOGITS else log_probabilities)
        steps[-1] += _reordering(spec, member, logits=predictions is Predictions.LOGITS)
    return _ConvertedOutputs(model, outputs, steps) if any(steps) or len(read) < len(outputs) else model


def _has_class_scores(spec: TensorSpec, predictions: Predictions) -> bool:
    return spec.has_probabilities or (spec.scores and predictions is not Predictions.VALUES)


def _has_binary_output(outputs: Sequence[TensorSpec]) -> bool:
    return any(spec.kind is OutputKind.BINARY for spec in outputs)


class _ConvertedOutputs(PostprocessedModel):
    """Applies the steps of each output that is read, and inserts the derived outputs."""

    def __init__(self, model: Model, outputs: Sequence[TensorSpec], steps: Sequence[Sequence[_Step]]) -> None:
        super().__init__(model)
        self._steps = [(i, step) for i, own in enumerate(steps) for step in own]
        read = read_outputs(outputs)
        sources = {o: source_index(spec, read) for o, spec in enumerate(outputs) if spec.is_derived}
        self._derived = [(o, source, make_derivation(outputs[o], read[source])) for o, source in sources.items()]

    def postprocess(self, results: Sequence[Array]) -> list[Array]:
        read = list(results)
        for i, step in self._steps:
            read[i] = step(read[i])
        outputs = read.copy()
        for position, source, derive in self._derived:
            outputs.insert(position, derive(read[source]))
        return outputs


class ZeroFilledOutputs(PostprocessedModel):
    """Completes the outputs of a member with `returns`, because the arena has every output for every member."""

    def __init__(self, model: Model, returned: Sequence[TensorSpec], outputs: Sequence[TensorSpec]) -> None:
        super().__init__(model)
        self._missing = [(position, spec) for position, spec in enumerate(outputs) if spec not in returned]

    def postprocess(self, results: Sequence[Array]) -> list[Array]:
        outputs = list(results)
        for position, spec in self._missing:
            smallest_shape = [abs(size) for size in spec.shape]
            outputs.insert(position, np.zeros((len(results[0]), *smallest_shape), spec.numpy))
        return outputs


def _steps_of_kind(
    spec: TensorSpec, member: Member, default: Predictions | None, sample: Array | None
) -> Iterator[_Step]:
    """Yield the conversions of an output that declares its kind."""
    are_logits = (member.predictions or spec.predictions or default) is Predictions.LOGITS
    if spec.kind is OutputKind.BINARY:
        is_reversed = bool(member.classes and spec.classes) and member.classes != spec.classes
        if are_logits or is_reversed or sample is None or sample.shape[1:] != spec.shape:
            yield partial(_to_binary, spec, are_logits, is_reversed)
    elif spec.has_probabilities:
        keeps_logits = spec.handed_over(default or Predictions.PROBABILITIES) is Predictions.LOGITS
        if are_logits and not keeps_logits:
            yield sigmoid if spec.has_sigmoid else partial(softmax, axis=spec.axis_index + 1)
        elif keeps_logits and not are_logits:
            yield log_probabilities
        yield from _reordering(spec, member, logits=keeps_logits)
    elif spec.kind is OutputKind.EMBEDDING:
        yield to_unit_length
        yield from _padding(spec)
    elif spec.labels:
        if spec.classes and member.classes not in ((), spec.classes):
            indices = np.array([spec.classes.index(name) for name in member.classes], spec.numpy)
            yield lambda mask: indices[mask.astype(np.intp)]
    elif spec.kind is not OutputKind.DETECTION:
        yield from _reordering(spec, member, logits=False)


def _padding(spec: TensorSpec) -> list[_Step]:
    """Return the step that widens an embedding with zeros, which change no cosine, if its rule allows that."""
    if spec.rule is None or not rule_traits(spec.rule).pads_members:
        return []
    return [lambda x: np.pad(x, [*[(0, 0)] * (x.ndim - 1), (0, max(0, spec.shape[-1] - x.shape[-1]))])]


def _repetition(spec: TensorSpec) -> list[_Step]:
    """Return the step that fills all levels with a member's only quantile, since members have the output's shape."""
    if spec.kind is not OutputKind.QUANTILES or spec.rule != Rule.CONCATENATE:
        return []
    return [lambda x: np.repeat(x.reshape(len(x), *spec.shape[:-1], 1), spec.shape[-1], axis=-1)]


def _to_binary(spec: TensorSpec, are_logits: bool, is_reversed: bool, values: Array) -> Array:
    """Convert one or two columns of logits or probabilities to the shape of a Binary output."""
    columns = values.reshape(len(values), -1)
    if columns.shape[1] > 2:
        raise ModelInvalidError(
            f"output '{spec.name}' has shape {list(values.shape)} (batch first), expected 1 or 2 columns for kind "
            "Binary; use kind MultiClass or MultiLabel"
        )
    if columns.shape[1] == 1:
        columns = np.hstack((np.zeros_like(columns) if are_logits else 1 - columns, columns))
    if are_logits:
        columns = softmax(columns)
    if is_reversed:
        columns = columns[:, ::-1]
    return columns if spec.shape == (2,) else columns[:, 1].reshape(len(columns), *spec.shape)


def log_probabilities(probabilities: Array) -> Array:
    """Return finite logits whose softmax is `probabilities`."""
    logits: Array = np.log(np.maximum(probabilities, np.finfo(probabilities.dtype).tiny))
    return logits


def _read_or_probe(
    member: Member, model: Model, inputs: Sequence[TensorSpec], artifacts: ArtifactCache | None
) -> list[Array] | None:
    """Return the result of `_probe`, from the engine cache if it is there."""
    if artifacts is None:
        return _probe(model, inputs)
    name = repr(("probe results", member.prepare))
    stored = artifacts.read(name)
    if stored is not None:
        with np.load(io.BytesIO(stored)) as arrays:
            return list(arrays.values())
    results = _probe(model, inputs)
    if results is not None and not any(values.dtype.hasobject for values in results):
        file = io.BytesIO()
        np.savez(file, *results)
        artifacts.write(name, file.getvalue())
    return results


def _probe(model: Model, inputs: Sequence[TensorSpec]) -> list[Array] | None:
    """Return the model's results for synthetic rows, or None if it fails, which the warm-up reports."""
    random = np.random.default_rng(3)
    length = find_working_length(model, inputs, _PROBE_LENGTH)
    return try_predict(model, make_batch(inputs, _PROBE_ROWS, length, random))


def _check_probabilities(spec: TensorSpec, member: Member, sample: Array, *, are_logits: bool) -> None:
    """Reject results that cannot be the probabilities that an output declares, and warn of improbable logits."""
    if spec.kind is OutputKind.BINARY:
        sample = sample.reshape(len(sample), -1)
    elif sample.ndim != len(spec.shape) + 1:
        return  # the warm-up reports the shape
    axis, axes = spec.axis_index + 1, list_distribution_axes(sample, ROUNDED_DISTRIBUTION)
    is_distribution = spec.kind is not OutputKind.MULTI_LABEL and sample.shape[axis] > 1
    if are_logits:
        if is_distribution and axis in axes:
            _warn_of_second_softmax(spec, member)
        return
    remedy = "if these are logits, set `predictions: Logits` on the output or on the member"
    if sample.min() < -ROUNDED_DISTRIBUTION or sample.max() > 1 + ROUNDED_DISTRIBUTION:
        found = f"values from {sample.min():.3g} to {sample.max():.3g}"
        raise ModelInvalidError(f"output '{spec.name}': got {found}, expected probabilities; {remedy}")
    if is_distribution and axis not in axes and not np.isnan(sample).any():
        remedy = f"set `axis: {axes[0] - 1}`" if axes else f"{remedy}; for independent labels set `kind: MultiLabel`"
        raise ModelInvalidError(f"output '{spec.name}': the values do not sum to 1 along axis {axis - 1}; {remedy}")


def _warn_if_mislabeled(spec: TensorSpec, member: Member, sample: Array, *, are_logits: bool) -> None:
    """Warn if an output without a `kind` does not look like its declared form."""
    if not sample.size:
        return
    is_distribution, is_mask = bool(list_distribution_axes(sample, ROUNDED_DISTRIBUTION)), sample.ndim > 3
    if not are_logits and not is_distribution:
        sums = sample.sum(axis=-1, dtype=np.float64)
        logger.warning(
            "member '%s': '%s' is not a probability distribution (row sums from %.3g to %.3g, lowest value %.3g); "
            "for logits %s, and for plain numbers set the output's `kind: Regression`",
            *(member.name, spec.name, sums.min(), sums.max(), sample.min()),
            _MASK_HINT if is_mask else "set the member's `predictions: Logits`",
        )
    elif are_logits and is_distribution:
        _warn_of_second_softmax(spec, member)
    elif are_logits and is_mask:
        logger.warning(
            "member '%s': '%s' has rows of shape %s, and gets a softmax along the last axis; if the classes are on "
            "another axis, %s",
            *(member.name, spec.name, list(sample.shape[1:]), _MASK_HINT),
        )


def _warn_of_second_softmax(spec: TensorSpec, member: Member) -> None:
    logger.warning(
        "member '%s': '%s' is already a probability distribution, and gets a second softmax; set the member's "
        "`predictions: Probabilities`",
        *(member.name, spec.name),
    )


def check_class_axis(
    member: str, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], combination: Combination
) -> None:
    """Check that an output without a `kind` has its classes on the last axis, if its rule works across classes.

    Raises:
        ModelInvalidError: The probabilities sum to 1 along another axis.
    """
    rules = {o: combination.of(spec, outputs) for o, spec in enumerate(outputs) if spec.kind is None and spec.scores}
    doubtful = [o for o, own in rules.items() if len(outputs[o].shape) > 1 and own.works_across_classes]
    if not doubtful or (samples := _probe(model, inputs)) is None:
        return
    for o in doubtful:
        if (axes := list_distribution_axes(samples[o], ROUNDED_DISTRIBUTION)) and len(outputs[o].shape) not in axes:
            raise ModelInvalidError(
                f"member '{member}': output '{outputs[o].name}' has its classes on axis {axes[0] - 1}, but rule "
                f"{rules[o].rule} uses the last axis; set the output's `kind: Segmentation` and `axis: {axes[0] - 1}`"
            )


def _reordering(spec: TensorSpec, member: Member, *, logits: bool) -> list[_Step]:
    """Return the step that puts a member's classes into the output's order, if they differ."""
    if not member.classes or spec.classes in ((), member.classes):
        return []
    index_of = {name: i for i, name in enumerate(member.classes)}
    indices = np.array([index_of.get(name, -1) for name in spec.classes], np.intp)
    missing, axis = np.flatnonzero(indices < 0), spec.axis_index + 1

    def reorder(result: Array) -> Array:
        if result.ndim != len(spec.shape) + 1 or result.shape[axis] != len(index_of):
            raise ModelInvalidError(
                f"output '{spec.name}' has shape {list(result.shape)} (batch first), but the member's `classes` names "
                f"{len(index_of)}; expected as many on the class axis"
            )
        mapped: Array = result.take(indices, axis=axis)
        if len(missing):
            np.moveaxis(mapped, axis, -1)[..., missing] = _negligible_logit(result) if logits else 0
        return mapped

    return [reorder]


def _negligible_logit(logits: Array) -> Array:
    """Return, per row, a finite logit whose softmax underflows to 0."""
    if logits.dtype.kind != "f":
        return np.full((*logits.shape[:-1], 1), np.iinfo(logits.dtype).min, logits.dtype)
    offset = np.log(float(np.finfo(logits.dtype).smallest_subnormal)) - 1
    found: Array = logits.max(axis=-1, keepdims=True) + logits.dtype.type(offset)
    return found
