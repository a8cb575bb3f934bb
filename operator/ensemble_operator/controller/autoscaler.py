"""Polls the load of pods every few seconds, and applies the autoscaling policy to it.

Its state is only in memory. After a restart the scheduler recovers the scale from the pods, and no capacity is released
until a full stabilization window has been observed.
"""

from __future__ import annotations

import asyncio
import logging
import math
import resource
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from statistics import median
from typing import NamedTuple

import aiohttp

from ensemble_operator.api.autoscaling import Autoscaling, Scale
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.status import MAX_SCALING_DECISIONS
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import Decision, ObjectKey, Outcome
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.records import EnsembleRecord, HpaRecord, ManagedPod
from ensemble_operator.controller.kube.resources import HPAS
from ensemble_operator.controller.pod_http import create_pod_session, fetch_pod_json
from ensemble_operator.controller.policy.autoscaling import (
    POLL_SECONDS,
    LoadHistory,
    LoadSample,
    ScalingOptions,
    choose_scale,
    estimate_gpus,
    include_slow_devices,
    limit_replicas,
    limit_to_gateways,
    needs_larger_sizes,
    observe,
)
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.scheduler.slow_replicas import PodLoad
from ensemble_operator.controller.status.conditions import ScalingReport
from ensemble_operator.controller.status.events import Event, format_now
from ensemble_operator.controller.status.observer import is_serving, make_pod_url
from ensemble_operator.manifests.runtime_config import PORT
from ensemble_runtime.config import DeviceKind

_MAX_CONCURRENT = 128
_MAX_BACKOFF_SECONDS = 60.0
_MAX_RESPONSE_BYTES = 4096
_MAX_COUNTER = 2.0**63
_MIN_STARTUP_SECONDS, _MAX_STARTUP_SECONDS = 10.0, 600.0
_FAILURES_TO_REPORT = 3
_RATE_STEP = 1.1
"""Factor by which the rate of an ensemble on a shared GPU must change before it is scheduled again."""
_USAGE_SECONDS = 6 * 3600.0
"""Period over which an ensemble of fixed size must stay far below its capacity to be reported."""
_LOW_UTILIZATION = 0.25
_LARGE_SHARE = 0.5
"""Traffic is skewed if a replica gets less than this fraction of what overloads another."""
_SHARING_SETTINGS = Autoscaling(max_devices=1)
_NO_OPTIONS = ScalingOptions(Scale(0, 1), {})
logger = logging.getLogger(__name__)


class PodCounters(NamedTuple):
    """The response of a pod's load endpoint, and the time of the poll."""

    time: float
    requests: float
    rows: float
    seconds: float
    dropped: float
    pending: float
    gateway_seconds: float = 0.0
    """The mean CPU time of the pod's gateways. It stays 0 with a runtime that does not report it."""

    def follows(self, earlier: PodCounters) -> bool:
        """Return whether no total has decreased since an earlier poll, as they do when the runtime restarts."""
        totals = ("requests", "rows", "seconds", "dropped", "gateway_seconds")
        return self.time > earlier.time and all(getattr(earlier, name) <= getattr(self, name) for name in totals)


class _Poll(NamedTuple):
    """A pod with its previous and its latest counters."""

    pod: ManagedPod
    before: PodCounters
    after: PodCounters

    def to_load(self) -> PodLoad:
        before = self.before
        after = self.after
        return PodLoad(
            self.pod,
            elapsed=after.time - before.time,
            requests=after.requests - before.requests,
            rows=after.rows - before.rows,
            seconds=after.seconds - before.seconds,
            dropped=after.dropped - before.dropped,
        )


def _list_polls(
    pods: Sequence[ManagedPod], before: Mapping[str, PodCounters], latest: Mapping[str, PodCounters]
) -> list[_Poll]:
    """Return the pods that have responded twice without a restart in between."""
    polls = (_Poll(pod, before[pod.uid], latest[pod.uid]) for pod in pods if pod.uid in before and pod.uid in latest)
    return [poll for poll in polls if poll.after.follows(poll.before)]


def compute_sample(pods: Sequence[tuple[PodCounters, PodCounters]], spec: EnsembleSpec, now: float) -> LoadSample:
    """Return an ensemble's load from the previous and the latest counters of each replica."""
    target = (spec.objective.p99_ms or math.inf) / 1000
    rate = backlog = variance = requests = seconds = gateway_load = 0.0
    slow_rates: list[float] = []
    other_rates: list[float] = []
    for before, after in pods:
        served, spent = after.requests - before.requests, after.seconds - before.seconds
        elapsed = after.time - before.time
        rows = (after.rows - before.rows) / served if served else spec.objective.request_rows
        # Without a queue, requests were dropped for another reason, such as a client's concurrency limit.
        is_queueing = spent > served * target or (not served and after.pending > 0)
        arrived = served + (after.dropped - before.dropped + after.pending - before.pending if is_queueing else 0)
        pod_rate = rows * max(served, arrived) / elapsed
        (slow_rates if is_queueing else other_rates).append(pod_rate)
        rate += pod_rate
        backlog += rows * max(0.0, after.pending - served / elapsed * target) if is_queueing and served else 0.0
        variance += served * (rows / elapsed) ** 2
        requests, seconds = requests + served, seconds + spent
        gateway_load += (after.gateway_seconds - before.gateway_seconds) / elapsed
    reached = _count_reached_replicas(slow_rates, other_rates)
    return LoadSample(now, rate, backlog, seconds > requests * target, math.sqrt(variance), gateway_load, reached)


def _count_reached_replicas(slow_rates: Sequence[float], other_rates: Sequence[float]) -> int | None:
    """Return `LoadSample.reached_replicas` from the arrival rates of the slow replicas, and of the others."""
    if not slow_rates:
        return None
    large_share = _LARGE_SHARE * max(slow_rates)
    idle_replicas = sum(rate < large_share for rate in other_rates)
    return len(slow_rates) + len(other_rates) - idle_replicas if idle_replicas else None


def measure_startup(pods: Sequence[ManagedPod]) -> float | None:
    """Return the median seconds from a pod's creation to its readiness, with any wait for a node."""
    seconds = [
        (datetime.fromisoformat(pod.ready_since) - datetime.fromisoformat(pod.created)).total_seconds()
        for pod in pods
        if pod.ready_since
    ]
    return min(max(median(seconds), _MIN_STARTUP_SECONDS), _MAX_STARTUP_SECONDS) if seconds else None


def describe_decision(options: ScalingOptions, scale: Scale, cause: str, unit: str) -> Event:
    """Return the Event for a change from the current scale."""
    before = options.scale
    if scale.idle != before.idle:
        reason = "MovedToCpu" if scale.idle else "MovedToGpu"
    elif scale.devices != before.devices:
        reason = "Resized"
    else:
        reason = "ScaledUp" if scale.replicas > before.replicas else "ScaledDown"
    return Event("Normal", reason, f"from {before} to {scale}, for {options.get_capacity(scale):,.0f} {unit}: {cause}")


def _get_unit(spec: EnsembleSpec) -> str:
    """Return the unit of an ensemble's load. Its pods count what requests hold, which `Plan.throughput` does too."""
    return "items/s" if spec.transforms else "rows/s"


def _describe_load(history: LoadHistory, startup: float, unit: str) -> str:
    slow = f"; replicas were slow and count at {history.efficiency:.0%}" if history.efficiency < 1 / _RATE_STEP else ""
    needed = math.ceil(history.gateway_replicas)
    gateways = f"; the gateways' CPU time needs {needed} replicas" if needed > 1 else ""
    return (
        f"{history.rate or 0:,.1f} {unit} arrive, and the demand is {history.demand:,.1f} with the recent peak, "
        f"queues, and bursts during a start-up of {startup:.0f} s{slow}{gateways}"
    )


@dataclass
class _EnsembleState:
    """The autoscaler's state for one ensemble."""

    history: LoadHistory
    report: ScalingReport = field(default_factory=ScalingReport)
    startup: float = _MIN_STARTUP_SECONDS
    failures: int = 0
    """Consecutive rounds in which a ready pod did not respond."""
    hpa_active_since: float | None = None
    """When the ensemble's HorizontalPodAutoscaler was first seen to have metrics."""


class Autoscaler:
    """Sets the scale of ensembles with `autoscaling`, and reports those of fixed size that are mostly unused."""

    def __init__(
        self, cache: ObjectCache, reconciler: Reconciler, port: int = PORT, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Poll the pods in `cache` on `port`, and pass the results to the reconciler."""
        self._cache, self._reconciler, self._port, self._clock = cache, reconciler, port, clock
        self._backoff = Backoff[str](POLL_SECONDS / 2, _MAX_BACKOFF_SECONDS)
        self._counters: dict[str, PodCounters] = {}
        self._states: dict[str, _EnsembleState] = {}
        self._usage: dict[str, tuple[float, float]] = {}
        """By ensemble of fixed size, since when it is far below its capacity, and its peak rate since then."""

    async def run(self) -> None:
        """Poll until cancelled."""
        with suppress(ValueError, OSError):  # each polled pod keeps a connection
            resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        async with create_pod_session() as session:
            while True:
                await asyncio.gather(self.step(session), asyncio.sleep(POLL_SECONDS))

    async def step(self, session: aiohttp.ClientSession) -> None:
        """Poll each pod once, and update every ensemble."""
        heads: dict[tuple[str, str | None], list[ManagedPod]] = defaultdict(list)
        for (namespace, _), pod in self._cache.list_managed_pods().items():
            if is_serving(pod) and pod.is_head:
                heads[namespace, pod.owner].append(pod)
        polled = [r for r, spec, _ in self._reconciler.list_ensembles() if _is_polled(spec)]
        pods = [pod for record in polled for pod in heads[record.namespace, record.uid]]
        before, free = self._counters, asyncio.Semaphore(_MAX_CONCURRENT)
        self._backoff.advance(self._clock())
        results = await asyncio.gather(*(self._poll(session, pod, free) for pod in pods))
        latest = {pod.uid: counters for pod, counters in zip(pods, results, strict=True) if counters is not None}
        self._counters = {pod.uid: before[pod.uid] for pod in pods if pod.uid in before} | latest
        hpas = {(namespace, hpa.target): hpa for (namespace, _), hpa in self._cache.all(HPAS).items()}
        events, ensembles = [], self._reconciler.list_ensembles()  # decisions may have changed during the polls
        for record, spec, decision in ensembles:
            try:
                if _is_polled(spec):
                    event = self._update(
                        record, spec, decision, heads[record.namespace, record.uid], before, latest, hpas
                    )
                else:
                    event = self._check_usage(record, decision)
            except Exception:  # an error in one ensemble must not affect the others
                logger.exception("cannot autoscale", extra={"ensemble": f"{record.namespace}/{record.name}"})
            else:
                events += [(record, event)] if event is not None else []
        is_polled = {record.uid: _is_polled(spec) for record, spec, _ in ensembles}
        self._states = {uid: state for uid, state in self._states.items() if is_polled.get(uid)}
        self._usage = {uid: usage for uid, usage in self._usage.items() if is_polled.get(uid) is False}
        self._reconciler.update_scaling({uid: state.report for uid, state in self._states.items()})
        for record, event in events:
            logger.info("%s: %s", event.reason, event.message, extra={"ensemble": f"{record.namespace}/{record.name}"})
            await self._reconciler.reporter.emit(record, event, always=True)

    async def _poll(
        self, session: aiohttp.ClientSession, pod: ManagedPod, free: asyncio.Semaphore
    ) -> PodCounters | None:
        if self._backoff.is_waiting(pod.uid, self._clock()):
            return None
        try:
            async with free:
                url = f"{make_pod_url(pod, self._port)}/ensemble/load"
                document = await fetch_pod_json(session, url, _MAX_RESPONSE_BYTES)
            values = [float(document[name]) for name in ("requests", "rows", "seconds", "dropped", "pending")]
            values.append(float(document.get("gateway_seconds", 0)))
            if not all(0 <= value < _MAX_COUNTER for value in values):
                raise ValueError(f"invalid counters: {values}")
        except Exception as error:  # whatever a pod responds must not stop the polling
            self._backoff.record_failure(pod.uid, repr(error), self._clock())
            logger.debug("load request to %s failed: %r", pod.address, error)
            return None
        self._backoff.reset(pod.uid)
        return PodCounters(self._clock(), *values)

    def _update(
        self,
        record: EnsembleRecord,
        spec: EnsembleSpec,
        decision: Decision,
        pods: Sequence[ManagedPod],
        before: Mapping[str, PodCounters],
        latest: Mapping[str, PodCounters],
        hpas: Mapping[ObjectKey, HpaRecord],
    ) -> Event | None:
        """Add the polled counters to an ensemble's history, and update its report."""
        now, settings, options = self._clock(), spec.autoscaling or _SHARING_SETTINGS, decision.scaling.options
        if record.uid not in self._states:
            self._states[record.uid] = _EnsembleState(LoadHistory.start(now, settings))
        state = self._states[record.uid]
        state.startup = measure_startup(pods) or state.startup
        polls = _list_polls(pods, before, latest)
        missing = sum(pod.uid not in latest for pod in pods)
        state.failures = state.failures + 1 if missing else 0
        if polls:
            sample = self._take_sample(record, spec, polls, now)
            state.history = observe(state.history, sample, options or _NO_OPTIONS, settings, state.startup)
        if missing or not polls:
            state.history = state.history.hold(now, settings)
        known, demand = state.report.rate, state.history.demand
        if (
            spec.devices.sharing
            and polls
            and (known is None or not known / _RATE_STEP <= demand <= known * _RATE_STEP + 0.1)
        ):
            state.report = replace(state.report, rate=demand if known is None or not missing else max(known, demand))
        if spec.autoscaling is None:
            state.report = ScalingReport(rate=state.report.rate)
            return None
        if options is None:
            is_running = decision.outcome is not Outcome.FREEZE and decision.shortage.message is None
            if decision.scaling.is_target_unreachable and is_running:
                message = "no replica on the available devices meets spec.objective.p99Ms, so the scale stays as it is"
                state.report = replace(state.report, reason="TargetUnreachable", message=message)
            return None
        options = limit_to_gateways(options, state.history)
        hpa = hpas.get((record.namespace, record.name))
        scale, cause, reason, message = self._decide(state, spec, options, hpa, has_sample=bool(polls))
        is_new = scale not in (options.scale, state.report.target)
        event = describe_decision(options, scale, cause, _get_unit(spec)) if is_new else None
        decisions = state.report.decisions
        if event is not None:
            decisions = (*decisions, (format_now(), event.reason, event.message))[-MAX_SCALING_DECISIONS:]
        has_target = is_new or state.report.target is not None or needs_larger_sizes(state.history, options, settings)
        target = scale if has_target else None  # a target also makes the scheduler solve all sizes
        state.report = ScalingReport(target, state.report.rate, reason, message, decisions)
        return event

    def _take_sample(
        self, record: EnsembleRecord, spec: EnsembleSpec, polls: Sequence[_Poll], now: float
    ) -> LoadSample:
        """Return the ensemble's load. The queue of a slow replica is left out, since it needs a successor instead."""
        self._reconciler.update_loads(record.uid, [poll.to_load() for poll in polls])
        sample = compute_sample([(poll.before, poll.after) for poll in polls], spec, now)
        healthy = [(poll.before, poll.after) for poll in polls if not self._reconciler.is_slow(poll.pod)]
        if len(healthy) in (0, len(polls)):
            return sample
        of_healthy = compute_sample(healthy, spec, now)
        return replace(
            sample, backlog=of_healthy.backlog, is_slow=of_healthy.is_slow, reached_replicas=of_healthy.reached_replicas
        )

    def _decide(
        self,
        state: _EnsembleState,
        spec: EnsembleSpec,
        options: ScalingOptions,
        hpa: HpaRecord | None,
        *,
        has_sample: bool,
    ) -> tuple[Scale, str, str, str]:
        """Return the desired scale and its cause, and the reason and the message of the ScalingActive condition."""
        settings = spec.autoscaling
        current = options.scale
        assert settings is not None
        # KEDA creates an HPA for every ScaledObject. With a maximum of 1, it has nothing to decide.
        if hpa is None or (settings.scale_to_zero and hpa.max_replicas == 1):
            state.hpa_active_since = None
        else:
            replicas, message = self._follow_hpa(state, spec, options, hpa)
            scale = Scale(replicas, min(options.goodput) if current.idle else current.devices)
            return scale, message, "HpaConflict", message
        if has_sample:
            scale = choose_scale(state.history, options, settings)
            scale = include_slow_devices(scale, state.history.demand, options, settings)
            cause = _describe_load(state.history, state.startup, _get_unit(spec))
        else:
            scale, cause = limit_replicas(current, settings), "the limits in spec.autoscaling apply"
        if state.failures >= _FAILURES_TO_REPORT:
            return scale, cause, "NoLoadData", "a ready pod does not report its load, so no capacity is released"
        if state.history.is_skewed:
            message = "most requests reach only some replicas and overload them, so another replica would not help"
            return scale, cause, "UnevenTraffic", message
        if not scale.idle and state.history.demand > options.get_capacity(scale):
            message = f"the demand exceeds the {options.get_capacity(scale):,.0f} {_get_unit(spec)} of {scale}"
            if state.history.gateway_replicas > scale.replicas:
                message += "; the gateways are a bottleneck, so raise spec.serving.gateways"
            return scale, cause, "ScalingLimited", message
        if settings.idle is not None and not options.idle_devices:
            return scale, cause, "Active", "`idle` has no effect: the ensemble does not have both GPU and CPU plans"
        return scale, cause, "Active", ""

    def _follow_hpa(
        self, state: _EnsembleState, spec: EnsembleSpec, options: ScalingOptions, hpa: HpaRecord
    ) -> tuple[int, str]:
        """Return the replicas of an ensemble that an HPA scales too, and a message.

        `spec.replicas` has been ignored so far, so it is usually the default of 1 and not the HPA's choice.
        """
        settings = spec.autoscaling
        assert settings is not None
        now = self._clock()
        current = options.scale.replicas
        conflict = f"HorizontalPodAutoscaler {hpa.name} also scales this ensemble"
        if state.hpa_active_since is None and hpa.is_active:
            state.hpa_active_since = now
        if state.hpa_active_since is None:
            return max(spec.replicas, current), f"{conflict}, but has no metrics yet, so no replica is removed"
        if now < state.hpa_active_since + settings.scale_down_seconds:
            kept = current  # an HPA scales up in limited steps
        elif not hpa.has_scaled:
            # An HPA also leaves `spec.replicas` as it is if the running pods, however many, are at its target.
            kept = min(current, choose_scale(state.history, options, settings).replicas)
        else:
            kept = 0
        return max(spec.replicas, kept), f"{conflict}, so spec.replicas applies once it has chosen a number"

    def _check_usage(self, record: EnsembleRecord, decision: Decision) -> Event | None:
        """Return an Event if an ensemble of fixed size has stayed far below its capacity, and could free GPUs."""
        rate = self._reconciler.get_observed_rate(record.uid)
        plans = list(decision.placement.plans.values())
        now = self._clock()
        since, peak = self._usage.pop(record.uid, (now, 0.0))
        capacity = sum(plan.end_to_end_goodput or plan.throughput for plan in plans)
        if rate is None or not rate < _LOW_UTILIZATION * capacity:
            return None
        peak = max(peak, rate)
        if now - since < _USAGE_SECONDS:
            self._usage[record.uid] = since, peak
            return None
        gpus = sum(device.kind is DeviceKind.GPU for plan in plans for device in plan.devices)
        if (needed := estimate_gpus(plans[0], peak)) >= gpus:
            return None
        message = (
            f"at most {peak:,.0f} of {capacity:,.0f} {plans[0].unit}/s were used in the last "
            f"{_USAGE_SECONDS / 3600:.0f} hours; "
            f"about {gpus - needed} of {gpus} GPUs could be freed, depending on the latency target. Set "
            "spec.objective.p99Ms and spec.autoscaling"
        )
        return Event("Normal", "Overprovisioned", message)


def _is_polled(spec: EnsembleSpec) -> bool:
    return spec.autoscaling is not None or spec.devices.sharing is not None
