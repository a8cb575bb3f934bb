"""Detects that a model may have changed within a compiled library, where no snapshot can see it.

Only a method of the library can make such a change, as `load_model` and `update` do. So each public method that is not
known to only read is wrapped, for the life of the process, and its call counts as a change before it runs.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import cache, wraps
from types import FunctionType
from typing import Any

_BOOSTERS = {"catboost": "_CatBoostBase", "lightgbm": "Booster", "xgboost": "Booster"}
"""The class of each library that holds the compiled model."""
# fmt: off
_READING_PREFIXES = (
    "attr", "calc_", "compare", "copy", "create_metric_calcer", "current_iteration", "dump_", "eval", "feature_",
    "free_", "get_", "inplace_predict", "is_", "iterate_", "lower_bound", "model_to_string", "num_", "plot_", "predict",
    "save_", "score", "staged_predict", "trees_to_dataframe", "upper_bound", "virtual_ensembles_predict",
)
# fmt: on
KERAS_PACKAGES = frozenset(("keras", "tf_keras"))
_KERAS_WRITERS = ("assign", "fit", "load_weights", "set_state_tree", "set_weights", "train_on_batch")
"""TensorFlow and JAX hold the weights. A prediction calls many other public methods, so only these count."""


class _Writes:
    """The number of the calls that may have changed one object."""

    count = 0


_writes: weakref.WeakValueDictionary[int, _Writes] = weakref.WeakValueDictionary()
"""By the `id` of each watched object. Its `NativeState` keeps both alive."""


class NativeState:
    """A snapshot of the boosters and the Keras objects among some objects."""

    def __init__(self, objects: Iterable[Any]) -> None:
        self._objects = [value for value in objects if _watch_class(type(value))]
        self._writes = [_writes.setdefault(id(value), _Writes()) for value in self._objects]
        self._count = self._count_writes()

    def _count_writes(self) -> int:
        return sum([writes.count for writes in self._writes])

    def is_unchanged(self) -> bool:
        """Return whether no method that may write has been called since the snapshot."""
        return not self._writes or self._count_writes() == self._count


def _get_package(owner: type) -> str:
    return str(owner.__module__).partition(".")[0]


def _watch_class(owner: type) -> bool:
    """Wrap the methods that a class inherits from such a library, and return whether it has any."""
    packages = {_get_package(base) for base in owner.__mro__}
    if packages.isdisjoint(_BOOSTERS) and packages.isdisjoint(KERAS_PACKAGES):
        return False
    is_booster = any(_BOOSTERS.get(_get_package(base)) == base.__name__ for base in owner.__mro__)
    libraries = _BOOSTERS.keys() if is_booster else KERAS_PACKAGES
    bases = [base for base in owner.__mro__ if _get_package(base) in libraries]
    for base in bases:
        _wrap_methods(base)
    return bool(bases)


@cache
def _wrap_methods(owner: type) -> None:
    is_keras = _get_package(owner) in KERAS_PACKAGES
    for name, method in list(vars(owner).items()):
        may_write = name.startswith(_KERAS_WRITERS) if is_keras else not name.startswith(("_", *_READING_PREFIXES))
        if may_write and isinstance(method, FunctionType):
            setattr(owner, name, _count_calls(method))


def _count_calls(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def count_call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        writes = _writes.get(id(self))
        if writes is not None:
            writes.count += 1
        return method(self, *args, **kwargs)

    return count_call
