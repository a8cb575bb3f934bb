"""Explains why the compiled kernel does not run a model's trees, for `save`, the server's log and `doctor`."""

from __future__ import annotations

from ensemble_runtime.models.backends.trees.model import Estimator
from ensemble_runtime.models.engines.trees.compiler import has_numba
from ensemble_runtime.util.installation import suggest_extras


def explain_missing_kernel(estimator: Estimator) -> str | None:
    """Return the cause and the remedy, or None if the kernel is available or the model has no trees for it."""
    if estimator.kernel_obstacle is not None:
        return estimator.kernel_obstacle
    if has_numba() or not _has_compilable_trees(estimator):
        return None
    return f"the compiled kernel for trees needs numba; {suggest_extras('numba')}"


def _has_compilable_trees(estimator: Estimator) -> bool:
    if estimator.read_forest is not None:
        return estimator.read_forest().fits_engines
    parts = () if estimator.nested_forests is None else estimator.nested_forests.parts
    return any(part.read_compilable_forest() is not None for part in parts)
