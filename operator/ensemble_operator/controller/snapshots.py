"""Snapshots: all that is known of each ensemble, from the cache."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_operator.controller.cache import ObjectCache
from ensemble_operator.controller.changes import ObservedObjects
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.edition_record import SpecRevisionRecord
from ensemble_operator.controller.object_writer import ResourceKey
from ensemble_operator.controller.records import COMPONENT, ChildRecord, EnsembleRecord, ManagedPod
from ensemble_operator.controller.resource_kinds import (
    BUDGETS,
    CONFIG_MAPS,
    ENSEMBLES,
    PODS,
    POLICIES,
    REVISIONS,
    SERVICES,
    TEMPLATES,
    Resource,
)
from ensemble_operator.controller.status_report import RuntimeStats
from ensemble_operator.manifests import labels

_OWNED_RESOURCES = (CONFIG_MAPS, SERVICES, BUDGETS, POLICIES, TEMPLATES)
"""What an ensemble owns besides pods, and users may edit."""


@dataclass(frozen=True, slots=True)
class EnsembleSnapshot:
    """All inputs of an ensemble's reconciliation; an equal snapshot needs no second one."""

    record: EnsembleRecord
    decision: Decision
    there: ObservedObjects
    observed: RuntimeStats
    contested: str | None = None
    """Another operator that would manage it."""


def take_snapshots(
    cache: ObjectCache,
    decisions: Mapping[Any, Any],
    state: Mapping[Any, Any],
    is_edited: Callable[[ResourceKey, ChildRecord], bool],
    observed: Mapping[str, RuntimeStats],
    contested: str | None,
) -> list[EnsembleSnapshot]:
    """One snapshot an ensemble, in the order of their names; those that were edited meanwhile wait for a decision.

    Args:
        cache: What was seen.
        decisions: By namespace and name.
        state: What they were made from.
        is_edited: Whether an object was changed since it was applied.
        observed: What pods report of themselves, by the uid of their ensemble.
        contested: Who else would look after these ensembles.
    """
    pods: dict[str, dict[str, ManagedPod]] = defaultdict(dict)
    for (_, name), record in cache.all(PODS).items():
        if record.own is not None and record.own.labels.get(COMPONENT) == labels.SERVING and record.own.owner:
            pods[record.own.owner][name] = record.own
    children: dict[str, dict[tuple[Resource, str], ChildRecord]] = defaultdict(dict)
    edited: dict[str, set[tuple[Resource, str]]] = defaultdict(set)
    for resource in _OWNED_RESOURCES:
        for (namespace, name), child in cache.all(resource).items():
            if child.owner is None or child.component != labels.SERVING:
                continue
            children[child.owner][resource, name] = child
            if is_edited((resource, namespace, name), child):
                edited[child.owner].add((resource, name))
    editions: dict[str, list[SpecRevisionRecord]] = defaultdict(list)
    for _, edition in sorted(cache.all(REVISIONS).items()):
        editions[edition.owner].append(edition)
    snapshots = []
    for key, record in sorted(cache.all(ENSEMBLES).items()):
        decision = decisions.get(key)
        fresh = record == state.get((ENSEMBLES.plural, *key))
        if decision is not None and fresh and not record.deleting:
            uid = record.uid
            own = pods.get(uid, {}), children.get(uid, {}), frozenset(edited.get(uid, ()))
            there = ObservedObjects(*own, tuple(editions.get(uid, ())))
            snapshots.append(EnsembleSnapshot(record, decision, there, observed.get(uid, RuntimeStats()), contested))
    return snapshots
