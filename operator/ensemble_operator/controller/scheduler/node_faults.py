"""The one table of nodes that an ensemble's next pods try last.

Whatever made a pod fail, miss its deadline or serve slowly, the table gets an entry for its ensemble and node.

Invariants:

- An entry is a preference. A pod that has no other node still goes there.
- An entry lasts while its pod has the symptom, and for a backoff afterwards. It ends at once if that pod recovers, or
  if its revision is rolled back.
- The evidence is a pod's own report, which a tenant's code can forge. An entry therefore denies no other ensemble a
  device. Only their optional moves skip the node.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, replace

from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.decision import NodeFault
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.rollout.progress import NODES_TO_BLAME
from ensemble_operator.controller.scheduler.symptoms import Symptom, diagnose

_REJECTION_SECONDS = 120.0
"""The first backoff after a rejection. The capacity of a node changes quickly."""
_MAX_REJECTION_SECONDS = 3600.0
_FAILURE_SECONDS = 1800.0
_MAX_FAILURE_SECONDS = 4 * 3600.0
_RETENTION_SECONDS = 600.0
"""The time after the end of an entry in which another fault doubles its backoff."""

FaultKey = tuple[str, str]
"""Ensemble UID and node name."""


@dataclass(slots=True)
class _Suspect:
    """A pod with a symptom."""

    pod: ManagedPod
    symptom: Symptom
    since: float
    is_recorded: bool = False

    @property
    def due(self) -> float:
        return self.since + self.symptom.wait

    @property
    def keys(self) -> list[FaultKey]:
        return [(str(self.pod.owner), node) for node in self.symptom.nodes]


@dataclass(slots=True)
class _Entry:
    fault: NodeFault
    backoff: float
    until: float
    pod_created: str
    """When the failed pod was created."""


class NodeFaults:
    """Faults by ensemble and node. Times are in seconds of a monotonic clock."""

    def __init__(self, pool_seconds: float = 600.0) -> None:
        """Wait `pool_seconds` for a pool to scale up."""
        self._pool_seconds = pool_seconds
        self._entries: dict[FaultKey, _Entry] = {}
        self._suspects: dict[str, _Suspect] = {}
        """By pod UID."""
        self._updated = -math.inf

    def update(
        self, pods: Iterable[ManagedPod], now: float, slow: Mapping[str, Symptom] | None = None
    ) -> dict[FaultKey, NodeFault]:
        """Update from all the operator's pods, and return the faults that are in effect.

        Args:
            slow: The symptoms of the slow pods, by UID.
        """
        self._updated = now
        working: dict[str | None, list[ManagedPod]] = defaultdict(list)
        gone = set(self._suspects)
        for pod in pods:
            if pod.is_available and pod.is_head:
                working[pod.owner].append(pod)
            gone.discard(pod.uid)
            symptom = (slow or {}).get(pod.uid) or diagnose(pod, self._pool_seconds)
            if symptom is not None and not self._is_touring(pod, symptom):
                self.observe(pod, symptom, now)
            elif pod.uid in self._suspects:
                self._review(pod, now)
        for uid in gone:
            self._start_backoff(self._suspects.pop(uid), now)
        for (owner, node), entry in self._entries.items():
            if entry.fault.reason is not None and any(_is_witness(pod, node, entry) for pod in working[owner]):
                entry.fault = replace(entry.fault, has_worked_elsewhere=True)
        return self._list_faults(now)

    def observe_ended(self, pods: Iterable[ManagedPod], now: float) -> None:
        """Record the pods that have failed for good since `update`. They may be deleted before its next call."""
        for pod in pods:
            symptom = diagnose(pod, self._pool_seconds) if pod.done else None
            if symptom is not None:
                self.observe(pod, symptom, now)

    def observe(self, pod: ManagedPod, symptom: Symptom, now: float) -> bool:
        """Start or continue the wait for a pod's symptom, and return whether it has just taken effect."""
        suspect = self._suspects.get(pod.uid)
        if suspect is None or not suspect.symptom.is_same_kind(symptom):
            suspect = _Suspect(pod, symptom, now)
            self._suspects[pod.uid] = suspect
        has_new_cause = suspect.symptom.reason is None and symptom.reason is not None
        if has_new_cause:  # such as a start error after a failed image pull
            suspect.is_recorded = False
        suspect.symptom = symptom
        if suspect.is_recorded or now < suspect.due:
            return False
        suspect.is_recorded = True
        self._record(suspect, now)
        return True

    def retain_revisions(self, uid: str, nodes: Iterable[str], pod_revisions: Container[str]) -> bool:
        """Drop an ensemble's entries for these nodes, if another revision caused them. Return whether any did."""
        has_dropped = False
        for node in nodes:
            entry = self._entries.get((uid, node))
            if entry is not None and entry.fault.pod_revision not in pod_revisions:
                self._drop_entry((uid, node), pod_revisions)
                has_dropped = True
        return has_dropped

    def next_due(self) -> float:
        """Return when the faults next change if no pod does, or infinity."""
        times = [suspect.due for suspect in self._suspects.values() if not suspect.is_recorded]
        times += [entry.until for entry in self._entries.values()]
        return min((time for time in times if time > self._updated), default=math.inf)

    def _review(self, pod: ManagedPod, now: float) -> None:
        """Handle a suspect that has no symptom at present."""
        suspect = self._suspects[pod.uid]
        is_rejection = suspect.symptom.is_rejection
        has_recovered = (bool(pod.node) and not pod.deleting) if is_rejection else pod.is_available
        if suspect.is_recorded and not (is_rejection or has_recovered):
            return
        self._start_backoff(self._suspects.pop(pod.uid), now)
        key = (str(pod.owner), pod.node)
        if suspect.is_recorded and has_recovered and self._has_entry_of(suspect, key):
            self._drop_entry(key)

    def _has_entry_of(self, suspect: _Suspect, key: FaultKey) -> bool:
        entry = self._entries.get(key)
        return key in suspect.keys and entry is not None and entry.fault.is_rejection == suspect.symptom.is_rejection

    def _drop_entry(self, key: FaultKey, pod_revisions: Container[str] | None = None) -> None:
        """Drop an entry. Other pods that fail on its node record it again, if they are of `pod_revisions`."""
        self._entries.pop(key, None)
        for suspect in self._suspects.values():
            is_current = pod_revisions is None or suspect.pod.revision in pod_revisions or suspect.pod.is_profiler
            if is_current and key in suspect.keys:
                suspect.is_recorded = False

    def _is_touring(self, pod: ManagedPod, symptom: Symptom) -> bool:
        """Return whether a pod's revision fails everywhere. It then moves only when it is overdue."""
        has_deadline = not (symptom.is_rejection or pod.ready or pod.done or pod.is_profiler)
        if not has_deadline or (pod.owner, pod.node) in self._entries:
            return False
        failed_nodes = 0
        for (owner, _), entry in self._entries.items():
            is_failure = not entry.fault.is_rejection and entry.until > self._updated
            if is_failure and owner == pod.owner and entry.fault.pod_revision == pod.revision:
                failed_nodes += 1
        return failed_nodes >= NODES_TO_BLAME

    def _record(self, suspect: _Suspect, now: float) -> None:
        symptom = suspect.symptom
        for key in suspect.keys:
            revision = suspect.pod.revision
            fault = NodeFault(
                symptom.reason, symptom.message, revision, symptom.is_rejection, symptom.is_profiling_error
            )
            before = self._entries.get(key)
            if before is not None and now < before.until and before.fault.is_failure:
                if not fault.is_failure:  # it must not shorten or narrow that entry
                    continue
                if fault.reason is None:  # nor may an unknown cause hide a known one
                    fault = replace(fault, reason=before.fault.reason, message=before.fault.message)
                fault = replace(fault, has_worked_elsewhere=before.fault.has_worked_elsewhere)
            backoff = _compute_backoff(symptom, before)
            self._entries[key] = _Entry(fault, backoff, now + backoff, suspect.pod.created)

    def _start_backoff(self, suspect: _Suspect, now: float) -> None:
        for key in suspect.keys:
            entry = self._entries.get(key)
            if suspect.is_recorded and entry is not None:
                entry.until = now + entry.backoff

    def _list_faults(self, now: float) -> dict[FaultKey, NodeFault]:
        suspects: dict[FaultKey, list[_Suspect]] = defaultdict(list)
        for suspect in self._suspects.values():
            if suspect.is_recorded:
                for key in suspect.keys:
                    suspects[key].append(suspect)

        faults = {}
        for key, entry in list(self._entries.items()):
            if key in suspects or now < entry.until:
                pods = frozenset(suspect.pod.uid for suspect in suspects[key])
                replaced = frozenset(suspect.pod.uid for suspect in suspects[key] if suspect.symptom.should_replace)
                faults[key] = replace(entry.fault, pods=pods, pods_to_replace=replaced)
            elif now > entry.until + _RETENTION_SECONDS:
                del self._entries[key]
        return faults


def _is_witness(pod: ManagedPod, node: str, entry: _Entry) -> bool:
    """Return whether a ready pod shows that a fault came from its node, and not from the spec or a shared service."""
    has_failed_too = pod.ended is not None and pod.ended.exit_code != 0
    if pod.node == node or has_failed_too or entry.fault.pod_revision not in ("", pod.revision):
        return False
    # An older pod may have started before a key expired or a file was deleted.
    return entry.fault.reason is FaultReason.START_ERROR or pod.created >= entry.pod_created


def _compute_backoff(symptom: Symptom, before: _Entry | None) -> float:
    """Return how long a node stays avoided after its pod has gone. Each repetition doubles that."""
    if symptom.reason is FaultReason.SLOW_REPLICA:  # a move back would succeed, and then drop requests
        return _MAX_FAILURE_SECONDS
    initial = _REJECTION_SECONDS if symptom.is_rejection else _FAILURE_SECONDS
    limit = _MAX_REJECTION_SECONDS if symptom.is_rejection else _MAX_FAILURE_SECONDS
    is_repeated = before is not None and before.fault.is_rejection == symptom.is_rejection
    if before is None or not is_repeated:
        return initial
    return min(2 * before.backoff, limit)
