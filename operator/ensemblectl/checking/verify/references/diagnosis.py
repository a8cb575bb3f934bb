"""Finds the likely cause of a mismatch between a library and the server."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np

from ensemble_runtime.checks.differences import ValuePair
from ensemble_runtime.config import Member
from ensemblectl.checking.verify.references.libraries.base import Array, Outputs, Reference

_PROBE_ROWS = 16
"""The number of mismatched rows that a hypothesis must reproduce."""
_MAX_SHARE_OF_OTHERS = 0.5
"""A trait explains nothing if most of the matching rows have it too."""
_MAX_ROUNDING_FACTOR = 4
"""A reduced precision explains only a difference that is within this multiple of its tolerance."""


@dataclass(frozen=True)
class Mismatch:
    """The rows of one output, of which some differ."""

    member: Member
    reference: Reference
    rows: Array
    """The indices of all compared rows in the user's file."""
    values: ValuePair
    tolerance: float
    pair: Callable[[Outputs, Array], ValuePair]
    """Pairs other outputs of the library, for the given positions in `rows`, with the served ones."""

    @property
    def flags(self) -> Array:
        """Whether each row differs."""
        return self.values.find_mismatches(self.tolerance)


def find_cause(mismatch: Mismatch) -> str | None:
    """Return the column or the step that most likely causes a mismatch, if there is evidence for one."""
    for explain in (_explain_by_class_order, _explain_by_hypothesis, _explain_by_trait, _explain_by_precision):
        cause = explain(mismatch)
        if cause is not None:
            return cause
    return mismatch.reference.usual_cause


def _explain_by_class_order(mismatch: Mismatch) -> str | None:
    values = mismatch.values
    if values.class_axis is None:
        return None
    expected = np.sort(values.expected, values.class_axis)
    served = np.sort(values.served, values.class_axis)
    if replace(values, expected=expected, served=served).find_mismatches(mismatch.tolerance).any():
        return None
    own = f", which are {', '.join(mismatch.reference.classes[:8])}" if mismatch.reference.classes else ""
    return f"the classes are in another order; list the model's in the member's `classes`{own}"


def _explain_by_hypothesis(mismatch: Mismatch) -> str | None:
    """Introduce one fault at a time into the library's input, until its result equals the served one."""
    mismatched = np.flatnonzero(mismatch.flags)
    positions = mismatched[np.linspace(0, len(mismatched) - 1, min(len(mismatched), _PROBE_ROWS)).astype(int)]
    for hypothesis in mismatch.reference.list_hypotheses():
        try:
            values = mismatch.pair(hypothesis.predict(mismatch.rows[positions]), positions)
        except Exception:  # noqa: S112  # the library rejects this input, so the server did not pass it
            continue
        if not values.find_mismatches(mismatch.tolerance).any():
            return hypothesis.cause
    return None


def _explain_by_trait(mismatch: Mismatch) -> str | None:
    """Find a property that all mismatched rows have, and as few of the others as possible."""
    flags = mismatch.flags
    if flags.all():
        return None
    shares = {}
    for trait, has_trait in mismatch.reference.list_traits(mismatch.rows).items():
        if has_trait[flags].all():
            shares[trait] = float(has_trait[~flags].mean())
    if not shares or min(shares.values()) > _MAX_SHARE_OF_OTHERS:
        return None
    return f"all rows that differ {min(shares, key=shares.__getitem__)}"


def _explain_by_precision(mismatch: Mismatch) -> str | None:
    precision = mismatch.member.precision
    is_small = not mismatch.values.find_mismatches(_MAX_ROUNDING_FACTOR * mismatch.tolerance).any()
    if precision.full or not is_small:
        return None
    return f"the member computes in {precision}; verify it with `precision: FP32`"
