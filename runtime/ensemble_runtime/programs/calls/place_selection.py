"""Chooses the faster of a member and the model's own method, from the live calls that run on both. Pure."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Hashable

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.programs.transforms.worker_interface import CallSample, Place

_TRIALS = 3
"""The first calls run in both places. The latest so many samples count, and the fastest, as noise only adds time."""
_LOSING_TRIALS = 2 * _TRIALS
"""A member loses only after so many. Its first calls allocate memory, and its kernels also run in their library."""
_SLOW_TRIAL_SECONDS = 0.05
"""A call that takes this long gets only two trials. Only a second one shows state that it leaves behind."""
_SHORT_CALL_SECONDS = 0.002
"""A shorter call is several times as slow when its code is not in the CPU's caches, as in the place that is not chosen.
Its samples therefore come in runs of `_TRIALS`, the first of which warms the caches."""
_MAX_TIME_RATIO = 0.95
"""A member must be faster than this, because the own method is always right."""
_SAMPLE_INTERVAL = 100
"""Between two samples, the chosen place computes for this multiple of the other one's time."""
_MAX_CALLS_BETWEEN_SAMPLES = 2000
_SHORTEST_SECONDS = 1e-6
_ROUTED_CALLS = 32
"""A method that no member wins is routed for so many calls at a time, among which are its samples."""


class PlaceSelection:
    """The choice for the calls of one member that have one size class."""

    def __init__(self) -> None:
        self._own_seconds: deque[float] = deque(maxlen=_TRIALS)
        self._member_seconds: deque[float] = deque(maxlen=_TRIALS)
        self.faster = Place.OWN_METHOD
        self._calls_until_sample = 0
        self._samples = 0
        self._samples_in_run = 0
        self.reason = CallOutcome.SLOWER
        """Why the own method is chosen, if it is: the latest sample was slower on the member, or did not fit it."""

    def choose(self) -> Place:
        """Return the place of the next call."""
        self._calls_until_sample -= 1
        return Place.BOTH if self._calls_until_sample < 0 else self.faster

    def get_seconds(self) -> tuple[float, float]:
        """Return the times that count, of the own method and of the member. There must have been a sample."""
        return min(self._own_seconds), min(self._member_seconds)

    def record(self, own_seconds: float, member_seconds: float | None) -> None:
        """Record a call that has run in both places. Without `member_seconds`, it did not fit the member."""
        self._own_seconds.append(max(own_seconds, _SHORTEST_SECONDS))
        self._member_seconds.append(math.inf if member_seconds is None else max(member_seconds, _SHORTEST_SECONDS))
        own, member = self.get_seconds()
        is_member_faster = member < _MAX_TIME_RATIO * own
        self.faster = Place.MEMBER if is_member_faster else Place.OWN_METHOD

        trials = _TRIALS if is_member_faster or member == math.inf else _LOSING_TRIALS
        if own >= _SLOW_TRIAL_SECONDS:
            trials = _TRIALS - 1
        is_short = min(own, member) < _SHORT_CALL_SECONDS and member < math.inf
        run_length = _TRIALS if is_short else 1
        self._samples += 1
        self._samples_in_run += 1
        if self._samples < trials or self._samples_in_run < run_length:
            return
        self._samples_in_run = 0
        # The attempt of a call that does not fit costs little.
        cost = 1.0 if member == math.inf else max(own / member, member / own)
        self._calls_until_sample = run_length * min(round(_SAMPLE_INTERVAL * cost), _MAX_CALLS_BETWEEN_SAMPLES)


class MethodPlaces:
    """The choices for all size classes of one method.

    Routing a call costs as much as a tenth of a tiny model. So while the member is slower for each size, the model gets
    its plain method back from time to time.
    """

    def __init__(self) -> None:
        self.selections: dict[Hashable, PlaceSelection] = defaultdict(PlaceSelection)
        self._is_member_useful = False
        self._slower_calls = 0

    def choose(self, size: Hashable) -> tuple[Place, CallOutcome]:
        """Return the place of the next call, and the reason in case that is the own method."""
        selection = self.selections[size]
        place = selection.choose()
        if place is Place.OWN_METHOD and selection.reason is CallOutcome.SLOWER and not self._is_member_useful:
            self._slower_calls += 1
            if self._slower_calls % _ROUTED_CALLS == 0:
                place = Place.PLAIN_METHOD
        return place, selection.reason

    def record(self, sample: CallSample) -> None:
        """Record a call that has run in both places."""
        selection = self.selections[sample.size]
        selection.record(sample.own_seconds, sample.member_seconds)
        selection.reason = sample.obstacle or CallOutcome.SLOWER
        self._is_member_useful = any(each.faster is Place.MEMBER for each in self.selections.values())
