"""An ensemble that spans nodes, as each of its runtimes lays it out: pure, for the arena and for those who size it.

The head has a cell for each connection to a remote and member: what is on its way there is in flight in some cell, so
that journals, recovery and health need to know nothing of remotes. A shard leaves the combining to the head.
"""

from __future__ import annotations

from ensemble_runtime.config.base import Datatype, Predictions
from ensemble_runtime.config.combination import Combination
from ensemble_runtime.config.rules import rule_traits
from ensemble_runtime.config.runtime_config import Cell, RuntimeConfig


def expand_config(config: RuntimeConfig) -> RuntimeConfig:
    """The configuration that the pipeline runs; the same one where nothing spans nodes."""
    if config.shard is not None:
        return _expand_shard(config)
    return _expand_head(config) if config.remotes else config


def shard_summed_members(config: RuntimeConfig) -> frozenset[int]:
    """Indices of the members whose shard may sum them, so that one partial sum travels back and not each member's rows.

    Those that are combined and have cells on one remote alone, together with another, where the rule allows it: order
    statistics and stacking need each member's rows, and so do sums in types that would lose digits.
    """
    combination = config.combination
    streams = rule_traits(combination.rule).can_stream(combination.predictions)
    exact = all(spec.fixed and spec.datatype in (Datatype.FP32, Datatype.FP64) for spec in config.outputs)
    own_rules = any(spec.rule for spec in config.outputs)
    if not config.remotes or not streams or not exact or own_rules:
        return frozenset()
    found: set[int] = set()
    for remote in config.remotes:
        only_there = [
            index
            for index, member in enumerate(config.members)
            if not member.shadow and {config.cells[c].device for c in config.cells_of(member.name)} == {remote.name}
        ]
        if len(only_there) > 1:
            found.update(only_there)
    return frozenset(found)


def _expand_head(config: RuntimeConfig) -> RuntimeConfig:
    local = {device.name for device in config.devices}
    cells = [cell for cell in config.cells if cell.device in local]
    for remote in config.remotes:
        ours = [cell for cell in config.cells if cell.device == remote.name]
        # One size, so that members which always go there go together; the shard cuts it up for its own cells.
        rows = max((cell.batch_size for cell in ours), default=1)
        connection = [Cell(device=remote.name, member=cell.member, batch_size=rows) for cell in ours]
        cells += connection * remote.connections
    return config.model_copy(update={"cells": tuple(cells)})


def _expand_shard(config: RuntimeConfig) -> RuntimeConfig:
    """Its head waits for every member, shadow or not; the head combines, and keeps the quorum."""
    return config.model_copy(
        update={
            "members": tuple(member.model_copy(update={"shadow": False}) for member in config.members),
            "combination": Combination(predictions=Predictions.VALUES),
            "serving": config.serving.model_copy(update={"quorum": None}),
        }
    )
