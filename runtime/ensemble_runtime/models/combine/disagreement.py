"""Per-row disagreement between members: signals for abstention, monitoring and active learning.

With weights w that sum to 1, member distributions p_m, their mean q = sum(w_m p_m), and H the entropy in nats:

- variance: sum(w_m (p_m - q)^2), averaged over the classes (Lakshminarayanan, Pritzel & Blundell, "Simple and Scalable
  Predictive Uncertainty Estimation using Deep Ensembles", NeurIPS 2017)
- predictive entropy: H(q), the total uncertainty (ibid.; Gal, "Uncertainty in Deep Learning", 2016, section 3.3)
- mutual information: H(q) - sum(w_m H(p_m)), the part that is due to disagreement (Gal 2016, section 3.3)
- vote margin: the weighted share of votes for the most voted class less that of the second (the variation ratio, Gal
  2016, section 3.3, is 1 less the first of the two)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import OutputKind, Predictions, TensorSpec
from ensemble_runtime.models.combine.rules.base import Array, member_shares
from ensemble_runtime.models.members.labels import DEFAULT_THRESHOLD, entropy, to_two_classes
from ensemble_runtime.models.members.postprocess import softmax

SIGNALS = ("variance", "predictive_entropy", "mutual_information", "vote_margin")
"""The columns of `disagreement`, in order."""
SIGNAL_OUTPUTS = tuple(f"disagreement.{signal}" for signal in SIGNALS)
"""Their names among the outputs of a rule that runs in-process."""


def output_disagreement(
    spec: TensorSpec, members: Array, weights: Sequence[float], predictions: Predictions
) -> NDArray[np.float32]:
    """Return the signals of an output according to its kind; see `disagreement` for the arguments."""
    if spec.text or (spec.kind is not None and spec.labels):
        return text_disagreement(members, weights)
    if spec.has_sigmoid:
        return disagreement(to_two_classes(members), weights)
    if spec.class_axis is not None:
        members = np.moveaxis(members, spec.class_axis + 2, -1)
    elif spec.kind is OutputKind.MEAN_VARIANCE:
        members = members.take(0, axis=spec.axis_index + 2)
    return disagreement(members, weights, predictions)


def predicted_classes(spec: TensorSpec, predictions: Predictions) -> Callable[[Array], Array] | None:
    """Return the function that maps a batch of an output to its classes, or None if it holds plain values."""
    if spec.text or (spec.kind is not None and spec.labels):
        return lambda labels: labels
    if spec.has_sigmoid:
        return lambda probabilities: probabilities > DEFAULT_THRESHOLD
    if predictions is Predictions.VALUES or (spec.kind is None and spec.shape[-1:] in ((), (1,))):
        return None
    return lambda scores: scores.argmax(axis=spec.axis_index + 1)


def disagreement(
    members: Array, weights: Sequence[float], predictions: Predictions = Predictions.PROBABILITIES
) -> NDArray[np.float32]:
    """Return the signals of each row, averaged over any axes between the batch and the classes.

    Args:
        members: The values of the members that arrived, (M, k, *shape), with classes on the last axis.
        weights: Their weights, (M,).
        predictions: The kind of the values. Logits get a softmax per member. For plain values, all signals except the
            variance are NaN.

    Returns:
        (k, 4), with columns as in `SIGNALS` and entropies in nats.
    """
    count, rows = members.shape[:2]
    classes = members.shape[-1] if members.ndim > 2 else 1
    values = members.reshape(count, rows, -1, classes).astype(np.float64)
    if predictions is Predictions.LOGITS:
        values = softmax(values)
    shares = member_shares(weights)
    shares /= shares.sum()
    mean = np.tensordot(shares, values, axes=1)
    signals = np.full((4, rows), np.nan)
    signals[0] = np.tensordot(shares, (values - mean) ** 2, axes=1).mean(axis=(1, 2))
    if predictions is not Predictions.VALUES:
        total = entropy(mean)
        signals[1] = total.mean(axis=1)
        # It is non-negative by Jensen's inequality, except for rounding.
        signals[2] = np.maximum(total - np.tensordot(shares, entropy(values), axes=1), 0).mean(axis=1)
        signals[3] = _vote_margin(values, shares).mean(axis=1)
    return np.ascontiguousarray(signals.T, dtype=np.float32)


def text_disagreement(members: NDArray[np.bytes_], weights: Sequence[float]) -> NDArray[np.float32]:
    """Return the signals for text or label masks, treating each element as a vote. The variance is NaN."""
    first = (members[:, None] == members[None]).argmax(axis=1)  # the first member with the same text
    signals = disagreement((first[..., None] == np.arange(len(members))).astype(np.float64), weights)
    signals[:, 0] = np.nan
    return signals


def _vote_margin(values: NDArray[np.float64], shares: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the top class's vote share minus the runner-up's, (rows, positions); 1 if there is only one class."""
    classes = values.shape[-1]
    if classes == 1:
        return np.ones(values.shape[1:-1])
    ballots = values.argmax(axis=-1)[..., None] == np.arange(classes)
    ranked = np.sort(np.tensordot(shares, ballots, axes=1), axis=-1)
    margin: NDArray[np.float64] = ranked[..., -1] - ranked[..., -2]
    return margin
