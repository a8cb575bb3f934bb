"""The default check of an analysis: how far each key of the results has moved, and the limits for that. Pure.

A refitted model changes nearly every value a little, so counting equal rows cannot separate it from a broken one.
Instead, the distance between two versions on the same record is divided by their distance on different records, as in
Cohen's kappa. That ratio is 0 for equal versions and about 1 for unrelated ones, whatever the unit, and however rare a
class is. `benchmarks/workloads/analysis.py` has the evidence for the limits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from statistics import NormalDist
from typing import Annotated

from pydantic import Field

from ensemble_runtime.config.base import Schema

MAX_DIFFERENCES = 768
MAX_KEY_LENGTH = 96
RARE_SHARE = 0.05
"""A class is rare if it has less than this share of the records."""

_Sum = Annotated[float, Field(allow_inf_nan=False)]


class Measure(StrEnum):
    """What a `Difference` compares."""

    FLOATS = "floats"
    INTEGERS = "integers"
    LABELS = "labels"
    RANKING = "ranking"
    PRESENCE = "presence"
    CLASS = "class"
    """The rows that have one label in the current version. `paired` counts those that the candidate takes from it."""


_LIMITS = {
    Measure.FLOATS: 0.35,
    Measure.INTEGERS: 0.45,
    Measure.LABELS: 0.65,
    Measure.RANKING: 0.5,
    Measure.PRESENCE: 0.65,
    Measure.CLASS: 0.75,
}
_PROBABILITY_LIMIT = 0.45
_VARIED_LABELS_LIMIT = 0.45
"""For labels on which most unrelated records differ. Only a rare label needs the higher limit."""
_SHIFT_LIMIT = 0.2
_FLAG_SHIFT_LIMIT = 0.4
"""A rare flag reaches it if it is set 2.3 times as often."""
_MEMBER_LIMIT = 0.85
_MIN_VARIED_SHARE = 0.6
"""Two balanced labels differ on half of the pairs of records, and stay below this."""
_MAX_NOISE = 0.3
"""A key is random, as a request's ID is, if repeating the current version causes this share of its difference."""
_MAX_LOST_SHARE = 0.4
"""If more rows change their label, the values are quantities or IDs, and single classes are not checked."""
_MIN_EVENTS = 4
"""Fewer changed rows than this are no evidence, unless they are most of the rows."""
_TESTS = 10
"""The error rate is divided by this, because several keys are tested repeatedly."""


class Difference(Schema):
    """The summed distances of one key. It holds no value of a request or a result."""

    key: str = Field(max_length=MAX_KEY_LENGTH)
    measure: Measure
    member: str = Field("", max_length=63, description="Empty for the results of the ensemble.")
    label: int = Field(0, description="For a class: a short hash, by which the sums of several pods are matched.")
    rows: int = Field(0, ge=0)
    varying_rows: int = Field(0, ge=0, description="Rows that show that the key is not a constant, such as a version.")
    unit_rows: int = Field(0, ge=0, description="Rows whose numbers lie within 0 and 1: probabilities, or flags.")
    near_rows: int = Field(0, ge=0, description="For a class of integers: the lost rows that got a nearby integer.")
    paired: _Sum = Field(0, ge=0, description="Between the versions, on the same record.")
    squares: _Sum = Field(0, ge=0, description="The same, with each distance squared.")
    shift: _Sum = Field(0, description="The same for numbers, with their signs.")
    unpaired: _Sum = Field(0, ge=0, description="Between the versions, on different records.")
    noise: _Sum = Field(0, ge=0, description="Between two runs of the current version, on the same record.")

    @property
    def ratio(self) -> float:
        """The difference, relative to that of unrelated records."""
        return self.paired / max(self.unpaired, self.paired) if self.paired else 0.0

    @property
    def shift_ratio(self) -> float:
        """The part of `ratio` that has one direction."""
        return self.ratio * abs(self.shift) / self.paired if self.paired else 0.0

    @property
    def _shift_limit(self) -> float:
        """A key that mostly has one value, such as 0 or a limit, shows only a tail, which a refit moves further."""
        constant_share = 1 if self._has_flags else 1 - self.varying_rows / max(1, self.rows)
        return round(_SHIFT_LIMIT + constant_share * (_FLAG_SHIFT_LIMIT - _SHIFT_LIMIT), 2)

    @property
    def _has_flags(self) -> bool:
        return self.measure is Measure.INTEGERS and self.unit_rows == self.rows

    @property
    def _are_labels_varied(self) -> bool:
        return self.unpaired > _MIN_VARIED_SHARE * self.rows

    @property
    def limit(self) -> float:
        """The largest `ratio` that passes."""
        if self.member:
            return _MEMBER_LIMIT
        if self.measure is Measure.FLOATS and self.unit_rows == self.rows:
            return _PROBABILITY_LIMIT
        if self.measure is Measure.LABELS and self._are_labels_varied:
            return _VARIED_LABELS_LIMIT
        return _LIMITS[Measure.LABELS if self._has_flags else self.measure]

    @property
    def load(self) -> float:
        """The multiple of its limit that the difference has reached."""
        return max(self.ratio / self.limit, 0 if self.member else self.shift_ratio / self._shift_limit)

    @property
    def events(self) -> float:
        """The effective number of rows that cause the difference (Kish). One outlier counts as one."""
        return self.paired * (self.paired / self.squares) if self.squares else 0.0

    @property
    def moves_nearby(self) -> bool:
        """For a class: whether most of its lost rows got a nearby integer."""
        return 2 * self.near_rows > self.paired

    @property
    def is_prediction(self) -> bool:
        """Whether the key depends on the record, and on nothing else."""
        return self.varying_rows > 0 and self.noise <= _MAX_NOISE * self.paired

    @property
    def is_excessive(self) -> bool:
        """Whether the estimate is above the limit."""
        affects_most_rows = self.measure not in (Measure.CLASS, Measure.PRESENCE) and 2 * self.events > self.rows
        return self.load > 1 and (self.events >= _MIN_EVENTS or affects_most_rows)

    def is_within(self, key: str) -> bool:
        """Return whether it belongs to a key, or to a part of that."""
        return self.key == key or self.key.startswith((f"{key}.", f"{key}[", f"{key} ("))

    def is_significant(self, confidence: float) -> bool:
        """Return whether chance does not explain the excess, by a normal approximation."""
        # Lost rows are binomial, and other sums are taken for compound Poisson.
        variance = 1 - self.limit if self.measure is Measure.CLASS else 1
        quantile = NormalDist().inv_cdf(1 - (1 - confidence) / _TESTS)
        return self.load > 1 + quantile * math.sqrt(variance / self.events)

    def describe(self) -> str:
        """Name the key, its difference and its limit."""
        if self.member:
            return f"member '{self.member}' differs by {self.ratio:.2f} (limit {_MEMBER_LIMIT:g})"
        limit = self.limit
        if self.measure is Measure.CLASS:
            return f"one class of '{self.key}' loses {self.paired:,.0f} of its {self.rows:,} rows (limit {limit:.0%})"
        if self.ratio <= limit and self.shift_ratio > self._shift_limit:
            direction = "higher" if self.shift > 0 else "lower"
            return f"'{self.key}' is {direction} by {self.shift_ratio:.2f} (limit {self._shift_limit:g})"
        subject = f"the presence of '{self.key}'" if self.measure is Measure.PRESENCE else f"'{self.key}'"
        return f"{subject} differs by {self.ratio:.2f} (limit {limit:g})"


_SUMMED_FIELDS = ("rows", "varying_rows", "unit_rows", "near_rows", "paired", "squares", "shift", "unpaired", "noise")


def pool_differences(parts: Iterable[Difference]) -> tuple[Difference, ...]:
    """Add the sums that belong to the same key."""
    pooled: dict[tuple[str, str, Measure, int], Difference] = {}
    for part in parts:
        identity = part.member, part.key, part.measure, part.label
        if identity in pooled:
            sums = {name: getattr(pooled[identity], name) + getattr(part, name) for name in _SUMMED_FIELDS}
            pooled[identity] = part.model_copy(update=sums)
        elif len(pooled) < MAX_DIFFERENCES:
            pooled[identity] = part
    return tuple(pooled.values())


def select_predictions(differences: Sequence[Difference]) -> list[Difference]:
    """Return the differences that the limits apply to: the results before the members, and the largest first."""
    by_key: dict[tuple[str, str], list[Difference]] = {}
    for difference in differences:
        by_key.setdefault((difference.member, difference.key), []).append(difference)
    selected: list[Difference] = []
    for parts in by_key.values():
        selected += _select_measures(_merge_numbers(parts))
    return sorted(selected, key=lambda difference: (bool(difference.member), -difference.load))


def _select_measures(parts: Sequence[Difference]) -> Iterator[Difference]:
    classes = [part for part in parts if part.measure is Measure.CLASS]
    measures = {part.measure: part for part in parts if part.is_prediction}  # a class has no varying rows
    has_lists = any(part.measure is Measure.RANKING for part in parts)
    if Measure.INTEGERS in measures and Measure.RANKING in measures:
        # A list of integers holds either IDs or quantities, and a refit is close only by the right measure.
        del measures[max(Measure.INTEGERS, Measure.RANKING, key=lambda measure: measures[measure].load)]
    yield from measures.values()
    if Measure.RANKING in measures:
        # The class is the first item. Items come and go, so only one that often leads is checked.
        yield from (part for part in classes if part.rows >= RARE_SHARE * measures[Measure.RANKING].rows)
    elif measures and not has_lists:
        yield from _select_classes(classes)


def _select_classes(classes: Sequence[Difference]) -> Iterator[Difference]:
    lost_rows = sum(part.paired for part in classes)
    if lost_rows > _MAX_LOST_SHARE * sum(part.rows for part in classes):
        return
    are_ordered = _are_ordered(classes)
    for part in classes:
        if not (are_ordered and part.moves_nearby):
            yield part


def _merge_numbers(parts: Sequence[Difference]) -> Sequence[Difference]:
    """Join the integers and the floats of a key, such as those of `max(0, x)`. Either alone has too narrow a range."""
    if not {Measure.INTEGERS, Measure.FLOATS} <= {part.measure for part in parts}:
        return parts
    has_lists = any(part.measure is Measure.RANKING for part in parts)
    dropped = (Measure.RANKING, Measure.CLASS) if has_lists else ()  # integers among floats are no IDs
    merged = []
    for part in parts:
        if part.measure is Measure.INTEGERS:
            merged.append(part.model_copy(update={"measure": Measure.FLOATS}))
        elif part.measure not in dropped:
            merged.append(part)
    return pool_differences(merged)


def _are_ordered(classes: Sequence[Difference]) -> bool:
    """Return whether integers are a scale, on which rows move to nearby values, and not the codes of classes.

    This is a sign test at two standard deviations. Each value has one vote, so two swapped neighbors do not pass it.
    """
    changed = [part for part in classes if part.paired]
    near = sum(part.moves_nearby for part in changed)
    far = len(changed) - near
    return near - far >= 2 * math.sqrt(len(changed))
