"""Converts the calls of `predict` to the rows of their members, and the members' outputs back."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.programs.functions.layout import EnsembleLayout, Form, FunctionLayout, MemberLayout, PlannedCall
from ensemble_runtime.programs.functions.predict.arguments import bind_arguments, check_leaves
from ensemble_runtime.programs.functions.predict.frame_cache import FrameCache, FrameSnapshot
from ensemble_runtime.programs.functions.rows import RowCodec, UnfitRowsError
from ensemble_runtime.programs.functions.structures import find_form
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.chain import count_rows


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
    frames: FrameCache
    """It is shared with the siblings."""

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Tensors | None:
        """Return the rows of a call, or None if the member would not get equal arguments."""
        try:
            arguments = bind_arguments(self.call, args, kwargs)
            is_shared_frame = len(self.siblings) > 1 and find_form(arguments) is Form.FRAME
            rows = self._encode_once(arguments) if is_shared_frame else self._encode_arguments(arguments)
        except (TypeError, UnfitRowsError):
            return None
        if self.function.arguments.is_serialized:
            rows = self.codec.pad_serialized(rows)
        count = count_rows(rows)
        fits = count == 1 or (count > 1 and self.takes_batches)
        return rows if fits else None

    def _encode_once(self, frame: Any) -> Tensors:
        snapshot = FrameSnapshot(frame)
        rows = self.frames.find_rows(snapshot)
        if rows is None:
            rows = self._encode_arguments(frame)
            if not self.function.arguments.is_serialized:  # those have the index too
                self.frames.store_rows(snapshot, rows)
        return rows

    def _encode_arguments(self, arguments: Any) -> Tensors:
        check_leaves(self.member, arguments)
        return self.codec.encode_arguments(self.function, arguments)


def list_routes(layout: EnsembleLayout, codec: RowCodec) -> list[Route]:
    """Return the route of each member."""
    assert layout.predict is not None
    pairs = list(zip(layout.predict.calls, layout.members, strict=True))
    needs_single_rows = {call.function for call, member in pairs if member.runs_alone}
    caches = [FrameCache() for _ in layout.functions]
    routes = []
    for call, member in pairs:
        siblings = tuple(other.member for other_call, other in pairs if other_call.function == call.function)
        takes_batches = call.function not in needs_single_rows
        function = layout.functions[call.function]
        routes.append(Route(call, function, member, codec, siblings, takes_batches, caches[call.function]))
    return routes
