"""Converts the calls of `predict` to the rows of their members, and the members' outputs back. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.functions.layout import EnsembleLayout, FunctionLayout, MemberLayout, PlannedCall
from ensemble_runtime.functions.predict.arguments import bind_arguments, check_leaves
from ensemble_runtime.functions.rows import RowCodec, UnfitRowsError
from ensemble_runtime.transforms.base import Tensors
from ensemble_runtime.transforms.chain import count_rows


@dataclass(frozen=True, eq=False)
class Route:
    """A planned call and its member."""

    call: PlannedCall
    function: FunctionLayout
    member: MemberLayout
    codec: RowCodec
    siblings: tuple[str, ...]
    """The members that have always had the same arguments in the sample, with this one."""
    takes_batches: bool

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Tensors | None:
        """Return the rows of a call, or None if the member would not get equal arguments."""
        try:
            arguments = bind_arguments(self.call, args, kwargs)
            check_leaves(self.member, arguments)
            rows = self.codec.encode_arguments(self.function, arguments)
        except (TypeError, UnfitRowsError):
            return None
        if self.function.arguments.is_serialized:
            rows = self.codec.pad_serialized(rows)
        count = count_rows(rows)
        fits = count == 1 or (count > 1 and self.takes_batches)
        return rows if fits else None


def list_routes(layout: EnsembleLayout, codec: RowCodec) -> list[Route]:
    """Return the route of each member."""
    assert layout.predict is not None
    pairs = list(zip(layout.predict.calls, layout.members, strict=True))
    needs_single_rows = {call.function for call, member in pairs if member.runs_alone}
    routes = []
    for call, member in pairs:
        siblings = tuple(other.member for other_call, other in pairs if other_call.function == call.function)
        takes_batches = call.function not in needs_single_rows
        routes.append(Route(call, layout.functions[call.function], member, codec, siblings, takes_batches))
    return routes
