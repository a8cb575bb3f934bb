"""The rules by which `init` decides what the models return. Pure.

A rule is a function from evidence to a decision, or to None if the evidence does not concern it. The decision holds its
reason, and whether it is a guess. A rule raises an `EnsembleError` if the evidence is contradictory. Each question has
an ordered list of rules, and the first decision wins:

- `layouts.LAYOUT_RULES`: is this model an object detector, and which outputs hold its boxes?
- `kinds.KIND_RULES`: what kind of output is this?

Rules change nothing and print nothing. The package `outputs` turns their decisions into manifest fields and messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

_Evidence = TypeVar("_Evidence")
_Decision = TypeVar("_Decision")


def apply_rules(rules: Iterable[Callable[[_Evidence], _Decision | None]], evidence: _Evidence) -> _Decision | None:
    """Return the decision of the first rule that makes one."""
    for rule in rules:
        decision = rule(evidence)
        if decision is not None:
            return decision
    return None
