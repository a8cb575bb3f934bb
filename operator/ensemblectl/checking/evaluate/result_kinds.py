"""Infers from the labels what a result of the user's combine function means, since it seldom has a `kind`."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ensemble_runtime.config import OutputKind, Rule
from ensemblectl.data.labels import Array, HeldOutSet
from ensemblectl.util.messages import note

_MAX_CLASSES = 20
"""Integers with more distinct labels are taken for counts, unless most of those labels are predicted exactly."""


def infer_result_kind(held_out: HeldOutSet, results: Array) -> HeldOutSet:
    """Return the set with an output that says how to score these results, and report the guess."""
    labels = held_out.labels
    output = held_out.output
    if not isinstance(labels, np.ndarray) or results.ndim > 2:
        return held_out
    if output.labels and _are_classes(labels.ravel(), results.ravel()):
        note(f"result '{output.name}' is scored as a class, judging by the labels; its `kind` overrides that")
        return replace(held_out, output=output.model_copy(update={"rule": Rule.HARD_VOTE}))
    kind = _guess_kind(labels, results.reshape(len(results), -1))
    note(f"result '{output.name}' is scored as {kind.value}, judging by the labels; its `kind` overrides that")
    return replace(held_out, output=output.model_copy(update={"kind": kind}))


def _are_classes(labels: Array, results: Array) -> bool:
    distinct = set(labels.tolist())
    if len(distinct) <= _MAX_CLASSES:
        return True
    if labels.size != results.size or labels.dtype.kind not in "iuf":
        return False
    # Each distinct label weighs the same, because counts often have many zeros, which are easy to predict.
    _, groups, sizes = np.unique(labels, return_inverse=True, return_counts=True)
    recalls = np.bincount(groups, labels == results) / sizes
    return bool(recalls.mean() > 0.5)


def _guess_kind(labels: Array, results: Array) -> OutputKind:
    has_several_values = results.shape[1] > 1
    if has_several_values and labels.size == len(labels):
        is_class = labels.dtype.kind != "f" or bool((labels == np.trunc(labels)).all())
        return OutputKind.MULTI_CLASS if is_class else OutputKind.REGRESSION
    are_probabilities = not ((results < 0) | (results > 1)).any()
    distinct = set(labels.ravel().tolist())
    are_words = labels.dtype.kind not in "biuf"
    if are_probabilities and (are_words or distinct <= {0, 1} or distinct == {-1, 1}):
        return OutputKind.MULTI_LABEL if has_several_values else OutputKind.BINARY
    return OutputKind.REGRESSION
