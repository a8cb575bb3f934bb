"""The layout of a multi-node ensemble within each runtime, for the arena and for sizing it.

The head has one cell for each member and connection to a remote. A batch sent to a shard is therefore in flight in some
cell, and journals, recovery and health checks need no special case for remotes. Shards leave combining to the head.
"""

from __future__ import annotations

from ensemble_runtime.config.base import Datatype, OutputKind, Predictions
from ensemble_runtime.config.combining.combination import Combination
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.outputs import is_plain_mean
from ensemble_runtime.config.runtime_config import Cell, RuntimeConfig


def expand_config(config: RuntimeConfig) -> RuntimeConfig:
    """Return the configuration that the pipeline runs. For a single node it is `config` itself."""
    if config.shard is not None:
        return _expand_shard(config)
    return _expand_head(config) if config.remotes else config


def _can_sum_on_shards(config: RuntimeConfig) -> bool:
    combination = config.combination
    streams = rule_traits(combination.rule).can_stream(combination.predictions)
    exact = all(spec.fixed and spec.datatype in (Datatype.FP32, Datatype.FP64) for spec in config.outputs)
    own_rules = any(spec.rule or (spec.kind and not _sums_like_default(spec, combination)) for spec in config.outputs)
    return streams and exact and not own_rules and not is_stacked(config.inputs)


def shard_summed_members(config: RuntimeConfig) -> frozenset[int]:
    """Return the indices of the members for which a shard returns one partial sum in place of their own rows.

    These are combined members that run only on one remote, together with at least one other. The rule must stream, and
    the outputs must be FP32 or FP64, because sums in smaller types would lose precision.
    """
    if not config.remotes or not _can_sum_on_shards(config):
        return frozenset()
    found: set[int] = set()
    for remote in config.remotes:
        exclusive = []
        for index, member in enumerate(config.members):
            if member.shadow:
                continue
            devices = {config.cells[cell].device for cell in config.cells_of(member.name)}
            if devices == {remote.name}:
                exclusive.append(index)
        if len(exclusive) > 1:
            found.update(exclusive)
    return frozenset(found)


def _sums_like_default(spec: TensorSpec, combination: Combination) -> bool:
    """Return whether the ensemble's rule, applied to the last axis, is correct for an output with a `kind`."""
    own = combination.of(spec)
    if spec.kind in (OutputKind.MULTI_CLASS, OutputKind.BINARY) and spec.scores:
        return own == combination
    return is_plain_mean(spec, own) and combination.predictions is not Predictions.LOGITS


def _expand_head(config: RuntimeConfig) -> RuntimeConfig:
    local = {device.name for device in config.devices}
    cells = [cell for cell in config.cells if cell.device in local]
    for remote in config.remotes:
        remote_cells = [cell for cell in config.cells if cell.device == remote.name]
        # Use one batch size, so that the members' batches travel together. The shard splits them for its own cells.
        rows = max((cell.batch_size for cell in remote_cells), default=1)
        connection = [Cell(device=remote.name, member=cell.member, batch_size=rows) for cell in remote_cells]
        cells += connection * remote.connections
    return config.model_copy(update={"cells": tuple(cells)})


def _expand_shard(config: RuntimeConfig) -> RuntimeConfig:
    """Drop shadows, the rule and the quorum, all of which are the head's concern."""
    return config.model_copy(
        update={
            "members": tuple(member.model_copy(update={"shadow": False}) for member in config.members),
            "combination": Combination(predictions=Predictions.VALUES),
            "serving": config.serving.model_copy(update={"quorum": None}),
        }
    )
