"""Runs one call of a model on a shortcut, on the model's own method, or on both.

A shortcut is a member, or the compiled steps of an estimator without one. It was verified only on a sample, and may be
slower than the own method on this machine. So every call passes through `call_guarded`, which keeps three promises:

- The shortcut never computes for a model that has changed since the shortcut was built.
- A call that the shortcut cannot compute runs on the own method, so every error is the library's.
- A sample of the calls runs on both. A shortcut that differs once is switched off.

A `CallGuard` decides which calls are samples, compares them, and counts each outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.programs.functions.predict.methods import suspend_route
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.functions.structures import list_output_arrays
from ensemble_runtime.programs.transforms.worker_interface import CallGuard, CallSample, Place

_SUSPENDED_SECONDS = 1.0
"""The time for which a model has its plain method back. A call that an engine would win waits no longer for one."""


class GuardedMethod(NamedTuple):
    """One method of one model."""

    name: str
    """The name under which the guard knows it."""
    method: str
    state: ModelState
    may_suspend: bool = True
    """False if some calls of this method must reach a member."""


def call_guarded(
    guard: CallGuard,
    target: GuardedMethod,
    size: Hashable,
    call_shortcut: Callable[[], Any],
    call_own_method: Callable[[], Any],
) -> Any:
    """Return the output of a call, or raise the own method's exception.

    Args:
        size: The class of the calls that take about as long as this one.
        call_shortcut: Returns the output, or else the `CallOutcome` that says why it has none.
    """
    place = guard.choose_place(target.name, size)
    if place is Place.BOTH:
        return _sample_call(guard, target, size, call_shortcut, call_own_method)
    if place is not Place.MEMBER:
        if place is Place.PLAIN_METHOD and target.may_suspend:
            suspend_route(target.state.model, target.method, _SUSPENDED_SECONDS)
        return call_own_method()

    output = call_shortcut() if target.state.is_unchanged() else CallOutcome.MODEL_CHANGED
    if type(output) is not CallOutcome:
        guard.count_call(target.name, guard.served)
        return output
    guard.count_call(target.name, output)
    expected = call_own_method()
    _switch_off_if_stateful(guard, target, output)
    return expected


def _sample_call(
    guard: CallGuard,
    target: GuardedMethod,
    size: Hashable,
    call_shortcut: Callable[[], Any],
    call_own_method: Callable[[], Any],
) -> Any:
    """Run a call in both places. The time of the shortcut includes its checks and its conversions."""
    started = guard.read_clock()
    output = call_shortcut() if target.state.is_unchanged() else CallOutcome.MODEL_CHANGED
    obstacle = output if type(output) is CallOutcome else None
    guard.count_call(target.name, obstacle or CallOutcome.SAMPLE)

    switched = guard.read_clock()
    try:
        expected = call_own_method()
    except Exception:
        if obstacle is None:
            guard.handle_missed_error(target.name)
        raise
    own_seconds = guard.read_clock() - switched
    if _switch_off_if_stateful(guard, target, obstacle):
        return expected
    if obstacle is not None:
        guard.record_sample(CallSample(target.name, size, own_seconds, obstacle=obstacle))
        return expected
    member_seconds = switched - started
    sample = CallSample(
        target.name, size, own_seconds, member_seconds, expected, output, list_arrays=list_output_arrays
    )
    return output if guard.record_sample(sample) else expected


def _switch_off_if_stateful(guard: CallGuard, target: GuardedMethod, obstacle: CallOutcome | None) -> bool:
    """Return whether the own method, which has just run, has left state behind in an unchanged model."""
    is_stateful = obstacle is not CallOutcome.MODEL_CHANGED and target.state.has_kept_state()
    if is_stateful:
        guard.switch_off(target.name, "that method leaves state behind")
    return is_stateful
