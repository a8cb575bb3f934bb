"""A cascade whose stages the planner chooses."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class OpenStages:
    """A two-stage cascade whose first stage holds most of the weight. The planner assigns the members."""

    rule: str
    weights: tuple[float, ...]
    """Member weights, in the problem's order."""
    further: float
    """Fraction of rows that reach the second stage, assumed independent of the members in the first."""
