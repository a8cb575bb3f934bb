"""Finds the replicas that stay much slower than their siblings, such as one on a throttled GPU.

A Service gives such a replica its full share of the requests, so more replicas hardly help. It becomes a symptom for
`node_faults`, and is replaced.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_low

from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.scheduler.symptoms import Symptom

_SLOW_FACTOR = 3.0
"""The multiple of its siblings' latency from which a replica is slow."""
_RECOVERED_FACTOR = 2.0
_MIN_REQUESTS = 5
"""A sample with fewer requests shows nothing."""
_MIN_SECONDS, _MIN_SAMPLES = 60.0, 3
"""The time for which a replica must stay slow. A warm-up or a garbage collection takes less."""
_MAX_UTILIZATION = 0.5
"""A replica that serves more than this share of its planned rate is busy, and not slow."""
_MAX_TRAFFIC_FACTOR = 1.25
"""Nor is one that serves this multiple of its siblings' rate, as persistent connections can cause."""
_INITIAL_BACKOFF, _MAX_BACKOFF = 600.0, 6 * 3600.0
"""The pause between two replacements in one ensemble."""


@dataclass(frozen=True, slots=True)
class PodLoad:
    """The traffic that a head pod has served between two polls."""

    pod: ManagedPod
    elapsed: float
    requests: float
    rows: float
    seconds: float
    """The sum of the requests' latencies."""
    dropped: float = 0.0

    @property
    def rate(self) -> float:
        """Rows per second."""
        return self.rows / self.elapsed


def compute_slowdowns(loads: Sequence[PodLoad], planned_rates: Mapping[int, float]) -> dict[str, float]:
    """Return, by pod UID, a replica's latency as a multiple of the median, as far as its work does not explain that.

    Args:
        planned_rates: The throughput of each replica's plan. A slower device type is not a fault.
    """
    latencies: dict[str, tuple[float, ...]] = {}
    for load in loads:
        if load.pod.replica in planned_rates and (found := _list_latencies(load, planned_rates[load.pod.replica])):
            latencies[load.pod.uid] = found
    if not latencies:
        return {}
    medians = [median_low(column) for column in zip(*latencies.values(), strict=True)]
    median_rate = median_low(load.rate for load in loads if load.pod.uid in latencies)

    slowdowns = {}
    for load in loads:
        uid = load.pod.uid
        if not load.requests and load.dropped >= _MIN_REQUESTS:
            slowdowns[uid] = math.inf
        elif uid in latencies and len(latencies) > 1:
            busy_rate = min(_MAX_UTILIZATION * planned_rates[load.pod.replica], _MAX_TRAFFIC_FACTOR * median_rate)
            factor = min(latency / median for latency, median in zip(latencies[uid], medians, strict=True))
            slowdowns[uid] = 1.0 if load.rate > busy_rate else factor
    return slowdowns


def _list_latencies(load: PodLoad, planned_rate: float) -> tuple[float, ...]:
    """Return the latency of a request, of a row, and of a row in relation to the plan, or nothing if it is unknown."""
    if load.requests < _MIN_REQUESTS or load.rows <= 0:
        return ()
    per_row = load.seconds / load.rows
    latencies = load.seconds / load.requests, per_row, per_row * planned_rate
    return latencies if all(0 < latency < math.inf for latency in latencies) else ()  # a pod may report any numbers


@dataclass(slots=True)
class _Suspect:
    """A pod that has been slow in every sample since `since`."""

    ensemble: str
    """The UID of its ensemble."""
    since: float
    samples: int = 0
    symptom: Symptom | None = None
    """Set once it has been slow for long enough."""


class SlowReplicas:
    """The slow pods of all ensembles. Times are in seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._suspects: dict[str, _Suspect] = {}
        """By pod UID."""
        self.replacements = Backoff[str](_INITIAL_BACKOFF, _MAX_BACKOFF)
        """By ensemble UID."""

    def is_suspect(self, pod: ManagedPod) -> bool:
        """Return whether a pod was slow in its last sample."""
        return pod.uid in self._suspects

    def observe(self, loads: Sequence[PodLoad], planned_rates: Mapping[int, float], now: float) -> bool:
        """Compare the pods of one ensemble, and return whether the symptoms have changed."""
        slowdowns = compute_slowdowns(loads, planned_rates)
        has_changed = False
        for pod in (load.pod for load in loads if load.pod.uid in slowdowns):
            if slowdowns[pod.uid] >= _SLOW_FACTOR:
                has_changed |= self._record_slow_sample(pod, now)
            elif slowdowns[pod.uid] < _RECOVERED_FACTOR and pod.uid in self._suspects:
                has_changed |= self._suspects.pop(pod.uid).symptom is not None
        return has_changed

    def list_symptoms(self, pods: Iterable[ManagedPod], now: float) -> dict[str, Symptom]:
        """Drop the pods that are gone, and return the symptoms of the others by UID."""
        present = {pod.uid for pod in pods} if self._suspects else set()
        self._suspects = {uid: suspect for uid, suspect in self._suspects.items() if uid in present}
        symptoms = {}
        for uid, suspect in self._suspects.items():
            if suspect.symptom is None:
                continue
            if not suspect.symptom.should_replace and self._start_replacement(suspect.ensemble, now):
                suspect.symptom = replace(suspect.symptom, should_replace=True)
            symptoms[uid] = suspect.symptom
        return symptoms

    def _record_slow_sample(self, pod: ManagedPod, now: float) -> bool:
        """Return whether the pod has now been slow for long enough to be named."""
        suspect = self._suspects.setdefault(pod.uid, _Suspect(str(pod.owner), now))
        suspect.samples += 1
        if suspect.symptom is not None or suspect.samples < _MIN_SAMPLES or now - suspect.since < _MIN_SECONDS:
            return False
        message = f"replica {pod.replica} had at least {_SLOW_FACTOR:g} times the latency of its siblings"
        suspect.symptom = Symptom(frozenset({pod.node}), FaultReason.SLOW_REPLICA, message)
        return True

    def _start_replacement(self, ensemble: str, now: float) -> bool:
        if self.replacements.is_waiting(ensemble, now):
            return False
        self.replacements.record_failure(ensemble, "", now)
        return True
