"""Stacking with several levels: which inputs the server computes, which members receive them, and their validation.

An input with `stack` holds predictions of lower levels. Such inputs come last, one for each level but the highest. A
member of level L receives the request's inputs and the first L - 1 stacked inputs. A shadow may have any level, but no
stacked input holds its predictions.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ensemble_runtime.config.base import Datatype, OutputKind
from ensemble_runtime.config.combining.combination import FieldError
from ensemble_runtime.config.member import Member, Stack, TensorSpec


def is_stacked(inputs: Sequence[TensorSpec]) -> bool:
    """Return whether an ensemble with these inputs has several levels."""
    return any(spec.stack is not None for spec in inputs)


def request_inputs(inputs: Sequence[TensorSpec]) -> tuple[TensorSpec, ...]:
    """Return the inputs that clients or transforms supply."""
    return tuple(spec for spec in inputs if spec.stack is None)


def level_inputs(inputs: Sequence[TensorSpec], level: int | None) -> tuple[TensorSpec, ...]:
    """Return the inputs that the members of a level receive. They are a prefix of `inputs`."""
    stacked_count = (level or 1) - 1
    return tuple(inputs[: len(request_inputs(inputs)) + stacked_count])


def list_levels(members: Sequence[Member]) -> tuple[tuple[str, ...], ...]:
    """Return the names of the members of each level, from the lowest. Shadows are left out."""
    highest = max(member.level or 1 for member in members)
    levels: dict[int, list[str]] = {level: [] for level in range(1, highest + 1)}
    for member in members:
        if not member.shadow:
            levels[member.level or 1].append(member.name)
    return tuple(tuple(names) for names in levels.values())


def stacked_output(outputs: Sequence[TensorSpec]) -> int:
    """Return the index of the output from which stacked inputs are computed."""
    return next(index for index, spec in enumerate(outputs) if not spec.is_derived)


def check_stacking(
    inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], members: Sequence[Member]
) -> Iterator[FieldError]:
    """Yield the errors in the members' levels and the stacked inputs."""
    for i, spec in enumerate(outputs):
        if spec.stack is not None:
            yield ("outputs", i, "stack"), "only inputs have this field; remove it"
    errors = list(_check_levels(inputs, members))
    yield from errors
    if errors or not is_stacked(inputs):
        return

    yield from _check_shadows(inputs, members)
    computed = [spec for spec in outputs if not spec.is_derived]
    output = computed[0] if len(computed) == 1 else None
    if output is None or not _can_stack(output):
        yield ("outputs",), "with levels, expected one floating-point output of shape [] or [N], and derived ones"
        return
    first = len(request_inputs(inputs))
    for level, spec in enumerate(inputs[first:], start=1):
        available = {member.name for member in members if (member.level or 1) <= level}
        for field, message in _check_input(spec, output, available):
            yield ("inputs", first + level - 1, field), message
    yield from _check_member_columns(inputs, members)


def _check_levels(inputs: Sequence[TensorSpec], members: Sequence[Member]) -> Iterator[FieldError]:
    first = len(request_inputs(inputs))
    if first == 0 or is_stacked(inputs[:first]):
        yield ("inputs",), "expected the request's inputs first, and those with `stack` after them"
    levels = list_levels(members)
    for level, names in enumerate(levels, start=1):
        if not names:
            expected = f"levels from 1 to {len(levels)} without a gap, not counting shadows"
            yield ("members",), f"no member has level {level}; expected {expected}"
    stacked_count = len(inputs) - first
    if stacked_count != len(levels) - 1:
        expected = f"{len(levels) - 1}: one for each `level` of the members but the highest"
        yield ("inputs",), f"got {stacked_count} inputs with `stack`, expected {expected}"


def _check_shadows(inputs: Sequence[TensorSpec], members: Sequence[Member]) -> Iterator[FieldError]:
    for spec in inputs:
        groups = spec.stack.groups if spec.stack else ()
        for i, member in enumerate(members):
            if member.shadow and any(member.name in group for group in groups):
                message = f"a shadow must not affect the response; remove '{member.name}' from the `stack` of input"
                yield ("members", i, "shadow"), f"{message} '{spec.name}'"


def _can_stack(output: TensorSpec) -> bool:
    is_vector = output.fixed and len(output.shape) <= 1
    return is_vector and output.datatype.fractions and output.kind is not OutputKind.DETECTION


def _check_input(spec: TensorSpec, output: TensorSpec, available: set[str]) -> Iterator[tuple[str, str]]:
    """Yield the field and the message of each error. `available` are the members that run before it is needed."""
    stack: Stack | None = spec.stack
    assert stack is not None
    if spec.datatype not in (Datatype.FP32, Datatype.FP64):
        yield "datatype", f"got {spec.datatype}, expected FP32 or FP64 for an input with `stack`"
    unknown = [name for group in stack.groups for name in group if name not in available]
    if unknown:
        yield "stack", f"got '{unknown[0]}', expected members of the levels below those that receive this input"

    size = output.shape[0] if output.shape else 1
    elements = stack.elements or range(size)
    if max(elements) >= size:
        yield "stack", f"got element {max(elements)}, expected less than {size}, the size of output '{output.name}'"
    width = len(stack.groups) * len(elements)
    if spec.shape != (width,):
        yield "shape", f"got {list(spec.shape)}, expected [{width}]: {len(elements)} for each group of `stack`"


def _check_member_columns(inputs: Sequence[TensorSpec], members: Sequence[Member]) -> Iterator[FieldError]:
    for i, member in enumerate(members):
        received = level_inputs(inputs, member.level)
        withheld = {name for spec in inputs[len(received) :] for name in (spec.name, *(spec.columns or ()))}
        early = [name for name in member.columns or () if name in withheld]
        if early:
            yield ("members", i, "columns"), f"'{early[0]}' is computed after this member runs; raise its `level`"
