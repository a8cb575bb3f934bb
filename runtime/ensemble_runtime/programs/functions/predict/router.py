"""Offers each routed call to its member, through `guarded_calls`, and converts its arguments and its output."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.programs.functions.predict.guarded_calls import GuardedMethod, call_guarded
from ensemble_runtime.programs.functions.predict.methods import Handler, Method, route_methods
from ensemble_runtime.programs.functions.predict.modules import ProgramModules
from ensemble_runtime.programs.functions.predict.routes import Route
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.worker_interface import MemberCall, Members, are_equal_rows

_MAX_SHARED_CALLS = 256
"""A loop over folds may be around one over flips or windows, whose outputs then wait for the next fold."""

Arguments = tuple[Any, ...]
Keywords = dict[str, Any]


class ReplacedModelError(BaseException):
    """Only the own method could compute a call, but the user has replaced the member's file.

    It is not an `Exception`, for which the code may return a default.
    """


@dataclass(eq=False)
class _SharedCall:
    rows: Tensors
    outputs: Future[Tensors]
    unread: set[str]
    """The members whose outputs the code has not asked for yet."""


class RecordCalls:
    """The calls of one run of the function."""

    __slots__ = ("members", "pid", "replaced", "shared")

    def __init__(self, members: Members, replaced: Collection[str] = ()) -> None:
        self.members = members
        self.replaced = replaced
        """The members whose files were not built from the models, and whose outputs therefore define the result."""
        self.shared: list[_SharedCall] = []
        self.pid = os.getpid()


class Router:
    """Receives the calls of a function's models. Outside of `activate`, each runs on the own method."""

    def __init__(
        self,
        models: Mapping[str, Any],
        routes: Sequence[Route],
        states: Mapping[str, ModelState],
        modules: ProgramModules | None = None,
        *,
        has_all_routes: bool = True,
    ) -> None:
        """`models` and their `states` are by the user's names. A route without a model is never called.

        The calls of `modules` need no record, and go there instead of to a route. Without `has_all_routes`, some
        members take no rows.
        """
        self._modules = modules
        self._models = models
        self._routes = routes
        self._states = states
        self._member_count = len(routes) if has_all_routes else 0
        """A call of this many members leaves them unnamed."""
        self._record: RecordCalls | None = None
        self._lock = threading.RLock()
        """The function may call its models from several threads, but most members take one call at a time."""
        self._computing_thread: int | None = None

    def install(self) -> ExitStack:
        """Replace the methods that have a member. Closing the result restores them."""
        undoing = ExitStack()
        for name, model in self._models.items():
            undoing.enter_context(self.attach(name, model, self._states[name]))
        return undoing

    def attach(self, name: str, model: Any, state: ModelState | None = None) -> ExitStack:
        """Like `install`, for one object that is a model as it is now, or as it was for `state`."""
        state = state or ModelState(model)
        if self._modules is not None and name in self._modules.layouts:
            return self._modules.attach(name, model, state)
        return route_methods(model, self.create_handlers(name, state))

    def create_handlers(self, name: str, state: ModelState) -> dict[str, Handler]:
        """Return the handler of each method of a model that has a member."""
        routes = [route for route in self._routes if route.call.model == name]
        return {route.call.method: partial(self._call_model, route, state) for route in routes}

    @contextmanager
    def activate(self, record: RecordCalls) -> Iterator[None]:
        """Send the calls in the block to a record's members."""
        outer = self._record
        self._record = record
        try:
            yield
        finally:
            with self._lock:  # a thread of the function may still wait for a member
                self._record = outer

    def keep_active(self, record: RecordCalls) -> None:
        """Like `activate`, from now on, for requests that overlap. They share one record while its version lasts."""
        if self._record is None or self._record.replaced is not record.replaced:
            self._record = record

    def is_program_calling(self) -> bool:
        """Return whether a call in this thread comes from a record's code, and not from a member or its loading."""
        return self._record is not None and self._computing_thread != threading.get_ident()

    def _call_model(self, route: Route, state: ModelState, own: Method, args: Arguments, kwargs: Keywords) -> Any:
        record = self._record
        if record is None or record.pid != os.getpid():  # a child process must not use the worker's connection
            return own(*args, **kwargs)
        member = route.member.member
        if member in record.replaced:
            return self._call_replacement(record, route, state.model, args, kwargs)

        target = GuardedMethod(member, route.call.method, state, may_suspend=not record.replaced)
        call_member = partial(self._call_member, record, route, state.model, args, kwargs)
        size = _measure_size(args, kwargs)
        return call_guarded(record.members, target, size, call_member, partial(own, *args, **kwargs))

    def _call_replacement(
        self, record: RecordCalls, route: Route, model: Any, args: Arguments, kwargs: Keywords
    ) -> Any:
        output = self._call_member(record, route, model, args, kwargs)
        if type(output) is CallOutcome:
            raise ReplacedModelError(
                f"a call needs the original model '{route.call.model}', but its member's file has been replaced; save "
                "the ensemble again"
            )
        record.members.count_call(route.member.member, record.members.served)
        return output

    def _call_member(self, record: RecordCalls, route: Route, model: Any, args: Arguments, kwargs: Keywords) -> Any:
        """Return the member's output, or else the `CallOutcome` that says why it has none."""
        rows = route.encode(model, args, kwargs)
        if rows is None:
            return CallOutcome.ARGUMENTS
        member = route.member.member
        get_argument = partial(_get_first_argument, args, kwargs)
        if member not in record.replaced and not record.members.is_in_domain(member, rows, get_argument):
            return CallOutcome.DOMAIN
        take_outputs = self._take_outputs if record.members.overlaps_calls else self._take_outputs_in_turn
        outputs = take_outputs(record, route, rows)
        if route.first_output not in outputs:
            return CallOutcome.FAILED
        try:
            return route.codec.decode_output(route.member, outputs)
        except TypeError:  # a serialized output may have a class that the sample lacks
            return CallOutcome.FAILED

    def _take_outputs_in_turn(self, record: RecordCalls, route: Route, rows: Tensors) -> Tensors:
        with self._lock:
            self._computing_thread = threading.get_ident()
            try:
                return self._take_outputs(record, route, rows) if self._record is record else {}
            finally:
                self._computing_thread = None

    def _take_outputs(self, record: RecordCalls, route: Route, rows: Tensors) -> Tensors:
        """Cells run side by side, so all that usually get these arguments start now, and their outputs are kept."""
        member = route.member.member
        if not record.members.runs_side_by_side:
            return record.members.predict(MemberCall(rows, (member,)))

        with self._lock:
            shared, is_new = _join_shared_call(record, route, rows)
        if is_new:
            names = None if len(route.siblings) == self._member_count else route.siblings
            try:
                shared.outputs.set_result(record.members.predict(MemberCall(rows, names)))
            except BaseException as error:  # another thread may wait for a sibling's output
                shared.outputs.set_exception(error)
        return shared.outputs.result()


def _join_shared_call(record: RecordCalls, route: Route, rows: Tensors) -> tuple[_SharedCall, bool]:
    """Return the call that has a member's output for some rows, and whether the caller must make it."""
    member = route.member.member
    is_new = False
    for shared in record.shared:
        if member in shared.unread and are_equal_rows(shared.rows, rows):
            break
    else:
        is_new = True
        shared = _SharedCall(rows, Future(), set(route.siblings))
        record.shared.append(shared)
        del record.shared[:-_MAX_SHARED_CALLS]

    shared.unread.remove(member)
    if not shared.unread:
        record.shared.remove(shared)
    return shared, is_new


def _get_first_argument(args: Arguments, kwargs: Keywords) -> Any:
    return args[0] if args else next(iter(kwargs.values()))


def _measure_size(args: Arguments, kwargs: Keywords) -> int:
    """Return the size class of a call: the base-2 logarithm of its number of values."""
    values = 0
    for argument in (*args, *kwargs.values()):
        shape = getattr(argument, "shape", None)
        if isinstance(shape, tuple):
            values += math.prod(shape)
        elif isinstance(argument, list | tuple):
            values += len(argument)
        elif type(argument).__name__ == "DMatrix":
            values += argument.num_row() * argument.num_col()
    return values.bit_length()
