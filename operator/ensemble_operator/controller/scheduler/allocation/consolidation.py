"""Moves all replicas off one half-empty node, so that an autoscaler can remove it.

No autoscaler can move a pod that is pinned to its node. A replica moves only to a fuller node, which
guarantees that consolidation ends.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from ensemble_operator.controller.scheduler.allocation.moves import Mover
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Holder
from ensemble_operator.controller.scheduler.placement import find_fuller_node
from ensemble_operator.controller.scheduler.request import ReplicaPlacement
from ensemble_operator.inventory.unpinned import is_unpinned

_MAX_UTILIZATION = 0.5
"""No node above this utilization is emptied. Cluster Autoscaler's default threshold is the same."""
_MAX_SOURCES = 32
"""The number of nodes that one cycle tries to empty, which keeps its cost linear in the number of nodes."""


def consolidate(mover: Mover, states: Sequence[EnsembleState]) -> None:
    """Empty the least used node whose replicas all fit on fuller ones."""
    if not any(state.request.moves.movable for state in states):
        return
    free = mover.snapshot.free
    holders, pinned = _group_by_node(states)
    nodes = [name for name in holders.keys() - mover.busy_nodes - mover.draining_nodes if free.nodes[name].pool is None]
    usage = {node: free.get_utilization(node) for node in nodes}
    fullest = sorted(nodes, key=lambda node: (-usage[node], node))
    sources = []
    for position, node in enumerate(fullest):
        if usage[node] <= _MAX_UTILIZATION and node not in pinned:
            sources.append((position, node))
    for position, source in sources[::-1][:_MAX_SOURCES]:
        targets = [node for node in fullest[:position] if node not in mover.suspect_nodes]
        if _move_all(mover, holders[source], targets):
            return


def _group_by_node(states: Sequence[EnsembleState]) -> tuple[dict[str, list[Holder]], set[str]]:
    """Return the replicas on each node, and the nodes with a replica that may not move."""
    holders: dict[str, list[Holder]] = defaultdict(list)
    pinned: set[str] = set()
    for state in states:
        request = state.request
        movable = () if request.holdings.starting else state.kept & request.holdings.up_to_date & request.moves.movable
        for index, placed in state.placed.items():
            if is_unpinned(placed.devices):
                continue  # an autoscaler evicts it like any other pod
            nodes = placed.nodes
            for node in nodes:
                holders[node].append(Holder(state, index))
            if index not in movable or len(nodes) > 1:
                pinned |= nodes
    return holders, pinned


def _move_all(mover: Mover, holders: list[Holder], targets: list[str]) -> bool:
    """Move all of the replicas to target nodes and return True, or else change nothing."""
    trial = mover.snapshot
    moves: dict[Holder, ReplicaPlacement] = {}
    surging: Counter[EnsembleState] = Counter()
    for holder in holders:
        state = holder.state
        request = trial.quota.limit(state.request)
        moved = find_fuller_node(request, trial.free, state.placed[holder.index], targets, state.siblings, trial.solve)
        if moved is None or surging[state] >= request.moves.max_surge:
            return False
        if not moves:  # most nodes fail at their first replica, and need no copy
            trial = trial.copy()
        trial.start(state.request, moved)
        moves[holder] = moved
        surging[state] += 1
    for holder, moved in moves.items():
        holder.state.pinned.add(holder.index)
        mover.move(holder.state, holder.index, moved, "that empties its node for removal")
    return True
