"""Writes the changes of one ensemble. Each write fails and backs off on its own, so none blocks the repair of a pod."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.records import DIGEST, EnsembleRecord
from ensemble_operator.controller.kube.resources import (
    BUDGETS,
    BY_KIND,
    CONFIG_MAPS,
    PODS,
    REVISIONS,
    SERVICES,
    TEMPLATES,
)
from ensemble_operator.controller.kube.writer import ObjectWriter
from ensemble_operator.controller.rollout.diff import Changes, ChildKey, ObservedObjects
from ensemble_operator.controller.rollout.strategy import DeletionBudget, select_removals
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.node_selection import is_pinned_to_node
from ensemble_operator.manifests.objects import Object, make_config_map_name

logger = logging.getLogger(__name__)
_CHILD_WRITE_SECONDS = 2.0
"""How long pods wait for the write of another object. A slower write, e.g. to a hanging webhook, continues alone."""
_POD_RESOURCES = (PODS, CONFIG_MAPS, TEMPLATES)
"""The resources without which no pod starts."""

_Write = Callable[[], Awaitable[object]]


@dataclass(slots=True)
class ApplyResult:
    """The outcome of the writes for one ensemble in one cycle."""

    is_complete: bool = True
    """False if a write is still running, or was deferred to the next cycle."""
    problem: str | None = None
    """The first error, including those of writes that are in backoff."""
    retry_at: float = math.inf
    """The monotonic time at which the first backoff ends."""
    unwritten: set[ChildKey] = field(default_factory=set)
    """The objects whose write has not succeeded."""
    creation_error: KubeError | None = None
    """An error of this cycle that prevented a new pod."""

    def is_unwritten(self, body: Object) -> bool:
        """Return whether the write of an object has failed or is still running."""
        return (BY_KIND[body["kind"]], body["metadata"]["name"]) in self.unwritten


@dataclass(frozen=True, slots=True)
class _Batch:
    """The writes for one ensemble in one cycle, and their outcome so far."""

    record: EnsembleRecord
    existing: ObservedObjects
    changes: Changes
    log_fields: dict[str, str]
    result: ApplyResult = field(default_factory=ApplyResult)


class ChangeApplier:
    """Applies `Changes` in an order that keeps the Service's endpoints."""

    def __init__(
        self, writer: ObjectWriter, cache: ObjectCache, on_change: Callable[[], None], on_error: Callable[[], None]
    ) -> None:
        """Call `on_change` when a slow write ends, and `on_error` for each failed write."""
        self._writer = writer
        self._cache = cache
        self._on_change = on_change
        self._on_error = on_error
        self._running: dict[tuple[str, ChildKey], asyncio.Task[KubeError | None]] = {}
        """The unfinished writes, by ensemble UID and object."""
        self.backoff = Backoff[Hashable]()

    async def apply(
        self,
        record: EnsembleRecord,
        existing: ObservedObjects,
        changes: Changes,
        budget: DeletionBudget | None,
        log_fields: dict[str, str],
    ) -> ApplyResult:
        """Write the changes. Without a `budget`, nothing is deleted."""
        batch = _Batch(record, existing, changes, log_fields)
        await self._add_capacity(batch)
        if budget is None:
            batch.result.is_complete &= not (changes.remove or changes.delete or changes.traffic.remove)
            return batch.result
        await self._remove_capacity(batch, budget)
        await self._delete_unused_objects(batch)
        return batch.result

    async def _add_capacity(self, batch: _Batch) -> None:
        """Create and update objects. Pods join the Service before any other pod leaves it."""
        changes = batch.changes
        pods = [body for body in changes.apply if body["kind"] == PODS.kind]
        children = [body for body in changes.apply if body["kind"] != PODS.kind]
        await asyncio.gather(*(self._set_in_service(batch, name, is_selected=True) for name in changes.traffic.add))
        await asyncio.gather(*(self._apply_child(batch, body) for body in children))
        # kube-scheduler takes pods in the order of their arrival. One that awaits a pool fits any node of that pool,
        # so it would otherwise take the node of a pinned sibling, for which no autoscaler adds another.
        for group in (filter(is_pinned_to_node, pods), filterfalse(is_pinned_to_node, pods)):
            await asyncio.gather(*(self._create_pod(batch, body) for body in group))
        await asyncio.gather(*(self._annotate_pod(batch, name) for name in changes.update.annotations))

    async def _remove_capacity(self, batch: _Batch, budget: DeletionBudget) -> None:
        """Delete pods. The rollout counts on the earlier writes, so after a failure only broken pods are deleted."""
        for pod in batch.changes.preflight.dry_run:
            await self._write(
                batch, (PODS, pod["metadata"]["name"]), "dry run", partial(self._writer.check_admission, pod)
            )
        unwritten = batch.result.unwritten - {(PODS, name) for name in batch.changes.pending_pods}
        has_failed = any(resource is not BUDGETS for resource, _ in unwritten)
        deleted = await self._delete_pods(batch, budget, only_broken=has_failed)
        if not has_failed:
            # A deleted pod keeps its label. As a terminating endpoint, it lets load balancers drain its connections.
            leaving = (name for name in batch.changes.traffic.remove if name not in deleted)
            await asyncio.gather(*(self._set_in_service(batch, name, is_selected=False) for name in leaving))

    async def _delete_unused_objects(self, batch: _Batch) -> None:
        """Delete other objects. An old spec revision stays until its successor is stored."""
        is_history_stored = all(resource is not REVISIONS for resource, _ in batch.result.unwritten)
        unused = (child for child in batch.changes.delete if child[0] is not REVISIONS or is_history_stored)
        await asyncio.gather(*(self._delete_child(batch, child) for child in unused))

    async def _set_in_service(self, batch: _Batch, name: str, *, is_selected: bool) -> None:
        values = labels.IN_SERVICE if is_selected else dict.fromkeys(labels.IN_SERVICE)
        uid = batch.existing.pods[name].uid

        async def label() -> None:
            exists = await self._writer.label_pod(batch.record.namespace, name, uid, values)
            if not exists:  # it cannot take over the traffic of another pod
                batch.result.unwritten.add((PODS, name))

        await self._write(batch, (PODS, name), "label", label)

    async def _annotate_pod(self, batch: _Batch, name: str) -> None:
        uid = batch.existing.pods[name].uid
        annotations = batch.changes.update.annotations[name]
        write = partial(self._writer.annotate_pod, batch.record.namespace, name, uid, annotations)
        await self._write(batch, (PODS, name), "annotate", write)

    async def _apply_child(self, batch: _Batch, body: Object) -> None:
        metadata = body["metadata"]
        resource = BY_KIND[body["kind"]]
        digest = metadata.get("annotations", {}).get(DIGEST)  # a changed manifest need not wait for the backoff
        write = partial(self._writer.apply, body)
        error = await self._write_briefly(batch, (resource, metadata["name"]), f"apply {digest}", write)
        if error is not None and resource in _POD_RESOURCES:
            batch.result.creation_error = error

    async def _delete_child(self, batch: _Batch, child: ChildKey) -> None:
        resource, name = child
        namespace = batch.record.namespace
        cached = self._cache.get(resource, namespace, name)
        if cached is not None:
            write = partial(self._writer.delete, resource, namespace, name, cached.uid)
            await self._write_briefly(batch, child, "delete", write)

    async def _create_pod(self, batch: _Batch, body: Object) -> None:
        name = body["metadata"]["name"]
        result = batch.result
        crash_key = (batch.record.uid, name, "ended")
        if self.backoff.is_waiting(crash_key, time.monotonic()):
            result.retry_at = min(result.retry_at, self.backoff.get_end(crash_key))
            return
        if self._lacks_dependency(batch, body):  # the pod would hold its devices without ever serving
            return

        async def create() -> None:
            logger.info("creating pod %s", name, extra=batch.log_fields)
            await self._writer.apply(body)

        error = await self._write(batch, (PODS, name), "create", create)
        if error is not None and name in batch.changes.steps.create:
            result.creation_error = error

    def _lacks_dependency(self, batch: _Batch, pod: Object) -> bool:
        """Return whether the pod's ConfigMap or claim template, or a new ensemble's Service, could not be created."""
        metadata = pod["metadata"]
        config_map = make_config_map_name(batch.record.name, metadata["labels"][labels.CONFIG])
        dependencies = {(CONFIG_MAPS, config_map), (TEMPLATES, metadata["name"])}
        has_started = batch.existing.pods or any(revision.served for revision in batch.existing.spec_revisions)
        if not has_started:
            dependencies.add((SERVICES, batch.record.name))
        return any(child not in batch.existing.children for child in dependencies & batch.result.unwritten)

    async def _delete_pods(self, batch: _Batch, budget: DeletionBudget, *, only_broken: bool) -> set[str]:
        """Delete as many pods as the budget allows, and return their names."""
        record = batch.record
        removals = batch.changes.remove
        if only_broken:
            removals = tuple(removal for removal in removals if removal.pod.lost or not removal.pod.is_available)
        granted = budget.take(len(removals))
        batch.result.is_complete &= granted == len(removals)
        deleted: set[str] = set()

        async def delete(name: str, uid: str, reason: str) -> None:
            logger.info("deleting pod %s: %s", name, reason, extra=batch.log_fields)
            await self._writer.delete(PODS, record.namespace, name, uid)
            deleted.add(name)

        for removal in select_removals(granted, removals):
            pod = removal.pod
            await self._write(batch, (PODS, pod.name), "delete", partial(delete, pod.name, pod.uid, removal.reason))
            if pod.ended and pod.name in deleted:
                self.backoff.record_failure((record.uid, pod.name, "ended"), "ended", time.monotonic())
        return deleted

    async def _write_briefly(self, batch: _Batch, child: ChildKey, action: str, write: _Write) -> KubeError | None:
        """Like `_write`, but leave a slow write running. A later cycle finds its result in the cache or the backoff."""
        key = (batch.record.uid, child)
        if key not in self._running:
            task = asyncio.create_task(self._write(batch, child, action, write))
            self._running[key] = task
            task.add_done_callback(lambda _: self._running.pop(key))
            await asyncio.wait([task], timeout=_CHILD_WRITE_SECONDS)
            if task.done():
                return task.result()
            task.add_done_callback(lambda _: self._on_change())
        batch.result.is_complete = False
        batch.result.unwritten.add(child)
        batch.result.problem = batch.result.problem or self.backoff.last_error((*key, action))
        return None

    async def _write(self, batch: _Batch, child: ChildKey, action: str, write: _Write) -> KubeError | None:
        """Run a write unless it is in backoff, and record the outcome. Return the error if it ran and failed."""
        key = (batch.record.uid, child, action)
        failure = None
        if not self.backoff.is_waiting(key, time.monotonic()):
            try:
                await write()
            except KubeError as error:
                failure = error
                self.backoff.record_failure(key, str(error), time.monotonic())
                self._on_error()
                logger.warning("cannot apply changes: %s", error, extra=batch.log_fields)
            else:
                self.backoff.reset(key)
                return None
        result = batch.result
        result.unwritten.add(child)
        result.problem = result.problem or self.backoff.last_error(key)
        result.retry_at = min(result.retry_at, self.backoff.get_end(key))
        return failure
