"""Tells from audited requests when fewer answers than promised have the whole ensemble's class, beyond chance."""

from __future__ import annotations

import math

ALARM_THRESHOLD = math.log(1e5)
"""Evidence for a drift: by chance it comes up once in 100,000 audited requests at the most."""

_MAX_SEEN_INPUTS = 4096
"""Requests that are known again."""


class DriftDetector:
    """Gathers evidence against a promise, request by request, so that it can be looked at after each of them.

    For a request of which a share x disagrees it grows by log(1 + x - d), d being the share that may: on average it
    falls while the promise is kept. It never goes below 0, so that good times do not hide bad ones: Page's CUSUM, whose
    false alarms Lorden bounds ("Procedures for reacting to a change in distribution", 1971). Rows of one request are
    often alike, so that a request counts as one; and one that a client repeats, as those do that watch a server, counts
    once.
    """

    def __init__(self, agreement: float) -> None:
        self._allowed = 1 - agreement
        self.evidence = 0.0
        self._known: dict[int, None] = {}

    def note(self, disagreeing: float, inputs: int) -> bool:
        """Count a request of which this share of the rows disagrees; returns whether the promise is broken.

        Args:
            disagreeing: Of its rows.
            inputs: Their hash.
        """
        if inputs in self._known:
            return False
        if len(self._known) == _MAX_SEEN_INPUTS:
            del self._known[next(iter(self._known))]
        self._known[inputs] = None
        self.evidence = max(0.0, self.evidence + math.log1p(disagreeing - self._allowed))
        if self.evidence < ALARM_THRESHOLD:
            return False
        self.evidence = 0.0
        return True
