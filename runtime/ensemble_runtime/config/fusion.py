"""Fused groups (`RuntimeConfig.folds`): members of one architecture that run as a single model.

The members of a group have cells on the same devices. The first member is the leader: requests go only to its queue,
and its cell writes and reports the rows of all members. The other cells only publish their state in the arena, so
health checks, metrics and the quorum need no special case for groups.

If the rule is linear, the leader's cell also sums the members, and writes their own rows only on request.

A group may have cells on other nodes. The head then requests all its members at once, and the shard fuses them too.
"""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_runtime.config.base import Datatype, DeviceKind
from ensemble_runtime.config.outputs import is_plain_mean
from ensemble_runtime.config.runtime_config import RuntimeConfig
from ensemble_runtime.config.stacking import is_stacked

_SMALL_SECONDS = {"CPU": 2e-3, "GPU": 1e-2}
"""The latency of the smallest batch up to which fusion may help. GPUs are launch-bound for several milliseconds."""


def can_gain_from_fusion(kind: DeviceKind, seconds: float) -> bool:
    """Return whether a member whose smallest batch takes `seconds` is small enough to gain from fusion."""
    return seconds <= _SMALL_SECONDS.get(kind.value, 0.0)


def group_leaders(config: RuntimeConfig) -> tuple[int, ...]:
    """Return, for each member, the member whose queue gets its requests: itself, or its group's leader."""
    indices = {member.name: index for index, member in enumerate(config.members)}
    first = {indices[name]: indices[group[0]] for group in config.folds for name in group}
    return tuple(first.get(index, index) for index in range(len(config.members)))


def expand_fused_groups(config: RuntimeConfig, names: Iterable[str]) -> tuple[str, ...]:
    """Return the given members and all members of their fused groups, without duplicates."""
    folds = {name: group for group in config.folds for name in group}
    return tuple(dict.fromkeys(member for name in names for member in folds.get(name, (name,))))


def computed_cells(config: RuntimeConfig) -> tuple[tuple[int, ...], ...]:
    """Return, for each cell, the cells that it computes: itself, its whole group on the device, or none."""
    folds = {name: group for group in config.folds for name in group}
    indices = {(cell.device, cell.member): index for index, cell in enumerate(config.cells)}
    remotes = {remote.name for remote in config.remotes}
    found = []
    for index, cell in enumerate(config.cells):
        group = (cell.member,) if cell.device in remotes else folds.get(cell.member, (cell.member,))
        others = tuple(indices[cell.device, name] for name in group) if len(group) > 1 else (index,)
        found.append(others if cell.member == group[0] else ())
    return tuple(found)


def summed_groups(config: RuntimeConfig) -> tuple[tuple[int, ...], ...]:
    """Return the members, leader first, of each fused group that computes its own sum.

    That requires a linear rule and no logits. It does not apply in a cascade, where the gateway sums, or to a
    multi-node ensemble, where each shard does.
    """
    if not config.folds or config.combination.cascade is not None or config.remotes or config.shard:
        return ()
    if is_stacked(config.inputs):  # higher levels read each member's own rows
        return ()
    plain = all(is_plain_mean(spec, config.combination.of(spec, config.outputs)) for spec in config.outputs)
    exact = all(spec.datatype in (Datatype.FP32, Datatype.FP64) for spec in config.outputs)
    if not (plain and exact and config.has_fixed_shapes):
        return ()
    indices = {member.name: index for index, member in enumerate(config.members)}
    return tuple(tuple(indices[name] for name in group) for group in config.folds)


def partial_sum_leaders(config: RuntimeConfig) -> tuple[int, ...]:
    """Return the leaders of groups that sum only some of the members. Each has its own area in the arena."""
    # Shadows count, because an update may add them to the combination.
    return tuple(group[0] for group in summed_groups(config) if len(group) < len(config.members))
