"""Builds the evaluation report from the outputs of the members and the ensemble on held-out rows."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field

from ensemble_runtime.config import Combination, Predictions, Schema, TensorSpec
from ensemble_runtime.config.combination import can_cascade, default_stages
from ensemble_runtime.config.rules import rule_traits
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.evaluation.cascade_search import (
    CalibratedCascade,
    CascadeSearch,
    MemberCost,
    cascade_outputs,
    rows_needed,
    simulate_exact_cascade,
)
from ensemble_runtime.evaluation.metrics import (
    Accuracy,
    Array,
    Losses,
    Metric,
    RootMeanSquaredError,
    calibration,
    is_within_chance,
    predicted_classes,
)
from ensemble_runtime.evaluation.selection import MemberOutputs, find_frontier, find_weights
from ensemble_runtime.members.postprocess import softmax

_AGREEMENTS = (0.999, 0.995, 0.99, 0.98, 0.95)
"""The target agreements for which the report lists a cascade."""


class EvaluatedMember(Schema):
    """A member with its weight and cost."""

    name: str
    weight: float = Field(1.0, ge=0)
    seconds: float = Field(ge=0, description="Device time per row.")
    batch_seconds: float = Field(0.0, ge=0, description="Time of a batch of one row, or 0 if unknown.")
    batch_size: int = Field(1, ge=1, description="Rows of a full batch.")

    @property
    def cost(self) -> MemberCost:
        """The cost, split into a part per row and a part per batch."""
        fixed = (self.batch_seconds - self.seconds) / (1 - 1 / self.batch_size) if self.batch_size > 1 else 0.0
        fixed = min(max(fixed, 0.0), self.seconds * self.batch_size)
        return MemberCost(self.seconds - fixed / self.batch_size, fixed, self.batch_size)


class EvaluationRequest(Schema):
    """The input of an evaluation.

    `arrays` is an .npz file with `members` (members, rows, *shape), `answers` (rows, *shape) as served, and
    optionally `truth`: class indices, or values of the output's shape.
    """

    output: TensorSpec
    combination: Combination
    members: tuple[EvaluatedMember, ...] = Field(min_length=1)
    arrays: Path
    agreement: float | None = Field(None, gt=0.5, lt=1, description="Target agreement of the cascade to find.")
    eased: float | None = Field(None, gt=0.5, lt=1, description="Lower target agreement for use under load.")


def evaluate(request: EvaluationRequest) -> dict[str, Any]:
    """Evaluate members, the ensemble, and the ensemble without each of them."""
    try:
        with np.load(request.arrays, allow_pickle=False) as file:
            arrays = {name: file[name] for name in file.files}
    except (OSError, ValueError) as error:
        raise ManifestError(f"{request.arrays}: {error}") from error
    return _Evaluation(request, arrays["members"], arrays["answers"], arrays.get("truth")).report()


class _Evaluation:
    def __init__(self, request: EvaluationRequest, values: Array, predictions: Array, truth: Array | None) -> None:
        self._names = [member.name for member in request.members]
        self._costs = [member.seconds for member in request.members]
        self._targets = None if request.agreement is None else (request.agreement, request.eased)
        self._member_costs = [member.cost for member in request.members]
        combination = request.combination
        self._members = MemberOutputs(values, tuple(member.weight for member in request.members), combination)
        self._output = request.output
        self._predictions = predictions
        self._labelled = truth is not None
        self._scored = combination.predictions is not Predictions.VALUES
        self._voted = not self._scored and request.output.labels and rule_traits(combination.rule).votes
        # Logits need a softmax before a member is scored on its own.
        self._logits = combination.predictions is Predictions.LOGITS
        self._metric = self._choose_metric(truth)
        self._losses = self._metric.losses(predictions)

    def report(self) -> dict[str, Any]:
        """Return the report."""
        found: dict[str, Any] = {
            "rows": len(self._predictions),
            "labelled": self._labelled,
            "measure": self._metric.name if self._labelled else self._unlabelled_metric_name,
            "ensemble": self._score(self._predictions, self._losses) | {"secondsPerRow": sum(self._costs)},
            "members": [self._member(i) for i in range(len(self._names))],
            "disagreement": self._disagreement(),
        }
        if self._members.combinable:
            found["frontier"] = self._frontier()
            if len(self._names) > 1 and can_cascade(self._members.combination, self._output):
                found["cascade"] = self._cascade()
                search = CascadeSearch(self._members, self._member_costs, self._true_classes)
                staged = (self._describe_cascade(search.find(agreement), agreement) for agreement in _AGREEMENTS)
                found["cascades"] = [cascade for cascade in staged if cascade]
                if self._targets is not None:
                    found["wanted"] = self._requested_cascade(search, *self._targets)
            if self._labelled and (weights := self._weights()) is not None:
                found["weights"] = weights
        return found

    @property
    def _unlabelled_metric_name(self) -> str:
        return "agreement" if self._scored or self._voted else "distance"

    def _choose_metric(self, truth: Array | None) -> Metric:
        """Return the metric against the labels, or against the full ensemble's predictions if there are none."""
        if self._scored:
            return Accuracy(predicted_classes(self._predictions) if truth is None else truth, scored=True)
        if self._voted:
            return Accuracy(self._predictions if truth is None else truth, scored=False)
        return RootMeanSquaredError(self._predictions if truth is None else truth)

    def _score(self, predictions: Array, losses: Losses) -> dict[str, Any]:
        found: dict[str, Any] = {"score": self._metric.score(losses)}
        if self._labelled and isinstance(self._metric, Accuracy) and self._scored:
            reliability = calibration(predictions, self._metric.truth)
            if reliability is not None:
                found |= {
                    "calibrationError": reliability.error,
                    "calibration": [list(place) for place in reliability.bins],
                }
        return found

    def _member(self, member: int) -> dict[str, Any]:
        own = self._members.values[member]
        predictions = softmax(own) if self._logits else own
        found = {"name": self._names[member], "secondsPerRow": self._costs[member]}
        found |= self._score(predictions, self._metric.losses(predictions))
        others = [i for i in range(len(self._names)) if i != member]
        if others and self._members.combinable:
            found["without"] = self._compare(self._metric.losses(self._members.combined(others)))
        return found

    def _compare(self, losses: Losses) -> dict[str, Any]:
        """Compare the losses of a variant with those of the full ensemble."""
        return {"score": self._metric.score(losses), "withinChance": is_within_chance(losses, self._losses)}

    def _disagreement(self) -> dict[str, Any]:
        """Return the pairwise disagreement: the share of differing classes, or the RMS distance of values."""
        values = self._members.values
        if self._scored or self._voted:
            labels = np.stack([predicted_classes(v) if self._scored else np.rint(v) for v in values])
            rows = (labels != labels[0]).reshape(len(labels), labels.shape[1], -1).any(axis=(0, 2))
            pairs = [[float((one != other).mean()) for other in labels] for one in labels]
            return {"rows": float(rows.mean()), "pairs": pairs}
        numbers = values.astype(np.float64)
        return {"pairs": [[float(np.sqrt(((one - other) ** 2).mean())) for other in numbers] for one in numbers]}

    def _frontier(self) -> Sequence[dict[str, Any]]:
        return [
            {"members": [self._names[i] for i in subset.members], "secondsPerRow": subset.cost}
            | self._compare(subset.losses)
            for subset in find_frontier(self._members, self._metric, self._costs)
        ]

    def _cascade(self) -> dict[str, Any]:
        """Return the cost of a cascade in which rows exit only when their class is certain."""
        weights = dict(zip(self._names, self._members.weights, strict=True))
        costs = dict(zip(self._names, self._costs, strict=True))
        stages = default_stages(self._members.combination.rule, weights, costs)
        ran, _ = simulate_exact_cascade(
            self._members, [[self._names.index(name) for name in stage] for stage in stages]
        )
        seconds = float(ran.mean(axis=1) @ np.array(self._costs))
        return {"membersPerRow": float(ran.sum(axis=0).mean()), "secondsPerRow": seconds}

    @property
    def _true_classes(self) -> Array | None:
        """The true classes, if they are known."""
        return self._metric.truth if self._labelled and isinstance(self._metric, Accuracy) else None

    def _describe_cascade(self, found: CalibratedCascade | None, agreement: float) -> dict[str, Any] | None:
        """Describe the cascade that was found for an agreement."""
        if found is None:
            return None
        predictions = cascade_outputs(self._members, found.stages, found.last)
        seconds = sum(
            self._member_costs[member].of(share)
            for stage, share in zip(found.stages, found.reached, strict=True)
            for member in stage
        )
        return {
            "agreement": agreement,
            "stages": [[self._names[member] for member in stage] for stage in found.stages],
            "thresholds": list(found.thresholds),
            "thresholdsOf": found.certainty.value,
            "reached": list(found.reached),
            "membersPerRow": sum(len(s) * share for s, share in zip(found.stages, found.reached, strict=True)),
            "secondsPerRow": seconds,
            "underLoad": None if found.eased is None else list(found.eased),
        } | self._compare(self._metric.losses(predictions))

    def _requested_cascade(self, search: CascadeSearch, agreement: float, eased: float | None) -> dict[str, Any]:
        """Describe the requested cascade, or the number of rows needed to find it."""
        # If both targets are equal, only the under-load thresholds were requested.
        keep_accuracy = agreement != eased and self._true_classes is not None
        found = self._describe_cascade(search.find(agreement, eased, keep_accuracy=keep_accuracy), agreement)
        if found is None:
            return {"agreement": agreement, "rowsNeeded": rows_needed(agreement)}
        return found | {"keepsAccuracy": keep_accuracy}

    def _weights(self) -> dict[str, Any] | None:
        weighted = self._members.weighted()
        found = None if weighted is None else find_weights(weighted, self._metric)
        if found is None:
            return None
        return {
            "rule": str(self._members.weighted_rule),
            "members": dict(zip(self._names, found.counts, strict=True)),
        } | self._compare(found.losses)
