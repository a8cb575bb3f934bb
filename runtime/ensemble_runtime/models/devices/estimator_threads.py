"""Replaces the thread counts that estimators have kept from their training, such as `n_jobs=16`.

Such a count overrides the size of the process's thread pools. Changing it changes no prediction.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import numpy as np

_BOOSTER_LIBRARIES = {"lightgbm", "xgboost"}
_BOOSTER_ALIASES = ("num_threads", "num_thread", "nthread", "nthreads")
"""Other names of `n_jobs`, which take precedence over it."""


def limit_estimator_threads(root: object, threads: int) -> None:
    """Limit every estimator that an object refers to, at any depth and also through the closures of functions."""
    for value in _walk_objects(root):
        kind = type(value)
        if kind.__module__ == "xgboost.core" and kind.__name__ == "Booster":
            value.set_param("nthread", threads)
        elif hasattr(kind, "get_params"):
            _limit_estimator(value, threads)


def _limit_estimator(estimator: Any, threads: int) -> None:
    attributes = getattr(estimator, "__dict__", {})
    if "n_jobs" not in attributes:
        return

    libraries = {base.__module__.partition(".")[0] for base in type(estimator).__mro__}
    if libraries.isdisjoint(_BOOSTER_LIBRARIES):
        # joblib starts its workers for each call and polls them, which takes longer than most batches.
        if attributes["n_jobs"] is not None:
            attributes["n_jobs"] = 1
        return

    attributes["n_jobs"] = threads
    for alias in _BOOSTER_ALIASES:
        if alias in attributes:
            estimator.set_params(**{alias: threads})


def _walk_objects(root: object) -> Iterator[Any]:
    """Yield an object and the containers and instances that it refers to, but nothing within imported modules."""
    # Types are tested with `type`, because `isinstance` runs the code of proxies.
    modules = [module for module in list(sys.modules.values()) if type(module) is ModuleType]
    seen = {id(vars(module)) for module in modules}
    pending = [root]
    while pending:
        value = pending.pop()
        if id(value) in seen or issubclass(type(value), type | ModuleType):
            continue
        seen.add(id(value))
        yield value
        pending += _list_children(value)


def _list_children(value: Any) -> list[Any]:
    is_object_array = type(value) is np.ndarray and value.dtype == object
    children = value.ravel().tolist() if is_object_array else gc.get_referents(value)
    # A vocabulary or a table holds millions of scalars.
    return [child for child in children if type(child) not in (str, int, float)]
