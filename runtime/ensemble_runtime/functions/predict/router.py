"""Sends the calls of one record to the members if they fit, and otherwise to the original models."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.devices.placement import Placement, apply_placement
from ensemble_runtime.functions.layout import EnsembleLayout, FunctionLayout, MemberLayout, PlannedCall
from ensemble_runtime.functions.predict.arguments import bind_arguments, check_leaves
from ensemble_runtime.functions.predict.proxies import Router
from ensemble_runtime.functions.rows import RowCodec, UnfitRowsError
from ensemble_runtime.transforms.base import Tensors, TransformError
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.records import MemberCall

_MAX_SHARED_CALLS = 256
"""A loop over folds may be around one over flips or windows, whose outputs then wait for the next fold."""

LoadOriginal = Callable[[str], tuple[Mapping[str, Any], Placement]]
"""Returns the pickled objects of a model, and the placement of its calls."""


class OriginalUnavailable(BaseException):
    """An original model cannot be loaded. It is not an `Exception`, for which the code may return a default."""


@dataclass(frozen=True)
class Route:
    """A planned call and its member."""

    call: PlannedCall
    function: FunctionLayout
    member: MemberLayout
    siblings: tuple[str, ...]
    """The members that have always had the same arguments in the sample, with this one."""


class Routes:
    """The planned calls of an ensemble."""

    def __init__(self, layout: EnsembleLayout, codec: RowCodec) -> None:
        assert layout.predict is not None
        self.codec = codec
        self.member_count = len(layout.members)
        self._routes: dict[tuple[str, str], list[Route]] = {}
        pairs = list(zip(layout.predict.calls, layout.members, strict=True))
        self._needs_single_rows = {call.function for call, member in pairs if member.runs_alone}
        for call, member in pairs:
            siblings = tuple(other.member for other_call, other in pairs if other_call.function == call.function)
            route = Route(call, layout.functions[call.function], member, siblings)
            self._routes.setdefault((call.model, call.method), []).append(route)

    def find(
        self, name: str, method: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[Route, Tensors] | None:
        """Return the route and the rows of a call, or None if it fits no member."""
        for route in self._routes.get((name, method), ()):
            with suppress(TypeError, UnfitRowsError):
                arguments = bind_arguments(route.call, args, kwargs)
                check_leaves(route.member, arguments)
                rows = self.codec.encode_arguments(route.function, arguments)
                if route.function.arguments.is_serialized:
                    rows = self.codec.pad_serialized(rows)
                count = count_rows(rows)
                takes_batches = route.call.function not in self._needs_single_rows
                if count == 1 or (count > 1 and takes_batches):
                    return route, rows
        return None


@dataclass(eq=False)
class _SharedCall:
    rows: Tensors
    outputs: Tensors
    unread: set[str]
    """The members whose outputs the code has not asked for yet."""


class OriginalRouter(Router):
    """Runs every call on the original models."""

    def __init__(self, load: LoadOriginal) -> None:
        super().__init__()
        self._load = load
        self._kept: dict[str, Any] = {}
        """The touched models. Loading one again would lose the code's changes."""

    def call_model(self, name: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """See `Router.call_model`."""
        model, placement = self._load_model(name)
        with apply_placement(placement):
            return getattr(model, method)(*args, **kwargs)

    def load_original(self, name: str) -> Any:
        """See `Router.load_original`."""
        self._kept[name], _ = self._load_model(name)
        return self._kept[name]

    def _load_model(self, name: str) -> tuple[Any, Placement]:
        try:
            objects, placement = self._load(name)
        except TransformError as error:
            raise OriginalUnavailable(str(error)) from error
        return self._kept.get(name, objects["model"]), placement


class MemberRouter(OriginalRouter):
    """Sends a call to all members that usually get its arguments, and keeps their outputs for the next calls."""

    def __init__(self, load: LoadOriginal, routes: Routes, request: Callable[[MemberCall], Tensors]) -> None:
        """`request` waits for the outputs of some rows. A member that has none runs on its original."""
        super().__init__(load)
        self._routes = routes
        self._request = request
        self._shared: deque[_SharedCall] = deque(maxlen=_MAX_SHARED_CALLS)

    def call_model(self, name: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """See `Router.call_model`."""
        match = None if name in self.touched else self._routes.find(name, method, args, kwargs)
        if match is not None:
            route, rows = match
            member = route.member
            outputs = self._take_outputs(route, rows)
            if format_member_output(member.output.tensors[0], member.member) in outputs:
                with suppress(TypeError):  # a serialized output may have a class that the sample lacks
                    return self._routes.codec.decode_output(member, outputs)
        return super().call_model(name, method, args, kwargs)

    def _take_outputs(self, route: Route, rows: Tensors) -> Tensors:
        member = route.member.member
        for shared in self._shared:
            if member in shared.unread and are_equal_rows(shared.rows, rows):
                break
        else:
            members = None if len(route.siblings) == self._routes.member_count else route.siblings
            shared = _SharedCall(rows, self._request(MemberCall(rows, members)), set(route.siblings))
            self._shared.append(shared)
        shared.unread.remove(member)
        if not shared.unread:
            self._shared.remove(shared)
        return shared.outputs


def are_equal_rows(rows: Tensors, others: Tensors) -> bool:
    """Return whether the rows of two calls of one member have the same bits."""
    for name, values in rows.items():
        other = others[name]
        if values.shape != other.shape or values.tobytes() != other.tobytes():
            return False
    return True
