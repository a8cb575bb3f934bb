"""Converts the calls of `predict` to the rows of their members, and the members' outputs back.

Converting a DataFrame can take longer than a small model does, and the folds of an ensemble usually get the same one.
They share one conversion for as long as the code does not write to that DataFrame.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.programs.functions.layout import EnsembleLayout, Form, FunctionLayout, MemberLayout, PlannedCall
from ensemble_runtime.programs.functions.predict.arguments import bind_arguments, check_leaves
from ensemble_runtime.programs.functions.predict.native_inputs import unpack_native_input
from ensemble_runtime.programs.functions.structures import find_form
from ensemble_runtime.programs.functions.tensors.rows import RowCodec, UnfitRowsError
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.chain import count_rows

_MAX_VALUES = 2**16
"""A larger DataFrame is not kept."""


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

    @cached_property
    def first_output(self) -> str:
        """The name that the outputs of a call have if this member has computed it."""
        return format_member_output(self.member.output.tensors[0], self.member.member)

    def encode(self, model: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Tensors | None:
        """Return the rows of a call, or None if the member would not get equal arguments."""
        try:
            arguments = bind_arguments(self.call, unpack_native_input(model, self.call.method, args), kwargs)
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


class FrameSnapshot:
    """All that the rows of a DataFrame depend on. The code may write to it between two calls."""

    def __init__(self, frame: Any) -> None:
        self._kept: list[Any] = [frame.columns]
        """The objects whose addresses are compared, so that no other can get one of those."""
        self.content: list[Any] | None = [id(frame.columns)] if frame.size <= _MAX_VALUES else None
        """None if it cannot be compared."""
        # The public accessors create a Series for each column, which takes longer than the conversion.
        for block in frame._mgr.blocks:
            if self.content is not None:
                self._add_block(self.content, block)

    def _add_block(self, content: list[Any], block: Any) -> None:
        values = block.values
        if hasattr(values, "categories"):
            self._kept.append(block.dtype)
            content.append(id(block.dtype))
            values = values.codes
        if type(values) is not np.ndarray:
            self.content = None
            return
        if values.dtype.hasobject:
            objects = values.ravel().tolist()
            self._kept.append(objects)
            if not set(map(type, objects)) <= {bool, float, int, str, type(None)}:  # any other may be mutable
                self.content = None
        content += (values.dtype, block.mgr_locs.as_array.tobytes(), values.tobytes())


class FrameCache:
    """The rows of the latest DataFrame of some members that usually get the same arguments."""

    def __init__(self) -> None:
        self._latest: tuple[FrameSnapshot, Tensors] | None = None

    def find_rows(self, snapshot: FrameSnapshot) -> Tensors | None:
        """Return the stored rows, if they are those of an equal snapshot."""
        latest = self._latest
        return latest[1] if latest is not None and latest[0].content == snapshot.content else None

    def store_rows(self, snapshot: FrameSnapshot, rows: Tensors) -> None:
        """Replace the stored rows."""
        self._latest = None if snapshot.content is None else (snapshot, rows)
