"""Reads from a pod's status whether its next attempt should go to another node, and after how long.

A pod that shows none of these symptoms still gets one when it is overdue; see `rollout.progress.check_progress`. Known
errors only shorten that wait.
"""

from __future__ import annotations

from dataclasses import dataclass

from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.decision import QUEUED
from ensemble_operator.controller.kube.records import ManagedPod, awaited_pool, is_gated
from ensemble_operator.controller.rollout.progress import describe_unready
from ensemble_operator.inventory.pools import make_pool_wildcard
from ensemble_operator.inventory.unpinned import is_unscheduled

_UNSCHEDULABLE_SECONDS = 5.0
"""The wait for an Unschedulable pod, since the pod in its way is often terminating."""
_GATE_SECONDS = 15.0
"""The time for which a pod may keep its devices behind a scheduling gate. A queue with free quota admits it sooner."""
_START_ERROR_SECONDS = 15.0
"""The wait after a start error, in which the kubelet tries once more."""
_PROFILER_SECONDS = 120.0
"""The wait for a profiling pod whose container does not start. It has no progress deadline."""
_REPEATED_FAILURES = 2
_ADMISSION_REASONS = frozenset({"UnexpectedAdmissionError", "TopologyAffinityError", "AdmissionError", "NodeAffinity"})
"""Kubelet admission failures, besides OutOfcpu, OutOfpods and the like."""


@dataclass(frozen=True, slots=True)
class Symptom:
    """A pod's failure, and the wait before it counts. See `NodeFault` for the fields that it has too."""

    nodes: frozenset[str]
    reason: FaultReason | None
    message: str
    wait: float = 0.0
    """The seconds for which the symptom must last."""
    is_rejection: bool = False
    is_profiling_error: bool = False
    should_replace: bool = False
    """Whether the pod still serves, and is to get a successor on other devices."""

    def is_same_kind(self, other: Symptom) -> bool:
        """Return whether both describe one incident, so that its wait continues."""
        return self._kind == other._kind

    @property
    def _kind(self) -> tuple[frozenset[str], bool, bool]:
        return self.nodes, self.is_rejection, self.reason is FaultReason.SLOW_REPLICA


def diagnose(pod: ManagedPod, pool_seconds: float) -> Symptom | None:
    """Return the symptom in a pod's status, or None. A pool gets `pool_seconds` to add a node."""
    if pod.ready or pod.deleting:
        return None
    rejection = _diagnose_rejection(pod, pool_seconds)
    if rejection is not None:
        return rejection
    if not pod.node or pod.problem is None or not pod.has_real_devices:
        return None
    wait = _get_wait(pod)
    if wait is None:
        return None
    reason = find_node_error(pod)
    has_reported_error = pod.ended is not None and not pod.ended.was_killed
    is_profiling_error = pod.is_profiler and has_reported_error and reason is None
    return Symptom(frozenset({pod.node}), reason, pod.problem, wait, is_profiling_error=is_profiling_error)


def diagnose_overdue(pod: ManagedPod, *, is_known_to_work: bool) -> Symptom:
    """Return the symptom of an overdue pod. Its node is the likely cause if its revision is known to work."""
    reason = find_node_error(pod)
    if reason is None and is_known_to_work and not pod.cannot_pull and pod.reason != "OOMKilled":
        reason = FaultReason.POD_NOT_READY
    return Symptom(frozenset({pod.node}), reason, describe_unready(pod))


def find_node_error(pod: ManagedPod) -> FaultReason | None:
    """Return the error of a pod that usually comes from its node, or None."""
    if pod.device_failures:
        return FaultReason.DEVICE_FAILURE
    return FaultReason.START_ERROR if pod.has_start_error else None


def _get_wait(pod: ManagedPod) -> float | None:
    """Return how long a scheduled pod with a problem stays on its node, or None if its progress deadline decides."""
    if pod.model_evicted:  # a new pod on the same node fetches the model again
        return None
    if pod.done or pod.device_failures >= _REPEATED_FAILURES:
        return 0.0
    if pod.has_start_error:
        return _START_ERROR_SECONDS
    return _PROFILER_SECONDS if pod.is_profiler else None


def _diagnose_rejection(pod: ManagedPod, pool_seconds: float) -> Symptom | None:
    """Return the symptom of a pod that is not admitted, although the inventory shows capacity for it.

    The scheduler cannot foresee NUMA topology, pods that are created meanwhile, or volumes that bind on first use.
    """
    pool = awaited_pool(pod)
    has_admission_error = pod.reason in _ADMISSION_REASONS or pod.reason.startswith("OutOf")
    if is_gated(pod):
        nodes, wait = {QUEUED}, _GATE_SECONDS
    elif pool is not None:
        nodes, wait = {make_pool_wildcard(pool)}, pool_seconds
    elif not pod.node and pod.reason == "Unschedulable" and not is_unscheduled(pod.devices):
        nodes, wait = {device.node for device in pod.devices}, _UNSCHEDULABLE_SECONDS
    elif pod.node and pod.phase == "Failed" and has_admission_error:
        nodes, wait = {pod.node}, 0.0  # a kubelet's decision is final, whereas kube-scheduler retries
    else:
        return None
    return Symptom(frozenset(nodes), None, pod.problem or "", wait, is_rejection=True)
