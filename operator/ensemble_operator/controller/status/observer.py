"""Polls serving pods for GPU UUIDs, engines, throughput, cascade statistics and the state of in-place updates.

Of the statistics, stage ratios and loads feed into planning, the results of autotuning into new pods, and the rest only
into the status. Nothing waits for them.
Unreachable pods, e.g. behind a NetworkPolicy, are polled for them with exponential backoff.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import aiohttp

from ensemble_operator.api.status import MAX_ENGINES
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import StageRatios, have_ratios_drifted
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.pod_http import PodResponseError, create_pod_session, fetch_pod_json
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.scheduler.slow_replicas import PodLoad
from ensemble_operator.controller.status.conditions import RuntimeStats
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.runtime_config import PORT
from ensemble_runtime.config.base import MAX_MEMBERS
from ensemble_runtime.config.call_outcomes import Calls, find_main_reason, measure_accelerated_share
from ensemble_runtime.config.rollouts.shared_decisions import select_valid_decisions
from ensemble_runtime.config.rollouts.updates import UpdateState
from ensemble_runtime.config.verification import VerificationState

MIN_ROWS = 10_000
"""Minimum number of rows for an estimate of the stage ratios."""
_RATIO_DIGITS = 3

_PERIOD_SECONDS = 60.0
_MAX_CONCURRENT = 8
_INITIAL_BACKOFF, _MAX_BACKOFF = 60.0, 3600.0
_RATE_DIGITS, _RATE_TOLERANCE = 2, 0.1
_MAX_NAME_LENGTH = 128
_MAX_MISMATCH_LENGTH = 800

SILENCE_SECONDS = 30.0
"""The time without a valid response after which a pod counts as unreachable for in-place updates."""
_UPDATE_PERIOD_SECONDS = 0.25
_ANALYSIS_PERIOD_SECONDS = 2.0
"""Sums change with every poll, and each change causes a reconcile cycle and a status write."""
_MAX_CONCURRENT_UPDATES = 32
logger = logging.getLogger(__name__)


class StageRatioTracker:
    """Estimates each cascade's stage ratios from pod counters, and updates them only on significant drift."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[int, ...]] = {}
        """The last counters of each pod."""
        self._window: dict[str, list[int]] = {}
        """By ensemble, the rows per stage since the last estimate."""
        self._known: dict[str, StageRatios] = {}

    def record(self, ensemble: str, pod: str, rows: Sequence[int]) -> bool:
        """Record a pod's cumulative row count per stage, and return whether the ensemble's ratios changed."""
        now, before = tuple(rows), self._last.get(pod)
        self._last[pod] = now
        if before is None or len(before) != len(now) or any(b > n for b, n in zip(before, now, strict=True)):
            return False  # first sample, or the gateway restarted
        window = self._window.get(ensemble, [])
        window = window if len(window) == len(now) else [0] * len(now)
        window = [sum(parts) for parts in zip(window, now, (-b for b in before), strict=True)]
        self._window[ensemble] = window
        return len(window) > 1 and window[0] >= MIN_ROWS and self._estimate(ensemble, window)

    def _estimate(self, ensemble: str, window: Sequence[int]) -> bool:
        # In-flight rows can skew the counts, so force the ratios to be non-increasing.
        seen, least = list[float](), 1.0
        for rows in window:
            least = min(least, rows / window[0])
            seen.append(least)
        self._window[ensemble] = [0] * len(window)
        known = self._known.get(ensemble)
        if known is not None and not have_ratios_drifted(known, seen, window[0]):
            return False
        self._known[ensemble] = tuple(round(ratio, _RATIO_DIGITS) for ratio in seen)
        return True

    def get(self, ensemble: str) -> StageRatios:
        """Return the ratios to plan with. They are empty until enough rows were counted."""
        return self._known.get(ensemble, ())

    def retain(self, ensembles: Collection[str], pods: Collection[str]) -> None:
        """Drop the entries of all other ensembles and pods."""
        for table, alive in ((self._last, pods), (self._window, ensembles), (self._known, ensembles)):
            for uid in [uid for uid in table if uid not in alive]:
                del table[uid]


@dataclass(frozen=True, slots=True)
class PodSample:
    """The last statistics polled from a pod."""

    pod: str
    uuids: dict[str, str]
    """GPU UUID by device name."""
    rows: float
    """Rows served since the pod started."""
    moment: float
    rate: float | None
    """Rows per second since the previous sample."""
    drifted: bool = False
    """Whether the pod has widened its cascade's thresholds."""
    engines: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The engine fields of the status, by ``MEMBER@DEVICE``."""
    decisions: dict[str, str] = field(default_factory=dict)
    """See `RuntimeStats.decisions`."""
    version_mismatch: str = ""
    requests: float = 0.0
    seconds: float = 0.0
    """Like `rows`, the requests and the sum of their latencies."""
    has_stopped_merging: bool = False


class PodObserver:
    """Polls all ready pods periodically."""

    def __init__(
        self,
        cache: ObjectCache,
        publish: Callable[[str, RuntimeStats], None],
        port: int = PORT,
        is_managed: Callable[[str], bool] = lambda _: True,
        publish_loads: Callable[[str, Sequence[PodLoad]], None] = lambda uid, loads: None,
    ) -> None:
        """Poll the pods of managed namespaces on `port`, and pass each ensemble's UID and statistics to `publish`.

        `publish_loads` gets the UID with what each head pod has served since the previous poll.
        """
        self._publish_loads = publish_loads
        self._is_managed = is_managed
        self._cache, self._publish, self._port = cache, publish, port
        self._backoff = Backoff[str](_INITIAL_BACKOFF, _MAX_BACKOFF)
        self._samples: dict[str, PodSample] = {}
        self._ratios = StageRatioTracker()
        self._published: dict[str, float | None] = {}
        """The rate that the last poll published for each ensemble."""

    async def run(self) -> None:
        """Poll until cancelled."""
        async with create_pod_session() as session:
            while True:
                await asyncio.sleep(_PERIOD_SECONDS)
                await self.poll_all(session)

    async def poll_all(self, session: aiohttp.ClientSession) -> None:
        """Poll each ready pod once, and publish the results."""
        pods = {
            key: pod
            for key, pod in self._cache.list_managed_pods().items()
            if is_serving(pod) and self._is_managed(key[0])
        }
        now = time.monotonic()
        self._backoff.advance(now)
        free = asyncio.Semaphore(_MAX_CONCURRENT)
        before = dict(self._samples)

        async def one(name: str, pod: ManagedPod) -> None:
            async with free:
                await self._poll(session, name, pod)

        await asyncio.gather(*(one(n, p) for (_, n), p in pods.items() if not self._backoff.is_waiting(p.uid, now)))
        alive = {pod.uid for pod in pods.values()}
        for uid in self._samples.keys() - alive:
            del self._samples[uid]
        by_owner: dict[str, list[tuple[ManagedPod, PodSample]]] = defaultdict(list)
        for pod in pods.values():
            if pod.owner is not None and pod.uid in self._samples:
                by_owner[pod.owner].append((pod, self._samples[pod.uid]))
        self._ratios.retain({pod.owner for pod in pods.values() if pod.owner is not None}, alive)
        for owner in self._published.keys() - by_owner.keys():
            del self._published[owner]
            self._publish(owner, RuntimeStats())
        for owner, samples in by_owner.items():
            stats = aggregate_samples(samples)
            rate = self._published[owner] = damp_rate(self._published.get(owner), stats.rate)
            self._publish(owner, replace(stats, rate=rate, reached=self._ratios.get(owner)))
            self._publish_loads(owner, _list_loads(samples, before))

    async def _poll(self, session: aiohttp.ClientSession, name: str, pod: ManagedPod) -> None:
        root = make_pod_url(pod, self._port)
        before = self._samples.get(pod.uid)
        try:
            if before is None:
                devices = await fetch_pod_json(session, f"{root}/ensemble/devices")
                uuids = {
                    device["name"]: str(device["uuid"])[:_MAX_NAME_LENGTH] for device in devices if device.get("uuid")
                }
            else:
                uuids = before.uuids
            model = pod.labels.get(labels.ENSEMBLE, "")
            stats = await fetch_pod_json(session, f"{root}/models/{model}/stats")
            engines = _read_cells(stats)
            decisions = _read_decisions(stats)
            mismatch = _read_version_mismatch(stats)
            has_stopped_merging = _has_stopped_merging(stats)
            stats = stats if pod.is_head else {"model_stats": []}  # a shard's rows are also its head's
            rows = float(sum(entry["inference_count"] for entry in stats["model_stats"]))
            requests, seconds = _read_latencies(stats)
            stages = [int(one["inference_count"]) for entry in stats["model_stats"] for one in entry.get("stages", ())]
            drifted = any((entry.get("cascade") or {}).get("widened") for entry in stats["model_stats"])
        except (PodResponseError, ValueError, ArithmeticError, LookupError, TypeError, AttributeError) as error:
            self._backoff.record_failure(pod.uid, str(error), time.monotonic())
            if before is not None:
                self._samples[pod.uid] = replace(before, rate=None)
            logger.debug("status request to pod %s failed: %r", name, error)
            return
        self._backoff.reset(pod.uid)
        if stages and pod.owner is not None and self._ratios.record(pod.owner, pod.uid, stages):
            ratios = ", ".join(f"{ratio:.1%}" for ratio in self._ratios.get(pod.owner))
            logger.info("planning %s with these fractions of rows per cascade stage: %s", model, ratios)
        moment = time.monotonic()
        grown = before is not None and pod.is_head and moment > before.moment and rows >= before.rows
        rate = (rows - before.rows) / (moment - before.moment) if before is not None and grown else None
        self._samples[pod.uid] = PodSample(
            name,
            uuids,
            rows,
            moment,
            rate,
            drifted,
            engines,
            decisions,
            mismatch,
            requests,
            seconds,
            has_stopped_merging,
        )


def _list_loads(samples: Iterable[tuple[ManagedPod, PodSample]], before: Mapping[str, PodSample]) -> list[PodLoad]:
    """Return what the head pods have served since their samples in `before`."""
    loads = []
    for pod, sample in samples:
        previous = before.get(pod.uid)
        if previous is None or sample.rate is None or sample.moment <= previous.moment:
            continue
        load = PodLoad(
            pod,
            elapsed=sample.moment - previous.moment,
            requests=sample.requests - previous.requests,
            rows=sample.rows - previous.rows,
            seconds=sample.seconds - previous.seconds,
        )
        loads.append(load)
    return loads


def _read_latencies(stats: dict[str, Any]) -> tuple[float, float]:
    """Return the number of requests that a pod has served, and their seconds in the pipeline."""
    requests = 0.0
    seconds = 0.0
    for model in stats["model_stats"]:
        durations = model.get("inference_stats", {}).get("compute_infer", {})
        requests += int(durations.get("count", 0))
        seconds += int(durations.get("ns", 0)) / 1e9
    return requests, seconds


def aggregate_samples(samples: Iterable[tuple[ManagedPod, PodSample]]) -> RuntimeStats:
    """Combine the samples of an ensemble's pods. The rate is rounded, because each change causes a status write."""
    found = list(samples)
    uuids = {(sample.pod, slot): uuid for _, sample in found for slot, uuid in sample.uuids.items()}
    rates = [sample.rate for _, sample in found if sample.rate is not None]
    rate = float(f"{sum(rates):.{_RATE_DIGITS}g}") if rates else None
    engines = {(sample.pod, cell): names for _, sample in found for cell, names in sample.engines.items() if names}
    drifted = any(sample.drifted for _, sample in found)
    decisions = select_valid_decisions(dict(sorted(entry for _, x in found for entry in x.decisions.items())))
    mismatch = "; ".join(sorted({sample.version_mismatch for _, sample in found} - {""}))[:_MAX_MISMATCH_LENGTH]
    return RuntimeStats(
        uuids,
        rate,
        drifted=drifted,
        engines=engines,
        decisions=decisions,
        version_mismatch=mismatch,
        has_stopped_merging=any(sample.has_stopped_merging for _, sample in found),
    )


def damp_rate(published: float | None, rate: float | None) -> float | None:
    """Keep the published rate while the new one is close, so that the noise of steady traffic writes no status."""
    is_close = published is not None and rate is not None and abs(rate - published) <= _RATE_TOLERANCE * published
    return published if is_close else rate


def _read_decisions(stats: dict[str, Any]) -> dict[str, str]:
    """Return the results of autotuning that a pod's cells report, up to the limit for an ensemble."""
    decisions: dict[str, str] = {}
    for model in stats["model_stats"]:
        for cell in model.get("cells", ()):
            decisions |= select_valid_decisions(cell.get("decisions"))
    return select_valid_decisions(decisions)


def _read_version_mismatch(stats: dict[str, Any]) -> str:
    mismatches = [text for model in stats["model_stats"] for text in model.get("version_mismatches", ())]
    return "; ".join(mismatches)[:_MAX_MISMATCH_LENGTH]


def _has_stopped_merging(stats: dict[str, Any]) -> bool:
    workers = [worker for model in stats["model_stats"] for worker in model.get("transform_workers", ())]
    return any(worker.get("merging_stopped") for worker in workers)


def _read_cells(stats: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the fields of the status for each cell by ``MEMBER@DEVICE``, and for a whole device by ``@DEVICE``."""
    fields = {}
    for model in stats["model_stats"]:
        calls = model.get("calls", {})
        devices: dict[str, str] = {}
        for cell in model.get("cells", ()):
            member, _, device = cell["name"].partition("@")
            devices.setdefault(member, device)
            fields[cell["name"]] = _read_engines(cell) | _summarize_calls(calls.get(member, {}))
        names = sorted(filter(calls.get, calls.keys() - devices.keys()))
        if names:
            estimators = [{"name": name[:_MAX_NAME_LENGTH], **_summarize_calls(calls[name])} for name in names]
            fields[f"@{min(devices.values())}"] = {"estimators": estimators[:MAX_MEMBERS]}
    return fields


def _summarize_calls(calls: Calls) -> dict[str, Any]:
    """The share is rounded, because each change causes a status write."""
    if not calls:
        return {}
    percent = 10 * round(10 * measure_accelerated_share(calls))
    if not 0 <= percent <= 100:
        raise ValueError("got a negative number of calls")
    reason = find_main_reason(calls)
    if percent == 100 or reason is None:
        return {"acceleratedPercent": percent}
    return {"acceleratedPercent": percent, "ownMethodReason": reason[:_MAX_NAME_LENGTH]}


def _read_engines(cell: dict[str, Any]) -> dict[str, Any]:
    """Return a cell's engines and verification within the limits of the status."""
    fields = {"engines": cell.get("engines"), "demotedEngines": cell.get("demoted_engines")}
    status: dict[str, Any] = {
        key: [str(name)[:_MAX_NAME_LENGTH] for name in x[:MAX_ENGINES]] for key, x in fields.items() if x
    }
    if cell.get("verification") in tuple(VerificationState):
        status["verification"] = cell["verification"]
    return status


@dataclass(slots=True)
class _PolledPod:
    """The last state of a pod, with times on the monotonic clock."""

    versions: tuple[str, str]
    """The versions that the pod was given."""
    responded: float
    changed: float
    state: UpdateState = field(default_factory=UpdateState)
    due: float = 0.0


class UpdateObserver:
    """Polls pods only while an update waits for them. Its timers start again when the operator does."""

    def __init__(
        self,
        list_pods: Callable[[], Iterable[tuple[ManagedPod, float]]],
        publish: Callable[[Mapping[str, PodReport]], None],
        port: int = PORT,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Poll the pods that `list_pods` returns with their progress deadlines, and `publish` reports by pod UID."""
        self._list_pods, self._publish, self._port, self._clock = list_pods, publish, port, clock
        self._known: dict[str, _PolledPod] = {}

    async def run(self) -> None:
        """Poll until cancelled."""
        async with create_pod_session() as session:
            while True:
                await asyncio.sleep(_UPDATE_PERIOD_SECONDS)
                await self.poll_all(session)

    async def poll_all(self, session: aiohttp.ClientSession) -> None:
        """Poll each pod that is due, and publish the reports of those that have responded or are silent."""
        pods, now, free = list(self._list_pods()), self._clock(), asyncio.Semaphore(_MAX_CONCURRENT_UPDATES)
        before, self._known = self._known, {}
        for pod, _ in pods:
            known, versions = before.get(pod.uid), labels.parse_versions(pod.annotations)
            self._known[pod.uid] = known if known and known.versions == versions else _PolledPod(versions, now, now)
        await asyncio.gather(*(self._poll(session, pod, free) for pod, _ in pods if self._known[pod.uid].due <= now))
        reports = {}
        for pod, deadline in pods:
            known = self._known[pod.uid]
            is_silent = now - known.responded > SILENCE_SECONDS
            if is_silent or known.state != UpdateState():
                late_for = known.versions if now - known.changed > deadline else None
                reports[pod.uid] = PodReport(known.state, is_silent, late_for)
        self._publish(reports)

    async def _poll(self, session: aiohttp.ClientSession, pod: ManagedPod, free: asyncio.Semaphore) -> None:
        known = self._known[pod.uid]
        url = f"{make_pod_url(pod, self._port)}/models/{pod.labels.get(labels.ENSEMBLE, '')}/stats"
        try:
            async with free:
                stats = await fetch_pod_json(session, url)
            state = UpdateState.model_validate(stats["model_stats"][0]["update"], extra="ignore")
            if state.current is None:
                raise ValueError("the runtime has not read an update")
        except Exception as error:  # whatever a pod responds must not stop the polling
            known.due = self._clock() + 1.0
            logger.debug("update request to %s failed: %r", pod.address, error)
            return
        now, before = self._clock(), known.state
        if (state.current, state.candidate, state.phase) != (before.current, before.candidate, before.phase):
            known.changed = now
        known.state, known.responded = state, now
        known.due = now + _ANALYSIS_PERIOD_SECONDS if state.analysis is not None else now


def make_pod_url(pod: ManagedPod, port: int) -> str:
    """Return the root URL of a pod's statistics. They are on `port`, unless the pod has a metrics port."""
    host = f"[{pod.address}]" if ":" in pod.address else pod.address
    return f"http://{host}:{pod.labels.get(labels.METRICS_PORT, port)}/v2"


def is_serving(pod: ManagedPod) -> bool:
    """Return whether a pod is ready for requests."""
    return pod.is_available and bool(pod.address) and pod.labels.get(labels.COMPONENT) == labels.SERVING
