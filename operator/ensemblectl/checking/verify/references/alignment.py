"""Brings a library's output and the served one into the same form. Pure.

The server's own postprocessing is not used, because it is under test.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.checks.differences import BoxPair, ValuePair, add_negative_class
from ensemble_runtime.checks.distributions import is_distribution
from ensemble_runtime.config import Combination, Member, OutputKind, Predictions, TensorSpec
from ensemble_runtime.config.outputs import joins_quantiles
from ensemble_runtime.util.boxes import CLASS
from ensemblectl.checking.verify.references.libraries.base import Array, NoReferenceError, Outputs, ReferenceFailedError
from ensemblectl.checking.verify.references.libraries.photos import BOXES


@dataclass(frozen=True)
class Alignment:
    """Pairs the outputs of one member's library with those that the server returns for it."""

    member: Member
    outputs: tuple[TensorSpec, ...]
    combination: Combination
    library_classes: tuple[str, ...]
    returns_logits: bool | None
    first_classes: tuple[str, ...] = ()
    """The classes of the first member that has names. They order an output that declares none."""

    def pair(self, spec: TensorSpec, library_outputs: Outputs, served: Array) -> ValuePair:
        """Return the values of one output.

        Raises:
            ReferenceFailedError: The library's outputs cannot be matched with this one.
        """
        if (spec.kind is OutputKind.DETECTION) != (BOXES in library_outputs):
            raise NoReferenceError("only one of the server and the library decodes its boxes")
        if spec.kind is OutputKind.DETECTION:
            return BoxPair(self._order_box_classes(spec, library_outputs[BOXES]), served)
        expected = self._select_output(spec, library_outputs, served)
        if self._has_class_scores(spec):
            return self._pair_probabilities(spec, expected.astype(np.float64), served.astype(np.float64))
        lacks_negative_class = spec.kind is None and spec.shape == (2,) and expected.size == len(expected)
        if lacks_negative_class:  # a booster returns one probability, and its scikit-learn wrapper both
            expected = add_negative_class(expected)
        elif spec.kind is OutputKind.EMBEDDING:
            expected = expected / np.maximum(np.linalg.norm(expected, axis=-1, keepdims=True), 1e-30)
            served = served[..., : expected.shape[-1]]  # narrower members are padded with zeros
        elif joins_quantiles(spec, self.combination):
            served = served[..., :1]  # the member's only quantile is repeated for all levels
        elif spec.classes and not spec.labels:
            expected = self._order_classes(spec, expected, spec.axis_index + 1)
        return ValuePair(_reshape(spec, expected, served), served)

    def order_labels(self, spec: TensorSpec, indices: Array) -> Array:
        """Convert indices of the library's classes into those of the output's."""
        one_hot = indices[:, np.newaxis] == np.arange(len(self.library_classes))
        ordered: Array = self._order_classes(spec, one_hot, 1).argmax(axis=1)
        return ordered

    def _order_box_classes(self, spec: TensorSpec, boxes: Array) -> Array:
        if not self.library_classes:
            return boxes
        positions = self.order_labels(spec, np.arange(len(self.library_classes)))
        ordered = boxes.copy()
        ordered[..., CLASS] = positions[boxes[..., CLASS].astype(np.intp)]
        return ordered

    def has_unconfirmed_order(self, spec: TensorSpec) -> bool:
        """Return whether the manifest reorders the classes, or renames some, by names that the model does not have."""
        declared = self.member.classes
        is_reordered = bool(spec.classes) and declared != tuple(name for name in spec.classes if name in declared)
        return (is_reordered or self._is_partly_renamed(spec)) and not self._find_library_names(spec.classes)

    def _is_partly_renamed(self, spec: TensorSpec) -> bool:
        """Return whether only some names are the model's. `init` itself renames indices, duplicates and synonyms."""
        names = {name.partition(",")[0].casefold() for name in self.library_classes}
        if len(names) < len(self.library_classes) or names == set(map(str, range(len(names)))):
            return False
        kept = names & {name.partition(",")[0].casefold() for name in spec.classes}
        return 0 < len(kept) < len(names)

    def _find_library_names(self, wanted: Sequence[str]) -> Sequence[str]:
        """Return the model's own class names as the output spells them, or none if the user has renamed them."""
        spellings = {name.casefold(): name for name in wanted}
        names = [name if name in wanted else spellings.get(name.casefold(), name) for name in self.library_classes]
        return names if set(names) <= set(wanted) else ()

    def _select_output(self, spec: TensorSpec, library_outputs: Outputs, served: Array) -> Array:
        name = self.member.outputs.get(spec.name, spec.name)
        candidates = list(library_outputs.values())
        if name in library_outputs:
            return library_outputs[name]
        if name.isdecimal() and int(name) < len(candidates):
            return candidates[int(name)]
        read = [output for output in self.outputs if not output.is_derived]
        if len(candidates) == len(read):
            return candidates[read.index(spec)]
        is_float = served.dtype.kind == "f"
        similar = [x for x in candidates if x.size == served.size and (x.dtype.kind == "f") == is_float]
        if len(similar) != 1:
            raise ReferenceFailedError(f"the library returns {', '.join(library_outputs)}, but no '{name}'")
        return similar[0]

    def _has_class_scores(self, spec: TensorSpec) -> bool:
        if spec.kind is not None:
            return spec.has_probabilities
        return spec.scores and self.combination.predictions is not Predictions.VALUES

    def _pair_probabilities(self, spec: TensorSpec, expected: Array, served: Array) -> ValuePair:
        is_binary = spec.kind is OutputKind.BINARY
        axis = 1 if is_binary else spec.axis_index + 1
        if is_binary or expected.ndim == 1:
            expected = expected.reshape(len(expected), -1)
        if self._are_logits(spec, expected, axis):
            is_independent = spec.kind is OutputKind.MULTI_LABEL or expected.shape[axis] == 1
            expected = _sigmoid(expected) if is_independent else _softmax(expected, axis)
        if self.combination.of(spec, self.outputs).predictions is Predictions.LOGITS:
            served = _softmax(served, axis)
        if is_binary or (served.shape[1:] == (2,) and not spec.has_sigmoid):
            expected = add_negative_class(expected)
            served = add_negative_class(served)
        expected = _reshape(spec, self._order_classes(spec, expected, axis), served)
        has_distribution = is_binary or not spec.has_sigmoid
        return ValuePair(expected, served, are_probabilities=True, class_axis=axis if has_distribution else None)

    def _are_logits(self, spec: TensorSpec, scores: Array, axis: int) -> bool:
        if self.returns_logits is not None:
            return self.returns_logits
        if scores.shape[axis] > 1 and is_distribution(scores, axis):  # whatever the manifest says
            return False
        return (self.member.predictions or spec.predictions or self.combination.predictions) is Predictions.LOGITS

    def _order_classes(self, spec: TensorSpec, values: Array, axis: int) -> Array:
        """Put the classes into the output's order. The model's own names count, unless the user has renamed them."""
        wanted = spec.classes or self.first_classes
        own = self._find_library_names(wanted) or self.member.classes
        if not wanted or not own or values.ndim <= axis or values.shape[axis] != len(own):
            return values
        absent = np.zeros_like(values.take(0, axis))
        return np.stack([values.take(own.index(name), axis) if name in own else absent for name in wanted], axis)


def _reshape(spec: TensorSpec, expected: Array, served: Array) -> Array:
    if expected.size != served.size:
        shapes = f"{list(expected.shape[1:])} in the library, and {list(served.shape[1:])} in the server"
        raise ReferenceFailedError(f"output '{spec.name}' has the shape {shapes}")
    return expected.reshape(served.shape)


def _softmax(logits: Array, axis: int) -> Array:
    probabilities: Array = np.exp(logits - np.logaddexp.reduce(logits, axis=axis, keepdims=True))
    return probabilities


def _sigmoid(logits: Array) -> Array:
    probabilities: Array = np.exp(-np.logaddexp(0, -logits))
    return probabilities
