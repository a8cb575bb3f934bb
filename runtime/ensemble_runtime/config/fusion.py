"""Members of one architecture that are computed as one model: who does the work of whom. Pure, as `span` is.

Members of a fold have cells on the same devices. Of these the first member's does the work: requests go to its queue
alone, and it writes and reports the rows of all. The others' cells have no queue of their own to look after, but say in
the arena how they are, so that health, metrics and quorum need to know nothing of folds.

Where the answer is a plain sum, that cell adds its members up, and writes their own rows only where they are wanted.

A fold may have cells on other nodes: the head asks a shard for all its members at once, and they are a fold there, too.
"""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_runtime.config.base import Datatype, DeviceKind, Predictions
from ensemble_runtime.config.rules import rule_traits
from ensemble_runtime.config.runtime_config import RuntimeConfig

_SMALL_SECONDS = {"CPU": 2e-3, "GPU": 1e-2}
"""Of the smallest batch, by device kind. On a GPU members of several milliseconds still wait for their operators."""


def can_gain_from_fusion(kind: DeviceKind, seconds: float) -> bool:
    """Whether a member whose smallest batch takes so long may gain by others beside it; a larger one does not."""
    return seconds <= _SMALL_SECONDS.get(kind.value, 0.0)


def group_leaders(config: RuntimeConfig) -> tuple[int, ...]:
    """For each member the one whose queue its requests go to: itself, or the first of its fold."""
    places = {member.name: place for place, member in enumerate(config.members)}
    first = {places[name]: places[fold[0]] for fold in config.folds for name in fold}
    return tuple(first.get(place, place) for place in range(len(config.members)))


def expand_fused_groups(config: RuntimeConfig, names: Iterable[str]) -> tuple[str, ...]:
    """These members and those that are computed as one with any of them, each once."""
    folds = {name: fold for fold in config.folds for name in fold}
    return tuple(dict.fromkeys(member for name in names for member in folds.get(name, (name,))))


def computed_cells(config: RuntimeConfig) -> tuple[tuple[int, ...], ...]:
    """For each cell the cells whose members it computes: itself, all of its fold on its device, or none."""
    folds = {name: fold for fold in config.folds for name in fold}
    places = {(cell.device, cell.member): place for place, cell in enumerate(config.cells)}
    remotes = {remote.name for remote in config.remotes}
    found = []
    for place, cell in enumerate(config.cells):
        fold = (cell.member,) if cell.device in remotes else folds.get(cell.member, (cell.member,))
        others = tuple(places[cell.device, name] for name in fold) if len(fold) > 1 else (place,)
        found.append(others if cell.member == fold[0] else ())
    return tuple(found)


def summed_groups(config: RuntimeConfig) -> tuple[tuple[int, ...], ...]:
    """The members of each fold whose cells add them up, its first one first.

    Not where members vote, or their logits have to become probabilities before: those are combined as ever. In a
    cascade it is the gateway that adds up, and where an ensemble spans nodes each shard's.
    """
    if not config.folds or config.combination.cascade is not None or config.remotes or config.shard:
        return ()
    rules = [config.combination.of(spec, config.outputs) for spec in config.outputs]
    plain = all(rule_traits(rule.rule).linear and rule.predictions is not Predictions.LOGITS for rule in rules)
    exact = all(spec.datatype in (Datatype.FP32, Datatype.FP64) for spec in config.outputs)
    fixed = all(spec.fixed for spec in (*config.inputs, *config.outputs))
    if not (plain and exact and fixed):
        return ()
    places = {member.name: place for place, member in enumerate(config.members)}
    return tuple(tuple(places[name] for name in fold) for fold in config.folds)


def partial_sum_leaders(config: RuntimeConfig) -> tuple[int, ...]:
    """The first members of folds that add up to a part of the answer: it has an area of its own in the arena."""
    combined = sum(not member.shadow for member in config.members)
    return tuple(fold[0] for fold in summed_groups(config) if len(fold) < combined)
