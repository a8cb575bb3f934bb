"""Accelerates the scikit-learn estimators of a `predict` function that have no member.

Their arguments or results do not fit tensors, as for a separate `transform` or a sparse matrix. They get the steps that
a member's engines would (`engines.pipelines`), directly on the function's own arguments. The own method runs instead:

- if the estimator or the library's settings have changed;
- for the first calls with each schema and for later samples, which are compared and timed;
- whenever the steps raise, so every error is the library's.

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
from typing import TYPE_CHECKING, Any

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.trees.composites import list_outermost_estimators
from ensemble_runtime.programs.calls.place_selection import PlaceSelection
from ensemble_runtime.programs.functions.predict.methods import Method, is_routed, route_method
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.transforms.worker_interface import Place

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
        for name, method in methods.items():
            route_method(estimator, name, GuardedCall(type(estimator).__name__, method, state, calls))
        logger.info("a %s without a member is accelerated in %s", type(estimator).__name__, ", ".join(methods))
    return has_trees


class GuardedCall:
    """The handler of one method of one estimator."""

    def __init__(self, name: str, method: DirectMethod, state: ModelState, calls: DirectCalls) -> None:
        self._name = name
        self._method = method
        self._state = state
        self._calls = calls
        self._selections: dict[Hashable, PlaceSelection] = {}
        self._is_switched_off = False

    def __call__(self, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if _thread.is_in_call:
            return own(*args, **kwargs)
        _thread.is_in_call = True
        try:
            is_plain_call = len(args) == 1 and not kwargs
            if is_plain_call and not self._is_switched_off:
                return self._call(own, args[0])
            self._calls.count_call(self._name, CallOutcome.SWITCHED_OFF if is_plain_call else CallOutcome.ARGUMENTS)
            return own(*args, **kwargs)
        finally:
            _thread.is_in_call = False

    def _call(self, own: Method, features: Any) -> Any:
        selection = self._find_selection(features)
        if selection is None:
            output = CallOutcome.ARGUMENTS
        elif (place := selection.choose()) is Place.BOTH:
            return self._sample(selection, own, features)
        else:
            output = self._try_steps(features) if place is Place.MEMBER else selection.reason
        is_served = type(output) is not CallOutcome
        self._calls.count_call(self._name, CallOutcome.ENGINE if is_served else output)
        return output if is_served else own(features)

    def _find_selection(self, features: Any) -> PlaceSelection | None:
        schema = self._method.describe_schema(features)
        if schema is not None and schema not in self._selections and len(self._selections) < _MAX_SCHEMAS:
            self._selections[schema] = PlaceSelection()
        return self._selections.get(schema)

    def _try_steps(self, features: Any) -> Any:
        """Return the output of the steps, or else the `CallOutcome` that says why they have none."""
        with suppress(Exception):  # the library decides whether the input is invalid, and with which error
            return self._method(features) if self._state.is_unchanged() else CallOutcome.MODEL_CHANGED
        return CallOutcome.DOMAIN

    def _sample(self, selection: PlaceSelection, own: Method, features: Any) -> Any:
        """Return the own method's output. If that raises, the schema remains unverified."""
        started = time.process_time()
        output = self._try_steps(features)
        obstacle = output if type(output) is CallOutcome else None
        self._calls.count_call(self._name, obstacle or CallOutcome.SAMPLE)
        switched = time.process_time()
        expected = own(features)
        selection.record(time.process_time() - switched, None if obstacle else switched - started)
        selection.reason = obstacle or CallOutcome.SLOWER
        if obstacle is None and not self._method.is_same_output(output, expected):
            self._is_switched_off = True
            logger.warning("a %s now runs in its library, because its steps had another result", self._name)
        return expected
