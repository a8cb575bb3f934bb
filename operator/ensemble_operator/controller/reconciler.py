"""The one loop: gather changes, look at everything, decide, act, report. One cycle at a time, never two.

Every cycle computes everything anew from what is seen; only what would come out the same is not computed again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import (
    GIVEN_UP,
    LEARNT,
    OVERVIEW,
    REACHED,
    REFUSED,
    ClusterOverview,
    Decision,
    EnsembleParser,
)
from ensemble_operator.controller.kube.cache import ObjectCache, namespace_pod_settings
from ensemble_operator.controller.kube.client import FORBIDDEN, KubeClient, KubeError, retry_until_available
from ensemble_operator.controller.kube.leader_election import LeaderElection
from ensemble_operator.controller.kube.records import (
    COMPONENT,
    ChildRecord,
    EnsembleRecord,
    ManagedPod,
    SpecRevisionRecord,
)
from ensemble_operator.controller.kube.resources import (
    BUDGETS,
    CLAIMS,
    CONFIG_MAPS,
    ENSEMBLES,
    NODES,
    PODS,
    POLICIES,
    PROFILES,
    QUOTAS,
    REVISIONS,
    SERVICES,
    SLICES,
    TAINT_RULES,
    TEMPLATES,
    VOLUMES,
    Resource,
)
from ensemble_operator.controller.kube.writer import ObjectWriter, ResourceKey
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.planning_process import DecisionError, PlanningProcess
from ensemble_operator.controller.profiling import (
    Place,
    ProfilingManager,
    ProfilingRequest,
    apply_profiling_actions,
    with_api_errors,
)
from ensemble_operator.controller.rollout.diff import Changes, ObservedObjects, compute_changes
from ensemble_operator.controller.rollout.strategy import DeletionBudget, select_removals
from ensemble_operator.controller.scheduler.rejections import NodeRejections
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status.conditions import RuntimeStats, StatusInput
from ensemble_operator.controller.status.events import StatusReporter
from ensemble_operator.inventory.slices import DRIVERS
from ensemble_operator.inventory.static import NODES_KEY
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.settings import USER, PodSettings

# Several things at once.


async def _run_bounded(most: int, jobs: Iterable[Awaitable[None]]) -> None:
    """Do all jobs, so many at once."""
    free = asyncio.Semaphore(most)

    async def one(job: Awaitable[None]) -> None:
        async with free:
            await job

    async with asyncio.TaskGroup() as group:
        for job in jobs:
            group.create_task(one(job))


async def _run_all(jobs: Iterable[Awaitable[None]]) -> None:
    """Do all jobs at once and see them all to their end, then raise the first of their errors."""
    outcomes = await asyncio.gather(*jobs, return_exceptions=True)
    for outcome in outcomes:
        if outcome is not None:
            raise outcome


# Snapshots: all that is known of each ensemble, from the cache.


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


# Keeps what is known of node pools in a ConfigMap: an empty pool has no node to inspect.


_POOL_STORE_KEY = "learnt.json"

logger = logging.getLogger(__name__)


class PoolStore:
    """Reads and writes it."""

    def __init__(self, settings: Settings, cache: ObjectCache, writer: ObjectWriter) -> None:
        """Nothing is written yet."""
        self._namespace = settings.static_namespace or settings.namespace
        self._name = f"{settings.static_inventory}-learnt"
        self._cache, self._writer = cache, writer
        self._tried = ""

    @property
    def kept(self) -> str:
        """What was kept last; empty where there is nothing."""
        seen = self._cache.get(CONFIG_MAPS, self._namespace, self._name)
        record = seen.record if seen is not None else None
        return record.data.get(_POOL_STORE_KEY, "") if isinstance(record, ChildRecord) else ""

    async def keep(self, learnt: str) -> None:
        """Write it down where it is news; what is refused is not tried again until there is other news."""
        if not learnt or not self._namespace or learnt in (self.kept, self._tried):
            return
        self._tried = learnt
        marks = {"app.kubernetes.io/part-of": "ensembles"}
        metadata = {"name": self._name, "namespace": self._namespace, "labels": marks}
        try:
            await self._writer.apply(
                {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {_POOL_STORE_KEY: learnt}}
            )
        except KubeError as error:
            logger.warning("cannot keep what was learnt of node pools: %s", error)


_DECIDING = (ENSEMBLES, PROFILES, NODES, VOLUMES, QUOTAS, PODS, SLICES, TAINT_RULES, CLAIMS, REVISIONS)
"""The kinds that decisions are made from."""
_MAX_CONCURRENT = 16
"""Ensembles that are acted on side by side."""
_APPLY_SECONDS = 2.0
"""Time to act in one cycle; what is begun is finished."""
_QUOTA_ERROR = "exceeded quota"
"""In the words of the API server."""


class Reconciler:
    """Reconciles all ensembles. `poke` it when something has changed; `run` is the loop itself."""

    def __init__(
        self,
        settings: Settings,
        kube: KubeClient,
        cache: ObjectCache,
        worker: PlanningProcess,
        metrics: Metrics,
        sources: Mapping[Resource, str],
        beat: Callable[[], None] = lambda: None,
        election: LeaderElection | None = None,
    ) -> None:
        """Put the parts together.

        Args:
            settings: The operator's.
            kube: The way to the API server.
            cache: What is seen; watches fill it.
            worker: Decides.
            metrics: Told of what happens.
            sources: The kinds to look at, each with the selector of its labels.
            beat: Called whenever the loop turns.
            election: What is known of other operators; None: there are none.
        """
        self._election = election or LeaderElection(kube, "")
        self._election.changed = self.poke
        self._settings, self._kube, self._cache = settings, kube, cache
        self._worker, self._metrics, self._sources, self._beat = worker, metrics, sources, beat
        self._pod_settings = PodSettings(
            image_onnx=settings.runtime_image_onnx,
            image_full=settings.runtime_image_full,
            pull_policy=settings.image_pull_policy,
            model_cache_claim=settings.model_cache_claim or None,
            model_cache_mib=settings.model_cache_mib,
            drivers={**DRIVERS, **settings.dra_drivers},
            user=USER if settings.user_ids == "Fixed" else None,
        )
        self._dirty = asyncio.Event()
        self._first, self._stale = True, False
        self._done: dict[str, EnsembleSnapshot] = {}
        self._acted: dict[str, float] = {}
        self._due: dict[str, float] = {}
        self._writer = ObjectWriter(kube, cache, self.poke)
        self._pool_notes = PoolStore(settings, cache, self._writer)
        self._reporter = StatusReporter(kube, cache)
        self._parsed, self._profiling = EnsembleParser(), ProfilingManager()
        self._backoff, self._refusals = Backoff(), NodeRejections(settings.node_patience_seconds)
        self._observed: dict[str, RuntimeStats] = {}
        self._resting = (self._backoff, self._profiling.backoff, self._refusals)

    def poke(self) -> None:
        """Something has changed."""
        self._dirty.set()

    def relist(self) -> None:
        """A watch was interrupted: list everything again."""
        self._stale = True
        self.poke()

    def saw(self, uid: str, observed: RuntimeStats) -> None:
        """What the pods of an ensemble report of themselves."""
        if self._observed.get(uid) != observed:
            self._observed[uid] = observed
            self.poke()

    async def run(self) -> None:
        """Run until cancelled."""
        await retry_until_available(self.list_all)
        listed = time.monotonic()
        while True:
            self._beat()
            try:
                await self.cycle()
            except DecisionError as error:
                self._metrics.errors.labels("decision").inc()
                logger.error("no decision: %s", error)
                self._backoff.failed("decision", str(error), time.monotonic())
            except KubeError as error:
                self._metrics.errors.labels("api").inc()
                logger.warning("reconcile cycle aborted: %s", error)
                self._backoff.failed("cycle", str(error), time.monotonic())
            self._beat()
            await self._rest(listed + self._settings.resync_seconds)
            if self._stale or time.monotonic() >= listed + self._settings.resync_seconds:
                self._stale, listed = False, time.monotonic()
                try:
                    await self.list_all()
                except KubeError as error:  # the watches still tell what happens; the next resync is near
                    self._metrics.errors.labels("resync").inc()
                    logger.warning("cannot list everything anew: %s", error)

    async def _rest(self, resync: float) -> None:
        """Sleep until something changes, a pause of something that failed is over, or all is to be listed again."""
        while True:
            until = min(resync, self._next_late(), *(rests.next_due() for rests in self._resting))
            patience = max(0.0, min(until - time.monotonic(), 5.0))
            try:
                await asyncio.wait_for(self._dirty.wait(), patience)
            except TimeoutError:
                self._beat()
                if time.monotonic() < until:
                    continue
            break
        if self._dirty.is_set():
            await asyncio.sleep(self._settings.debounce_seconds)
        self._dirty.clear()

    def _next_late(self) -> float:
        """When the next pod is late, should it not become ready; infinity where none is waited for."""
        now = time.monotonic()
        return min((due for due in self._due.values() if due > now), default=math.inf)

    async def list_all(self) -> None:
        """List every source once; nothing is planned before that, whatever watches told.

        Raises:
            KubeError: A source cannot be listed.
        """
        for resource, selector in self._sources.items():
            found = await self._kube.list(resource, namespace=self._settings.namespace, selector=selector)
            if self._cache.replace(resource, found.items, found.version):
                self.poke()
            self._beat()

    async def cycle(self) -> None:
        """Look at everything once, and act on it.

        Raises:
            DecisionError: Nothing could be decided.
        """
        started = time.monotonic()
        self._backoff.look(started)
        self._profiling.backoff.look(started)
        state = self._state(started)
        with self._metrics.planning.time():
            decisions = await self._worker.decide(state, self._settings.plan_seconds)
        self._beat()
        decisions = with_api_errors(decisions, lambda place: self._backoff.told(("profiling", *place)))
        edited, contested = self._writer.edited, self._election.contested
        snapshots = take_snapshots(self._cache, decisions, state, edited, self._observed, contested)
        allowance = DeletionBudget(0 if self._first else self._settings.max_pod_changes)
        waiting = [snapshot for snapshot in snapshots if self._calls(snapshot)]
        waiting.sort(key=lambda snapshot: self._acted.get(snapshot.record.uid, 0.0))
        until = time.monotonic() + _APPLY_SECONDS
        await _run_bounded(_MAX_CONCURRENT, (self._guarded(snapshot, allowance, until) for snapshot in waiting))
        try:
            await self._measure(snapshots, allowance)
        except Exception as error:  # it costs no ensemble that serves anything
            self._metrics.errors.labels("unexpected").inc()
            self._backoff.failed("measuring", repr(error), time.monotonic())
            logger.exception("an unexpected failure")
        if self._first or allowance.short:
            self.poke()
        self._first = False
        self._forget()
        overview: ClusterOverview = decisions[OVERVIEW]
        await self._pool_notes.keep(overview.learnt)
        self._metrics.show_devices(overview.devices)
        self._metrics.show_ensembles(self._reporter.conditions())
        self._metrics.cycles.observe(time.monotonic() - started)
        self._metrics.last_cycle.set_to_current_time()

    def _state(self, now: float) -> dict[Any, Any]:
        """All that decisions are made from."""
        pods = (record.own for record in self._cache.all(PODS).values() if record.own is not None)
        state: dict[Any, Any] = {
            GIVEN_UP: self._profiling.given_up(now),
            REFUSED: self._refusals.seen(pods, now),
            LEARNT: self._pool_notes.kept,
            REACHED: {uid: seen.reached for uid, seen in self._observed.items() if seen.reached},
        }
        for resource in _DECIDING:
            for (namespace, name), record in self._cache.all(resource).items():
                if resource is not ENSEMBLES or namespace not in self._election.elsewhere:
                    state[resource.plural, namespace, name] = record
        place = (self._settings.static_namespace or self._settings.namespace, self._settings.static_inventory)
        if self._settings.static_inventory:
            seen = self._cache.get(CONFIG_MAPS, *place)
            record = seen.record if seen is not None else None
            data = record.data if isinstance(record, ChildRecord) else {}
            # Who may not read nodes cannot tell when one has come, and would order another: it has no pools.
            blind = bool(self._settings.namespace)
            state[CONFIG_MAPS.plural, *place] = {NODES_KEY: data.get(NODES_KEY, "")} if blind else dict(data)
        return state

    def _calls(self, snapshot: EnsembleSnapshot) -> bool:
        """Whether there may be something to do: it is not as it was left, or time is over for one of its pods.

        While it rests after a failure it is left alone.
        """
        uid, now = snapshot.record.uid, time.monotonic()
        called = self._done.get(uid) != snapshot or self._due.get(uid, math.inf) <= now
        return called and not self._backoff.waits(uid, now)

    async def _guarded(self, snapshot: EnsembleSnapshot, allowance: DeletionBudget, until: float) -> None:
        """Act on one ensemble; whatever is wrong with it, the others do not suffer.

        Past `until` it is left to the next cycle, which decides anew: a thousand ensembles that come at once do not
        keep one that comes after them waiting until all are made.
        """
        if time.monotonic() > until:
            self.poke()
            return
        self._acted[snapshot.record.uid] = time.monotonic()
        try:
            await self._act(snapshot, allowance)
        except Exception as error:
            self._metrics.errors.labels("unexpected").inc()
            self._backoff.failed(snapshot.record.uid, repr(error), time.monotonic())
            logger.exception("an unexpected failure", extra=_log_fields(snapshot.record, snapshot.decision))

    async def _act(self, snapshot: EnsembleSnapshot, allowance: DeletionBudget) -> None:
        """Reconcile one ensemble by one step, and write its status."""
        record, uid = snapshot.record, snapshot.record.uid
        ensemble = self._ensemble(record, snapshot.decision) if snapshot.decision.fault is None else None
        now = Changes()
        if ensemble is not None:
            moment = datetime.now(UTC)
            settings = namespace_pod_settings(record.namespace, self._pod_settings, self._cache)
            now = compute_changes(record, ensemble, snapshot.decision, snapshot.there, settings, moment)
        self._due[uid] = time.monotonic() + now.progress.due if now.progress.due is not None else math.inf
        if now.progress.late is not None and now.steps.ready_copies and now.proven:  # others are rolled back
            self._refusals.beside(uid, now.progress.late, time.monotonic())
            self.poke()
        problem: str | None = None
        complete = written = True
        try:
            complete = await self._carry_out(snapshot, now, allowance)
        except KubeError as error:
            problem = str(error)
            if error.status == FORBIDDEN and _QUOTA_ERROR in problem:
                self._refusals.beside(uid, problem, time.monotonic())
            self._metrics.errors.labels("ensemble").inc()
            self._backoff.failed(uid, problem, time.monotonic())
            logger.warning("cannot carry out: %s", problem, extra=_log_fields(record, snapshot.decision))
        try:
            await self._reporter.report(
                StatusInput(
                    record,
                    ensemble,
                    snapshot.decision,
                    snapshot.there,
                    now,
                    problem,
                    snapshot.observed,
                    snapshot.contested,
                )
            )
        except KubeError as error:
            self._metrics.errors.labels("status").inc()
            self._backoff.failed(uid, str(error), time.monotonic())
            logger.warning("cannot write the status: %s", error, extra=_log_fields(record, snapshot.decision))
            written = False
        self._done.pop(uid, None)
        if problem is None and written:
            self._backoff.worked(uid)
            if complete:
                self._done[uid] = snapshot

    async def _carry_out(self, snapshot: EnsembleSnapshot, now: Changes, allowance: DeletionBudget) -> bool:
        """Apply and delete; whether all of it could be done in this cycle."""
        record, complete = snapshot.record, True
        await _run_all(self._writer.apply(body) for body in now.apply if body["kind"] != "Pod")
        pods = {body["metadata"]["name"]: body for body in now.apply if body["kind"] == "Pod"}
        for name in [name for name in pods if self._backoff.waits(("pod", record.uid, name), time.monotonic())]:
            del pods[name]
            complete = False
        for name in pods:
            logger.info("creates pod %s", name, extra=_log_fields(record, snapshot.decision))
        await _run_all(map(self._writer.apply, pods.values()))
        if self._first:
            return complete and not (now.remove or now.delete)
        granted = allowance.take(len(now.remove))
        for removal in select_removals(granted, now.remove):
            pod = removal.pod
            if pod.ended:
                self._backoff.failed(("pod", record.uid, pod.name), "ended", time.monotonic())
            logger.info("deletes pod %s: %s", pod.name, removal.reason, extra=_log_fields(record, snapshot.decision))
            await self._writer.delete(PODS, record.namespace, pod.name, pod.uid)
        for deletion in now.delete:
            seen = self._cache.get(deletion.resource, record.namespace, deletion.name)
            if seen is not None:
                await self._writer.delete(deletion.resource, record.namespace, deletion.name, seen.uid)
        return complete and granted == len(now.remove)

    async def _measure(self, snapshots: list[EnsembleSnapshot], allowance: DeletionBudget) -> None:
        """Start and finish what measures missing profiles."""
        waiting = [
            ProfilingRequest(snapshot.record, self._ensemble(snapshot.record, snapshot.decision), snapshot.decision)
            for snapshot in snapshots
            if snapshot.decision.missing or snapshot.decision.beside
        ]
        elsewhere, now = self._election.elsewhere, time.monotonic()
        actions = self._profiling.actions(waiting, self._cache, self._pod_settings, now, elsewhere)
        await apply_profiling_actions(
            actions, self._writer, self._unmeasured, self._rests, None if self._first else allowance
        )

    def _rests(self, place: Place) -> bool:
        """Whether something of a measurement was refused, and its pause is not over."""
        return self._backoff.waits(("profiling", *place), time.monotonic())

    def _unmeasured(self, place: Place, error: KubeError, *, pod: bool) -> None:
        """Something of a measurement was refused; it is tried again after a pause, which for a pod itself is long."""
        self._metrics.errors.labels("profiling").inc()
        logger.warning("cannot measure: %s", error, extra={"pod": "/".join(place)})
        if pod:
            self._profiling.refused(place, str(error), time.monotonic())
        else:
            self._backoff.failed(("profiling", *place), str(error), time.monotonic())

    def _ensemble(self, record: EnsembleRecord, decision: Decision) -> InferenceEnsemble:
        """The ensemble as it is carried out: as it is written, or as it was before a change that was given up."""
        ensemble = self._parsed.of(record, decision.carried)
        assert not isinstance(ensemble, str), "what is carried out has passed the same check"
        return ensemble

    def _forget(self) -> None:
        """Forget what belonged to ensembles that are gone."""
        alive = {record.uid for record in self._cache.all(ENSEMBLES).values()}
        memories: tuple[dict[str, Any], ...] = self._done, self._acted, self._due, self._observed
        for memory in memories:
            for uid in memory.keys() - alive:
                del memory[uid]
        self._parsed.forget_all_but(alive)
        self._reporter.forget_all_but(alive)
        self._writer.forget_all_but({(r, *key) for r in _OWNED_RESOURCES for key in self._cache.all(r)})


def _log_fields(record: EnsembleRecord, decision: Decision) -> dict[str, str]:
    """What every line of the log about an ensemble says."""
    hashes = sorted({plan.digest for plan in decision.plans.values()})
    return {"ensemble": f"{record.namespace}/{record.name}", "plan": ",".join(hashes)}
