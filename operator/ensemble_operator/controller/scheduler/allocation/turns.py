"""The order in which replicas get devices, and the order in which they lose them.

A higher PriorityClass comes first. Within one, every ensemble's first replica comes before the rest of any minimum, and
every minimum before any growth. Only then does the ensemble's rank count.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Holder, Tier
from ensemble_operator.controller.scheduler.request import Urgency


@dataclass(frozen=True, slots=True)
class Turn:
    """The replicas of one ensemble that have the same tier."""

    state: EnsembleState
    tier: Tier
    indices: list[int]
    has_profilers: bool
    """Whether profiling pods that the ensemble waits for follow these replicas. The first tier has only one."""


def list_turns(states: Sequence[EnsembleState]) -> list[Turn]:
    """Return the turns of ranked ensembles that have claimed their devices. Each has at least the first tier's turn.

    `spec.priority` never moves an ensemble ahead of another tenant's. It holds back the tenant's own ensembles of lower
    priority, until the higher ones have had their turns.
    """
    rounds: dict[tuple[int, Tier], list[Turn]] = defaultdict(list)
    # By class and tenant, and then by `spec.priority`, the last tier that needs devices.
    unserved: dict[tuple[int, str], dict[int, Tier]] = defaultdict(dict)
    for state in states:
        rank = state.request.rank
        class_value = rank.priority_class.value
        in_tenant = unserved[class_value, rank.tenant]
        earliest = max((tier for priority, tier in in_tenant.items() if priority > rank.priority), default=Tier.FIRST)
        for turn in _split_by_tier(state):
            rounds[-class_value, max(turn.tier, earliest)].append(turn)
            if _needs_devices(turn):
                in_tenant[rank.priority] = max(turn.tier, in_tenant.get(rank.priority, Tier.FIRST))
    return [turn for key in sorted(rounds) for turn in rounds[key]]


def _split_by_tier(state: EnsembleState) -> list[Turn]:
    indices: dict[Tier, list[int]] = {Tier.FIRST: []}
    for index, tier in state.tiers.items():
        indices.setdefault(tier, []).append(index)
    profiling_tiers = _list_profiling_tiers(state)
    for tier in profiling_tiers:
        indices.setdefault(tier, [])
    return [Turn(state, tier, of_tier, tier in profiling_tiers) for tier, of_tier in indices.items()]


def _list_profiling_tiers(state: EnsembleState) -> tuple[Tier, ...]:
    """Return the tiers of the profiling pods that an ensemble waits for. All are growth, but one if it is down."""
    if not state.profilers or not state.list_profilers(Urgency.BLOCKING):
        return ()
    is_running = any(replica.devices for replica in state.held.values())
    is_stuck = any(profiler.may_displace for profiler in state.profilers)
    is_profiling = state.has_running_profiler and not is_stuck
    if is_running or is_profiling or state.request.plan_only:
        return (Tier.GROWTH,)
    if any(profiler.lacks_image for profiler in state.profilers):  # it must not take back a reclaimed device
        return (Tier.MINIMUM,)
    return Tier.FIRST, Tier.GROWTH


def _needs_devices(turn: Turn) -> bool:
    if turn.has_profilers:
        return True
    state = turn.state
    return not all(index in state.held and state.is_intact(index, state.held[index]) for index in turn.indices)


def sort_victims(holders: Sequence[Holder]) -> list[Holder]:
    """Sort replicas that are in reverse order of rank, so that within a priority the highest tier comes first.

    A tenant still loses its ensembles of lower `spec.priority` before any replica of its higher ones.
    """
    rounds: dict[tuple[int, int], list[Holder]] = defaultdict(list)
    # By class and tenant, and then by `spec.priority`, the lowest tier among the replicas so far.
    listed: dict[tuple[int, str], dict[int, Tier]] = defaultdict(dict)
    for holder in holders:
        rank = holder.state.request.rank
        class_value = rank.priority_class.value
        in_tenant = listed[class_value, rank.tenant]
        own_tier = holder.state.tiers[holder.index]
        earliest = min((tier for priority, tier in in_tenant.items() if priority < rank.priority), default=Tier.GROWTH)
        rounds[class_value, -min(own_tier, earliest)].append(holder)
        in_tenant[rank.priority] = min(own_tier, in_tenant.get(rank.priority, Tier.GROWTH))
    return [holder for key in sorted(rounds) for holder in rounds[key]]
