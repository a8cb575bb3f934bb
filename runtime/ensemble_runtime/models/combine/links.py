"""Link functions, which map a combined value from the scale of training to the scale of the target."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

from ensemble_runtime.config import Link
from ensemble_runtime.models.combine.rules.base import Array

_FUNCTIONS: Mapping[Link, Callable[[Array], Array]] = {
    Link.EXP: np.exp,
    Link.EXPM1: np.expm1,
    Link.EXP10: lambda values: np.power(10, values),
}


def apply_link(link: Link | None, values: Array) -> Array:
    """Return the values on the scale of the target. A result that the datatype cannot hold is infinite."""
    if link is None:
        return values
    with np.errstate(over="ignore"):
        return _FUNCTIONS[link](values)
