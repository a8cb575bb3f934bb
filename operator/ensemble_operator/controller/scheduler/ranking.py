"""Ranks an ensemble among the others: by its priority, and by whether it is down."""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.rollout import Mode, Preemption
from ensemble_operator.controller.decision import QUEUED, ClusterIndex, NodeFault
from ensemble_operator.controller.kube.records import EnsembleRecord
from ensemble_operator.controller.rollout.progress import NODES_TO_BLAME
from ensemble_operator.controller.scheduler.pod_index import PodIndex
from ensemble_operator.controller.scheduler.request import Rank
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.usage import PriorityClass


class Ranker:
    """Builds the ranks of one scheduling cycle."""

    def __init__(self, cluster: ClusterIndex, pods: PodIndex, *, trust_spec_priority: bool) -> None:
        """See `Scheduler` for `trust_spec_priority`."""
        self._cluster = cluster
        self._pods = pods
        self._is_trusted = trust_spec_priority
        self._classes = {name: priority for (_, name), priority in cluster.state.priority_classes.items()}
        defaults = [priority for priority in self._classes.values() if priority.is_default]
        self._default_class = min(defaults, key=lambda priority: priority.value, default=PriorityClass())

    def get_priority_class(self, spec: EnsembleSpec) -> PriorityClass:
        """Return the PriorityClass of an ensemble's pods. One that is unknown preempts nothing."""
        name = spec.placement.priority_class_name
        return self._default_class if name is None else self._classes.get(name, PriorityClass(preempts=False))

    def build_rank(
        self, record: EnsembleRecord, spec: EnsembleSpec, constraints: NodeConstraints, *, is_profiling: bool = False
    ) -> Rank:
        """Return the rank of an ensemble's replicas, or of its profiling pods."""
        faults = self._cluster.node_faults.get(record.uid, {})
        is_down = self._is_down(record.uid, spec)
        fails_everywhere = _count_failures(faults.values(), is_profiling=is_profiling) >= NODES_TO_BLAME
        return Rank(
            priority=spec.priority,
            tenant="" if self._is_trusted else record.namespace,
            priority_class=PriorityClass() if self._is_trusted else self.get_priority_class(spec),
            pod_priority=constraints.priority,
            created=record.created,
            preempts=spec.preemption is Preemption.LOWER_PRIORITY,
            is_down=is_down,
            reclaims=is_down and not fails_everywhere,
            preemption_failures=self._cluster.preemption_failures.get(record.uid, {}),
            is_queued=QUEUED in faults,
        )

    def _is_down(self, uid: str, spec: EnsembleSpec) -> bool:
        is_at_zero = spec.replicas == 0 and spec.autoscaling is None
        if is_at_zero or spec.mode is Mode.PLAN_ONLY:
            return False
        return not any(pod.is_available for pod in self._pods.by_owner[uid])


def _count_failures(faults: Iterable[NodeFault], *, is_profiling: bool) -> int:
    """Count the nodes on which pods have failed. The errors that profiling reports show nothing about the replicas."""
    return sum(not fault.is_rejection if is_profiling else fault.is_failure for fault in faults)
