"""Accelerates the scikit-learn estimators of a `predict` function that have no member.

Their arguments or results do not fit tensors, as for a separate `transform` or a sparse matrix. They get the steps that
a member's engines would (`engines.pipelines`), directly on the function's own arguments. The own method runs instead:

- if the estimator or the library's settings have changed;
- for the first calls with each schema and for later samples, which are compared and timed;
- whenever the steps raise, so every error is the library's.

An estimator with the user's code in it stays in the library, which calls its accelerated parts.
"""

from __future__ import annotations

import gc
import logging
import sys
import threading
import time
from collections.abc import Hashable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.backends.trees.composites import list_outermost_estimators
from ensemble_runtime.functions.predict.methods import Method, is_routed, route_method
from ensemble_runtime.functions.predict.state import ModelState
from ensemble_runtime.transforms.records import Place
from ensemble_runtime.workers.transform.place_selection import PlaceSelection

if TYPE_CHECKING:
    from ensemble_runtime.engines.pipelines.direct import DirectMethod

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

    def attach_estimators(self, *, compiles_trees: bool) -> bool:
        """Route the new estimators among the objects that are not frozen. Return whether any has trees to compile."""
        if "sklearn.base" not in sys.modules:
            return False
        has_trees = False
        for estimator in self._take_new_estimators():
            try:
                has_trees |= _attach(estimator, compiles_trees=compiles_trees)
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


def _attach(estimator: Any, *, compiles_trees: bool) -> bool:
    from ensemble_runtime.engines.pipelines.direct import compile_methods  # it imports scikit-learn and pandas

    methods, has_trees = compile_methods(estimator, compiles_trees=compiles_trees)
    if methods:
        state = ModelState(estimator)
        for name, method in methods.items():
            route_method(estimator, name, GuardedCall(f"{type(estimator).__name__}.{name}", method, state))
        logger.info("a %s without a member is accelerated in %s", type(estimator).__name__, ", ".join(methods))
    return has_trees


class GuardedCall:
    """The handler of one method of one estimator."""

    def __init__(self, name: str, method: DirectMethod, state: ModelState) -> None:
        self._name = name
        self._method = method
        self._state = state
        self._selections: dict[Hashable, PlaceSelection] = {}
        self._is_switched_off = False

    def __call__(self, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if _thread.is_in_call:
            return own(*args, **kwargs)
        _thread.is_in_call = True
        try:
            is_plain_call = len(args) == 1 and not kwargs and not self._is_switched_off
            return self._call(own, args[0]) if is_plain_call else own(*args, **kwargs)
        finally:
            _thread.is_in_call = False

    def _call(self, own: Method, features: Any) -> Any:
        selection = self._find_selection(features)
        place = Place.OWN_METHOD if selection is None else selection.choose()
        if place is Place.BOTH:
            assert selection is not None
            return self._sample(selection, own, features)
        output = self._try_steps(features) if place is Place.MEMBER else None
        return own(features) if output is None else output

    def _find_selection(self, features: Any) -> PlaceSelection | None:
        schema = self._method.describe_schema(features)
        if schema is not None and schema not in self._selections and len(self._selections) < _MAX_SCHEMAS:
            self._selections[schema] = PlaceSelection()
        return self._selections.get(schema)

    def _try_steps(self, features: Any) -> Any | None:
        with suppress(Exception):  # the library decides whether the input is invalid, and with which error
            return self._method(features) if self._state.is_unchanged() else None
        return None

    def _sample(self, selection: PlaceSelection, own: Method, features: Any) -> Any:
        """Return the own method's output. If that raises, the schema remains unverified."""
        started = time.process_time()
        output = self._try_steps(features)
        switched = time.process_time()
        expected = own(features)
        selection.record(time.process_time() - switched, None if output is None else switched - started)
        if output is not None and not self._method.is_same_output(output, expected):
            self._is_switched_off = True
            logger.warning("%s now runs in its library, because its accelerated steps had another result", self._name)
        return expected
