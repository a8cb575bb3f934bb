"""Accelerates the scikit-learn estimators of a `predict` function that have no member.

Their arguments or results do not fit tensors, as for a separate `transform` or a sparse matrix. They get the steps that
a member's engines would (`engines.pipelines`), directly on the function's own arguments. `call_guarded` guards them as
it does a member. The steps skip the library's validation, so the first calls with each schema are samples, and the own
method runs if the library's settings have changed.

An estimator with the user's code in it stays in the library, which calls its accelerated parts. The calls are counted
by the name of the estimator's class, because the workers know no other.
"""

from __future__ import annotations

import gc
import logging
import sys
import threading
import time
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.trees.composites import list_outermost_estimators
from ensemble_runtime.programs.calls.place_selection import MethodPlaces
from ensemble_runtime.programs.functions.predict.guarded_calls import GuardedMethod, call_guarded
from ensemble_runtime.programs.functions.predict.methods import Method, is_routed, route_method
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.transforms.worker_interface import CallGuard, CallSample, Place

if TYPE_CHECKING:
    from ensemble_runtime.models.engines.pipelines.direct import DirectMethod

logger = logging.getLogger(__name__)

_MAX_SCHEMAS = 64
_SEARCHED_RECORDS = (2, 8, 64, 512)
"""The search is repeated before these records, for estimators that the code loads on their first use."""


class _ThreadState(threading.local):
    is_in_call = False
    """A method that another one calls must be the library's, or no comparison would be independent."""


_thread = _ThreadState()


class DirectCalls:
    """Finds the estimators of one program, and routes their methods for the life of the process."""

    def __init__(self) -> None:
        self._seen: dict[int, Any] = {}
        self._records = 0
        self.count_call: Callable[[str, CallOutcome], None] = lambda *_: None
        """Each worker sets it after the fork."""

    def attach_estimators(self, *, compiles_trees: bool) -> bool:
        """Route the new estimators among the objects that are not frozen. Return whether any has trees to compile."""
        if "sklearn.base" not in sys.modules:
            return False
        has_trees = False
        for estimator in self._take_new_estimators():
            try:
                has_trees |= _attach(estimator, self, compiles_trees=compiles_trees)
            except Exception as error:  # the libraries may raise anything, and the own method still serves
                logger.info("a %s runs in its library: %s", type(estimator).__name__, summarize_error(error))
        self._take_new_estimators()  # the copies that the steps hold
        return has_trees

    def _take_new_estimators(self) -> list[Any]:
        found = list_outermost_estimators(gc.get_objects(), lambda model: id(model) in self._seen or is_routed(model))
        self._seen.update({id(estimator): estimator for estimator in found})
        return found

    def begin_record(self) -> bool:
        """Search again if that is due. Return whether a later record may be."""
        self._records += 1
        if self._records in _SEARCHED_RECORDS:
            self.attach_estimators(compiles_trees=False)  # no request waits for a compiler
        return self._records < _SEARCHED_RECORDS[-1]


def _attach(estimator: Any, calls: DirectCalls, *, compiles_trees: bool) -> bool:
    from ensemble_runtime.models.engines.pipelines.direct import compile_methods  # it imports scikit-learn and pandas

    methods, has_trees = compile_methods(estimator, compiles_trees=compiles_trees)
    if methods:
        state = ModelState(estimator)
        for name, steps in methods.items():
            target = GuardedMethod(type(estimator).__name__, name, state)
            route_method(estimator, name, GuardedCall(target, steps, calls))
        logger.info("a %s without a member is accelerated in %s", type(estimator).__name__, ", ".join(methods))
    return has_trees


class GuardedCall(CallGuard):
    """The handler of one method of one estimator, and its guard. The size class of a call is its schema."""

    served = CallOutcome.ENGINE
    read_clock = staticmethod(time.process_time)  # other processes share the core

    def __init__(self, target: GuardedMethod, steps: DirectMethod, calls: DirectCalls) -> None:
        self._target = target
        self._steps = steps
        self._calls = calls
        self._places = MethodPlaces()
        self._is_switched_off = False

    def __call__(self, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if _thread.is_in_call:
            return own(*args, **kwargs)
        _thread.is_in_call = True
        try:
            is_plain_call = len(args) == 1 and not kwargs
            schema = self._steps.describe_schema(args[0]) if is_plain_call else None
            call_steps = partial(self._try_steps, args)
            return call_guarded(self, self._target, schema, call_steps, partial(own, *args, **kwargs))
        finally:
            _thread.is_in_call = False

    def _try_steps(self, args: tuple[Any, ...]) -> Any:
        with suppress(Exception):  # the library decides whether the input is invalid, and with which error
            return self._steps(*args)
        return CallOutcome.DOMAIN

    def choose_place(self, member: str, size: Hashable) -> Place:
        """See `CallGuard.choose_place`."""
        schemas = self._places.selections
        is_untracked = size not in schemas and len(schemas) >= _MAX_SCHEMAS
        if self._is_switched_off:
            place, reason = Place.OWN_METHOD, CallOutcome.SWITCHED_OFF
        elif size is None or is_untracked:
            place, reason = Place.OWN_METHOD, CallOutcome.ARGUMENTS
        else:
            place, reason = self._places.choose(size)
        if place is Place.OWN_METHOD or place is Place.PLAIN_METHOD:
            self.count_call(member, reason)
        return place

    def record_sample(self, sample: CallSample) -> bool:
        """See `CallGuard.record_sample`. The steps return tables and sparse matrices, whose labels count too."""
        self._places.record(sample)
        if sample.obstacle is None and not self._steps.is_same_output(sample.actual, sample.expected):
            self.switch_off(sample.member, "its steps had another result")
        return False  # the library's own object is at hand

    def handle_missed_error(self, member: str) -> None:
        """The steps skip the library's validation. Its error only leaves this schema unverified."""

    def switch_off(self, member: str, reason: str) -> None:
        """See `CallGuard.switch_off`."""
        self._is_switched_off = True
        logger.warning("a %s now runs in its library, because %s", member, reason)

    def count_call(self, member: str, outcome: CallOutcome) -> None:
        """See `CallGuard.count_call`."""
        self._calls.count_call(member, outcome)
