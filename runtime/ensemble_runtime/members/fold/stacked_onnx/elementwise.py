"""Operators that broadcast, on tensors that each member of a fold has its own of: axes are matched from the end."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from ensemble_runtime.members.fold.stacked_onnx.layouts import (
    GraphBuilder,
    MemberTensor,
    MemberWeights,
    SharedTensor,
    Value,
    rank,
)
from ensemble_runtime.members.fold.stacked_onnx.shapes import Dims


def _broadcast(
    whole: GraphBuilder, given: Sequence[Value], made: Dims, compute: Callable[[list[str]], str]
) -> MemberTensor:
    """What an operator makes of tensors, all members at once.

    Args:
        whole: The graph.
        given: What it reads, at least one of them not the same for all members.
        made: The axes of what it makes for each member.
        compute: Adds the operator on tensors of these names.
    """
    place = _common_concat_axis(given, made)
    if place is None:
        return MemberTensor((compute([_align(whole, value, len(made)) for value in given]),), made)
    size = made[-place]
    assert size is not None
    return MemberTensor(
        (compute([_concatenate_for_broadcast(whole, value, place, size) for value in given]),), made, len(made) - place
    )


def _align(whole: GraphBuilder, value: Value, axes: int) -> str:
    """A tensor with the members' axis in front of so many others; what they share is left as it is."""
    if isinstance(value, SharedTensor):
        return value.name
    missing = range(1, axes - rank(value) + 1)
    if isinstance(value, MemberWeights):
        dims = (1,) * len(missing) + value.each[0].shape
        return whole.front(whole.changed(value, dims, lambda content: content.reshape(dims)))
    return whole.along("Unsqueeze", whole.front(value), missing) if missing else whole.front(value)


def _common_concat_axis(given: Sequence[Value], made: Dims) -> int | None:
    """The axis, counted from the end, along which members stand beside each other in all tensors, if there is one."""
    own = [value for value in given if isinstance(value, MemberTensor)]
    places = {None if value.beside is None else rank(value) - value.beside for value in own}
    place = places.pop() if len(places) == 1 else None
    if place is None or made[-place] is None:
        return None
    reach = [value.dims[-place] for value in given if value.dims is not None and rank(value) >= place]
    whole_size = all(value.dims is not None and value.dims[-place] == made[-place] for value in own)
    return place if whole_size and all(size in (1, made[-place]) for size in reach) else None


def _concatenate_for_broadcast(whole: GraphBuilder, value: Value, place: int, size: int) -> str:
    """A tensor in which members stand beside each other, as far as it reaches to their axis."""
    if isinstance(value, MemberTensor):
        return value.names[0]
    if isinstance(value, MemberWeights):
        dims = (1,) * (place - rank(value)) + value.each[0].shape
        spread = (*dims[: len(dims) - place], size, *dims[len(dims) - place + 1 :])
        own = whole.changed(value, (dims, spread), lambda content: np.broadcast_to(content.reshape(dims), spread))
        return whole.side_by_side(own, len(dims) - place)
    if rank(value) < place or value.dims is None or value.dims[-place] == 1:
        return value.name
    return whole.side_by_side(value, rank(value) - place)
