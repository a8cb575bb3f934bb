"""The share of the rows that comes to each stage of a cascade, by what pods count.

It changes only when it has moved so far that another plan may be better, and never by chance.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

StageRatios = tuple[float, ...]
"""Of each stage, falling from 1."""

MIN_ROWS = 10_000
"""Rows to look at before anything is said of them."""
_MIN_RELATIVE_CHANGE = 0.2
"""So much more or less of a stage's work is worth another look."""
_NOISE_SIGMAS = 8.0
"""Standard deviations: both sides were drawn, and rows of a request are alike, which leaves chance more room."""
_RATIO_DIGITS = 3


def have_ratios_drifted(known: Sequence[float], seen: Sequence[float], rows: float = math.inf) -> bool:
    """Whether shares that were seen in so many rows differ from known ones by more than chance, and enough to matter.

    Who was planned without knowing any, or with those of other stages, was planned for all rows.
    """
    known = known if len(known) == len(seen) else (1.0,) * len(seen)
    return any(
        abs(before - now)
        > max(_MIN_RELATIVE_CHANGE * max(before, now), _NOISE_SIGMAS * math.sqrt(now * (1 - now) / rows))
        for before, now in zip(known, seen, strict=True)
    )


class StageRatioTracker:
    """The shares of every ensemble."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[int, ...]] = {}
        """By pod, what it counted last."""
        self._window: dict[str, list[int]] = {}
        """By ensemble, the rows that came to each stage since its shares were looked at."""
        self._known: dict[str, StageRatios] = {}

    def count(self, ensemble: str, pod: str, rows: Sequence[int]) -> bool:
        """Take note of what a pod has counted since its start, stage by stage; whether the shares are others now."""
        now, before = tuple(rows), self._last.get(pod)
        self._last[pod] = now
        if before is None or len(before) != len(now) or any(b > n for b, n in zip(before, now, strict=True)):
            return False  # seen for the first time, or its gateway has started anew
        window = self._window.get(ensemble, [])
        window = window if len(window) == len(now) else [0] * len(now)
        window = [sum(parts) for parts in zip(window, now, (-b for b in before), strict=True)]
        self._window[ensemble] = window
        return len(window) > 1 and window[0] >= MIN_ROWS and self._look(ensemble, window)

    def _look(self, ensemble: str, window: Sequence[int]) -> bool:
        # Rows on their way are not in the later stages yet, or no longer in the first: shares still fall.
        seen, least = list[float](), 1.0
        for rows in window:
            least = min(least, rows / window[0])
            seen.append(least)
        self._window[ensemble] = [0] * len(window)
        known = self._known.get(ensemble)
        if known is not None and not have_ratios_drifted(known, seen, window[0]):
            return False
        self._known[ensemble] = tuple(round(share, _RATIO_DIGITS) for share in seen)
        return True

    def of(self, ensemble: str) -> StageRatios:
        """Those to plan by; empty where too few rows have come."""
        return self._known.get(ensemble, ())

    def forget_all_but(self, ensembles: Collection[str], pods: Collection[str]) -> None:
        """Forget what belonged to objects that are gone."""
        for memory, alive in ((self._last, pods), (self._window, ensembles), (self._known, ensembles)):
            for uid in [uid for uid in memory if uid not in alive]:
                del memory[uid]
