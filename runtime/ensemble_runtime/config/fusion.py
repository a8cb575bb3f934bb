"""Fused groups (`RuntimeConfig.folds`): members of one architecture that run as a single model.

The members of a group have cells on the same devices. The first member is the leader: requests go only to its queue,
and its cell writes and reports the rows of all members. The other cells only publish their state in the arena, so
health checks, metrics and the quorum need no special case for groups.

If the rule is linear, the leader's cell also sums the members, and writes their own rows only on request.

The members of a group in `RuntimeConfig.shared_layers` need not have one architecture; see `members.shared_layers`.

A group may have cells on other nodes. The head then requests all its members at once, and the shard fuses them too.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ensemble_runtime.config.base import Datatype, DeviceKind
from ensemble_runtime.config.combining.combination import Combination
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.outputs import is_plain_mean
from ensemble_runtime.config.runtime_config import RuntimeConfig

MAX_LAYERS, LAYER_DIGITS = 64, 12
"""The most layers in a profile, and the length of their digests. They must fit into a pod's termination message."""

_SMALL_SECONDS = {"CPU": 2e-3, "GPU": 1e-2}
"""The latency of the smallest batch up to which fusion may help. GPUs are launch-bound for several milliseconds."""
_LARGE_OUTPUT_BYTES = 4 * 2**20
_COMBINED_BYTES_PER_SECOND = 4e9
"""About the rate at which one core adds a member's large outputs. Copying them into the arena takes as long again."""
_MIN_COMBINING_SHARE = 0.01


def can_gain_from_fusion(kind: DeviceKind, seconds: float) -> bool:
    """Return whether a member whose smallest batch takes `seconds` is small enough to gain from fusion."""
    return seconds <= _SMALL_SECONDS.get(kind.value, 0.0)


def has_large_outputs(outputs: Sequence[TensorSpec]) -> bool:
    """Return whether a row's outputs take milliseconds to copy, as the logits of a 3-D patch do."""
    is_fixed = all(spec.fixed for spec in outputs)
    return is_fixed and sum(spec.row_bytes for spec in outputs) >= _LARGE_OUTPUT_BYTES


def estimate_combining_seconds(outputs: Sequence[TensorSpec]) -> float:
    """Return about the time that the combiner needs for one row of one member, if the outputs are large."""
    return sum(spec.row_bytes for spec in outputs) / _COMBINED_BYTES_PER_SECOND


def can_gain_from_summing(outputs: Sequence[TensorSpec], row_seconds: float) -> bool:
    """Return whether combining a member's outputs takes a notable share of the time in which it predicts a row.

    Slower members stay apart, because each device of a fused group needs the memory of all its members.
    """
    return has_large_outputs(outputs) and estimate_combining_seconds(outputs) >= _MIN_COMBINING_SHARE * row_seconds


def can_sum_outputs(outputs: Sequence[TensorSpec], combination: Combination) -> bool:
    """Return whether each output is a weighted sum of the members' values, without rounding or a cascade."""
    is_plain = all(is_plain_mean(spec, combination.of(spec, outputs)) for spec in outputs)
    is_exact = all(spec.datatype in (Datatype.FP32, Datatype.FP64) for spec in outputs)
    return is_plain and is_exact and combination.cascade is None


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
    if not config.folds or config.remotes or config.shard:
        return ()
    if is_stacked(config.inputs):  # higher levels read each member's own rows
        return ()
    if not (config.has_fixed_shapes and can_sum_outputs(config.outputs, config.combination)):
        return ()
    indices = {member.name: index for index, member in enumerate(config.members)}
    return tuple(tuple(indices[name] for name in group) for group in config.folds)


def partial_sum_leaders(config: RuntimeConfig) -> tuple[int, ...]:
    """Return the leaders of groups that sum only some of the members. Each has its own area in the arena."""
    # Shadows count, because an update may add them to the combination.
    return tuple(group[0] for group in summed_groups(config) if len(group) < len(config.members))
