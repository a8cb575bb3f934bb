"""The whole evaluation, from what members and ensemble put out for held-out rows to one document."""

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
"""For which the report shows what a cascade would take."""


class EvaluatedMember(Schema):
    """A member, and what it costs."""

    name: str
    weight: float = Field(1.0, ge=0)
    seconds: float = Field(ge=0, description="Of a device, for a row.")
    batch_seconds: float = Field(0.0, ge=0, description="Those of a batch of one row; 0: not known.")
    batch_size: int = Field(1, ge=1, description="Rows of a full batch.")

    @property
    def cost(self) -> MemberCost:
        """What belongs to each row, and what to each batch."""
        fixed = (self.batch_seconds - self.seconds) / (1 - 1 / self.batch_size) if self.batch_size > 1 else 0.0
        fixed = min(max(fixed, 0.0), self.seconds * self.batch_size)
        return MemberCost(self.seconds - fixed / self.batch_size, fixed, self.batch_size)


class EvaluationRequest(Schema):
    """What to evaluate.

    `arrays` is a file of NumPy's with `members` (members, rows, *shape), `answers` (rows, *shape) as served, and, where
    it is known, `truth`: classes by their number, or numbers of the output's shape.
    """

    output: TensorSpec
    combination: Combination
    members: tuple[EvaluatedMember, ...] = Field(min_length=1)
    arrays: Path
    agreement: float | None = Field(None, gt=0.5, lt=1, description="Find a cascade for it.")
    eased: float | None = Field(None, gt=0.5, lt=1, description="Find its thresholds for this agreement, too.")


def evaluate(request: EvaluationRequest) -> dict[str, Any]:
    """Evaluate members, the ensemble, and the ensemble without each of them."""
    try:
        with np.load(request.arrays, allow_pickle=False) as file:
            arrays = {name: file[name] for name in file.files}
    except (OSError, ValueError) as error:
        raise ManifestError(f"{request.arrays}: {error}") from error
    return _Evaluation(request, arrays["members"], arrays["answers"], arrays.get("truth")).document()


class _Evaluation:
    def __init__(self, request: EvaluationRequest, values: Array, answers: Array, truth: Array | None) -> None:
        self._names = [member.name for member in request.members]
        self._costs = [member.seconds for member in request.members]
        self._asked = None if request.agreement is None else (request.agreement, request.eased)
        self._each = [member.cost for member in request.members]
        combination = request.combination
        self._members = MemberOutputs(values, tuple(member.weight for member in request.members), combination)
        self._output = request.output
        self._answers = answers
        self._labelled = truth is not None
        self._scored = combination.predictions is not Predictions.VALUES
        self._voted = not self._scored and request.output.labels and rule_traits(combination.rule).votes
        # Scores of members that are no probabilities yet.
        self._logits = combination.predictions is Predictions.LOGITS
        self._measure = self._measure_by(truth)
        self._losses = self._measure.losses(answers)

    def document(self) -> dict[str, Any]:
        """The report."""
        found: dict[str, Any] = {
            "rows": len(self._answers),
            "labelled": self._labelled,
            "measure": self._measure.name if self._labelled else self._agreement,
            "ensemble": self._judged(self._answers, self._losses) | {"secondsPerRow": sum(self._costs)},
            "members": [self._member(i) for i in range(len(self._names))],
            "disagreement": self._disagreement(),
        }
        if self._members.combinable:
            found["frontier"] = self._frontier()
            if len(self._names) > 1 and can_cascade(self._members.combination, self._output):
                found["cascade"] = self._cascade()
                search = CascadeSearch(self._members, self._each, self._right)
                staged = (self._staged(search.find(agreement), agreement) for agreement in _AGREEMENTS)
                found["cascades"] = [cascade for cascade in staged if cascade]
                if self._asked is not None:
                    found["wanted"] = self._wanted(search, *self._asked)
            if self._labelled and (weights := self._weights()) is not None:
                found["weights"] = weights
        return found

    @property
    def _agreement(self) -> str:
        return "agreement" if self._scored or self._voted else "distance"

    def _measure_by(self, truth: Array | None) -> Metric:
        """By what is right; where nobody says, by what the whole ensemble answers."""
        if self._scored:
            return Accuracy(predicted_classes(self._answers) if truth is None else truth, scored=True)
        if self._voted:
            return Accuracy(self._answers if truth is None else truth, scored=False)
        return RootMeanSquaredError(self._answers if truth is None else truth)

    def _judged(self, answers: Array, losses: Losses) -> dict[str, Any]:
        found: dict[str, Any] = {"score": self._measure.score(losses)}
        if self._labelled and isinstance(self._measure, Accuracy) and self._scored:
            trust = calibration(answers, self._measure.truth)
            if trust is not None:
                found |= {"calibrationError": trust.error, "calibration": [list(place) for place in trust.bins]}
        return found

    def _member(self, member: int) -> dict[str, Any]:
        own = self._members.values[member]
        answers = softmax(own) if self._logits else own
        found = {"name": self._names[member], "secondsPerRow": self._costs[member]}
        found |= self._judged(answers, self._measure.losses(answers))
        others = [i for i in range(len(self._names)) if i != member]
        if others and self._members.combinable:
            found["without"] = self._compared(self._measure.losses(self._members.combined(others)))
        return found

    def _compared(self, losses: Losses) -> dict[str, Any]:
        """Losses of another ensemble beside those of this one."""
        return {"score": self._measure.score(losses), "withinChance": is_within_chance(losses, self._losses)}

    def _disagreement(self) -> dict[str, Any]:
        """Which members part from which others: by the share of rows, or by the distance of their numbers."""
        values = self._members.values
        if self._scored or self._voted:
            said = np.stack([predicted_classes(v) if self._scored else np.rint(v) for v in values])
            rows = (said != said[0]).reshape(len(said), said.shape[1], -1).any(axis=(0, 2))
            pairs = [[float((one != other).mean()) for other in said] for one in said]
            return {"rows": float(rows.mean()), "pairs": pairs}
        numbers = values.astype(np.float64)
        return {"pairs": [[float(np.sqrt(((one - other) ** 2).mean())) for other in numbers] for one in numbers]}

    def _frontier(self) -> Sequence[dict[str, Any]]:
        return [
            {"members": [self._names[i] for i in subset.members], "secondsPerRow": subset.cost}
            | self._compared(subset.losses)
            for subset in find_frontier(self._members, self._measure, self._costs)
        ]

    def _cascade(self) -> dict[str, Any]:
        """What members a row needs where those that are left cannot change its class."""
        weights = dict(zip(self._names, self._members.weights, strict=True))
        costs = dict(zip(self._names, self._costs, strict=True))
        stages = default_stages(self._members.combination.rule, weights, costs)
        asked, _ = simulate_exact_cascade(
            self._members, [[self._names.index(name) for name in stage] for stage in stages]
        )
        seconds = float(asked.mean(axis=1) @ np.array(self._costs))
        return {"membersPerRow": float(asked.sum(axis=0).mean()), "secondsPerRow": seconds}

    @property
    def _right(self) -> Array | None:
        """The right classes, where they are known."""
        return self._measure.truth if self._labelled and isinstance(self._measure, Accuracy) else None

    def _staged(self, found: CalibratedCascade | None, agreement: float) -> dict[str, Any] | None:
        """The cascade that was found for an agreement."""
        if found is None:
            return None
        answers = cascade_outputs(self._members, found.stages, found.last)
        seconds = sum(
            self._each[member].of(share)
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
        } | self._compared(self._measure.losses(answers))

    def _wanted(self, search: CascadeSearch, agreement: float, eased: float | None) -> dict[str, Any]:
        """The cascade that was asked for, or how many rows it takes to find it."""
        # Where this is all that is asked for, it is what is enough under load.
        as_right = agreement != eased and self._right is not None
        found = self._staged(search.find(agreement, eased, as_right=as_right), agreement)
        if found is None:
            return {"agreement": agreement, "rowsNeeded": rows_needed(agreement)}
        return found | {"keepsAccuracy": as_right}

    def _weights(self) -> dict[str, Any] | None:
        weighted = self._members.weighted()
        found = None if weighted is None else find_weights(weighted, self._measure)
        if found is None:
            return None
        return {
            "rule": str(self._members.weighted_rule),
            "members": dict(zip(self._names, found.counts, strict=True)),
        } | self._compared(found.losses)
