"""The state that the operator keeps between cycles. None of it is needed to recover after a restart."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.evictions import EvictionRequests
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod
from ensemble_operator.controller.metrics import FleetUsage
from ensemble_operator.controller.reconcile.usage import compute_usage
from ensemble_operator.controller.rollout.diff import ObservedObjects
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.scheduler.node_faults import NodeFaults
from ensemble_operator.controller.scheduler.slow_replicas import PodLoad, SlowReplicas
from ensemble_operator.controller.status.conditions import RuntimeStats, ScalingReport
from ensemble_operator.inventory.prices import NodePrices

_PEAK_SECONDS = 24 * 3600.0
"""The time in which a peak of the load decays to about a third. A night or a weekend is no evidence of a low load."""
_UNSEEN_PEAK_SECONDS = 3600.0
"""The time for which the peak counts as unknown, if the ensemble served before this operator started."""
_SURGE_BACKOFF_SECONDS = (120.0, 3600.0)
_RATE_SECONDS = 150.0
"""The age at which polled rates count as unknown. Pods are polled at least once a minute."""


@dataclass(frozen=True, slots=True)
class EnsembleSnapshot:
    """All inputs for reconciling one ensemble. An unchanged snapshot needs no further work."""

    record: EnsembleRecord
    decision: Decision
    existing: ObservedObjects
    observed: RuntimeStats
    contested: str | None
    """Names a second operator that would manage the ensemble."""
    scaling: ScalingReport


@dataclass(slots=True)
class EnsembleProgress:
    """The progress of one ensemble's reconciliation, and the reports of its pods."""

    snapshot: EnsembleSnapshot | None = None
    """The latest snapshot."""
    reconciled: EnsembleSnapshot | None = None
    """The snapshot that needs no further work before `due`."""
    reconciled_at: float = 0.0
    generation: int = 0
    """The generation of the last reconciliation."""
    due: float = math.inf
    """The monotonic time of the next progress deadline or retry."""
    stuck_pods: frozenset[str] = frozenset()
    """The UIDs of the pods that are still terminating after their deadline."""
    updating_pods: list[tuple[ManagedPod, float]] = field(default_factory=list)
    """The pods that an in-place update waits for, each with the progress deadline."""
    rejected_pods: Mapping[str, str] = field(default_factory=dict)
    """See `ObservedObjects.rejected_pods`."""
    stats: RuntimeStats = field(default_factory=RuntimeStats)
    peak_rate: float | None = None
    """See `ClusterState.peak_rates`."""
    peak_at: float = 0.0
    peak_known_at: float = -math.inf
    pod_rates: Mapping[str, float] = field(default_factory=dict)
    """The rows per second of each head pod in the last poll, by UID."""
    polled_at: float = 0.0

    def record_snapshot(self, snapshot: EnsembleSnapshot, now: float) -> None:
        """Store the latest snapshot."""
        if self.snapshot is None and snapshot.existing.pods:
            self.peak_known_at = now + _UNSEEN_PEAK_SECONDS
        self.snapshot = snapshot

    def record_rate(self, rate: float, now: float) -> None:
        """Let the peak decay until `now`, and raise it to the present rate."""
        decayed = (self.peak_rate or 0.0) * math.exp((self.peak_at - now) / _PEAK_SECONDS)
        self.peak_rate = max(rate, decayed)
        self.peak_at = now


@dataclass(slots=True)
class Memory:
    """The results of earlier cycles and of polling. The pollers replace their part at any time, also during a cycle."""

    faults: NodeFaults
    evictions: EvictionRequests
    rejected_surges: Backoff[tuple[str, int]] = field(default_factory=lambda: Backoff(*_SURGE_BACKOFF_SECONDS))
    """By ensemble UID and generation, so that the rejection of one change does not cost the next its surge."""
    slow_replicas: SlowReplicas = field(default_factory=SlowReplicas)
    ensembles: defaultdict[str, EnsembleProgress] = field(default_factory=lambda: defaultdict(EnsembleProgress))
    """By UID."""
    scaling: Mapping[str, ScalingReport] = field(default_factory=dict)
    """The autoscaler's reports, by ensemble UID."""
    reports: Mapping[str, PodReport] = field(default_factory=dict)
    """The reports of the pods that in-place updates wait for, by UID."""
    prices: Mapping[str, NodePrices] = field(default_factory=dict)
    """See `ClusterOverview.prices`."""
    spot_nodes: frozenset[str] = frozenset()

    def record_loads(self, uid: str, loads: Sequence[PodLoad], now: float) -> bool:
        """Record what an ensemble's head pods have served since their last poll. Return whether a cycle is needed."""
        progress = self.ensembles.get(uid)
        if progress is None or progress.snapshot is None or not loads:
            return False
        progress.pod_rates = {load.pod.uid: load.rate for load in loads}
        progress.polled_at = now
        decision = progress.snapshot.decision
        is_first_rate = progress.peak_rate is None
        if len(loads) >= len(decision.placement.plans):  # otherwise a part of the load is unknown
            progress.record_rate(sum(load.rate for load in loads), now)
        has_faults_changed = len(loads) > 1 and self._compare_siblings(decision, loads, now)
        return has_faults_changed or (is_first_rate and progress.peak_rate is not None)

    def list_peak_rates(self, now: float) -> dict[str, float]:
        """Return the value of `ClusterState.peak_rates`."""
        rates = {}
        for uid, progress in self.ensembles.items():
            if progress.peak_rate is not None and now >= progress.peak_known_at:
                rates[uid] = progress.peak_rate
        return rates

    def list_rejected_surges(self, records: Iterable[EnsembleRecord], now: float) -> frozenset[str]:
        """Return the value of `ClusterState.rejected_surges`."""
        rejected = self.rejected_surges.active_errors(now)
        if not rejected:
            return frozenset()
        return frozenset(record.uid for record in records if (record.uid, record.generation) in rejected)

    def is_victim(self, pod: ManagedPod) -> bool:
        """Return whether the last cycle has nominated a pod for preemption."""
        for progress in self.ensembles.values():
            nomination = progress.snapshot and progress.snapshot.decision.shortage.nomination
            if nomination and any(victim.uid == pod.uid for victim in nomination.victims):
                return True
        return False

    def compute_fleet_usage(self, now: float) -> FleetUsage:
        """Return the usage of all ensembles at the monotonic time `now`."""
        fleet = {}
        for progress in self.ensembles.values():
            snapshot = progress.snapshot
            if snapshot is None:
                continue
            rates = progress.pod_rates if now - progress.polled_at < _RATE_SECONDS else {}
            usage = compute_usage(
                snapshot.existing.pods.values(), snapshot.decision.placement.plans, rates, self.prices
            )
            fleet[snapshot.record.namespace, snapshot.record.name] = usage
        return fleet

    def _compare_siblings(self, decision: Decision, loads: Sequence[PodLoad], now: float) -> bool:
        siblings = [load for load in loads if load.pod.revision == decision.rollout.pod_revision]
        planned_rates = {index: plan.throughput for index, plan in decision.placement.plans.items()}
        return self.slow_replicas.observe(siblings, planned_rates, now)

    def retain(self, uids: set[str]) -> None:
        """Drop the entries of all other ensembles."""
        for uid in self.ensembles.keys() - uids:
            del self.ensembles[uid]
