"""The interface between the gateway and the transform workers. It has the lifecycle of `port.Pipeline`, for items."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sizes import MAX_TABLE_ROWS, is_table
from ensemble_runtime.config.transforms.base import ItemSignature
from ensemble_runtime.config.transforms.spec import BUDGET_BODIES, find_app_options, is_batched, runs_records
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import (
    Health,
    InferenceOutcome,
    OverloadedError,
    Pipeline,
    RequestOptions,
    RequestTooLargeError,
)
from ensemble_runtime.server.dispatch.transforms.app_scheduler import AppScheduler
from ensemble_runtime.server.dispatch.transforms.item_scheduler import ItemScheduler
from ensemble_runtime.server.dispatch.transforms.leases import InputShapes, ItemFormat, ItemLease
from ensemble_runtime.server.dispatch.transforms.record_scheduler import RecordScheduler
from ensemble_runtime.server.dispatch.transforms.scheduler import TaskScheduler
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.transform_link import TransformLink
from ensemble_runtime.server.shm.transform_table import WORKER_SETS

_SMALL_REQUEST_BYTES = 2**18
"""Such requests do not wait for the memory that large ones hold. `serving.queueRequests` bounds them."""
_RETRY_AFTER = 1.0
_NO_OUTPUTS = frozenset[str]()


def _has_sliced_requests(config: RuntimeConfig) -> bool:
    """Return whether large tables pass the transforms in slices, between which small requests get their turn."""
    if config.serving.queue_rows is not None:  # `score` sets it, and each slice would pay the fixed costs of a call
        return False
    signature = config.request_signature
    can_join_results = all(spec.fixed for spec in signature.outputs)
    return is_batched(config.transforms or ()) and is_table(signature.inputs) and can_join_results


def _choose_scheduler(config: RuntimeConfig) -> type[TaskScheduler]:
    if find_app_options(config) is not None:
        return AppScheduler
    return RecordScheduler if runs_records(config) else ItemScheduler


def _name_outputs(
    signature: ItemSignature, indices: tuple[int, ...] | None, accepts_whole_results: bool
) -> frozenset[str]:
    if accepts_whole_results:
        return signature.default_outputs | {WHOLE_RESULT}
    if indices is None:
        return signature.default_outputs
    return frozenset(signature.outputs[index].name for index in indices)


class TransformDispatcher:
    """Admits the requests of one gateway, for all versions."""

    def __init__(self, arena: Arena, link: TransformLink, loop: asyncio.AbstractEventLoop, gateway: int = 0) -> None:
        config = arena.config
        self.signature = config.request_signature
        self.max_items = len(arena.geometry.own_rows(gateway))
        self.in_flight = 0
        """Requests that hold an `ItemLease`."""
        self.on_capacity: Callable[[], None] | None = None
        """Called when a lease has been released after another was refused."""
        self.before_submit: Callable[[RowLease], None] | None = None
        """Receives each filled lease of a row pipeline before it is submitted."""
        self.on_answered: Callable[[ItemLease], None] | None = None
        """Receives the lease of each request of a client that has succeeded."""
        self._is_batched = is_batched(config.transforms or ())
        self._max_requests = config.serving.queue_requests
        self._budget = BUDGET_BODIES * (config.serving.max_body_mib << 20)
        self._held_bytes = 0
        self._has_refused = False
        self._published_requests = arena.transforms.requests
        self._gateway = gateway
        self._published_requests[gateway] = 0
        create_scheduler = partial(_choose_scheduler(config), arena, loop, self.max_items, self._budget, gateway)
        self.schedulers: list[TaskScheduler] = [create_scheduler() for _ in range(WORKER_SETS)]
        """By set of workers. A candidate that hangs therefore holds back no request of the current version."""
        self.schedulers[0].share_memory_budget(self.schedulers[1])
        loop.add_reader(link.gateway_end.fileno(), self._accept_worker, arena, link)
        task_items = self.max_items if self._is_batched else 1
        if _has_sliced_requests(config):
            task_items = self.schedulers[0].slice_rows
            self.max_items = MAX_TABLE_ROWS  # the arena holds only a slice
        elif runs_records(config) and not self._is_batched:
            self.max_items = MAX_TABLE_ROWS  # a record holds rows only during a call of cells
        self._format = ItemFormat(self.signature, is_batched=self._is_batched, task_items=task_items)

    def wrap(self, rows: Pipeline[RowLease], worker_set: int = 0) -> ItemPipeline:
        """Return the pipeline for items whose rows go to the row pipeline of the version that is now current."""
        for scheduler in self.schedulers:
            scheduler.current_pipeline = rows
        return ItemPipeline(self, rows, worker_set)

    def has_earlier_requests(self) -> bool:
        """Return whether a request may still submit rows to an earlier version, although it may hold none now."""
        for scheduler in self.schedulers:
            if any(job.pipeline is not scheduler.current_pipeline for job in scheduler.jobs.values()):
                return True
        return False

    def count_client_items(self) -> int:
        """Return the items of the clients' requests that have no outcome yet."""
        items = 0
        for scheduler in self.schedulers:
            items += sum(job.lease.rows for job in scheduler.jobs.values() if not job.options.is_background)
        return items

    def lease(self, items: int, shapes: InputShapes, sizes: Sequence[int] = ()) -> ItemLease:
        """Allocate memory for the inputs of a request. `sizes` has the bytes of files and unpadded texts.

        Raises:
            OverloadedError: There is no capacity now.
            RequestTooLargeError: The request can never fit.
        """
        if items > self.max_items:
            raise RequestTooLargeError(f"{items} items exceed the limit per request of {self.max_items}")
        sizes = self._format.measure_inputs(items, shapes, sizes)
        self._admit(sum(sizes))
        return ItemLease(self._format, items, shapes, self._format.allocate(items, shapes, sizes), sum(sizes))

    def lease_body(self, body: bytes | tuple[Any, ...], size: int) -> ItemLease:
        """Like `lease`, for the unopened JSON of a request to saved record functions, or for a request to a web app."""
        self._admit(size)
        lease = ItemLease(self._format, 1, (), (), size)
        lease.body = body
        return lease

    def _admit(self, size: int) -> None:
        if size > self._budget:
            raise RequestTooLargeError(
                f"the inputs need {size >> 20} MiB, expected at most {self._budget >> 20}; send fewer items, or raise "
                "serving.maxBodyMib"
            )
        if self.in_flight >= self._max_requests:
            raise self._refuse(f"{self.in_flight} requests are in the pipeline")
        if size > _SMALL_REQUEST_BYTES and self._held_bytes + size > self._budget:
            raise self._refuse(f"items of {self._held_bytes >> 20} MiB are waiting")
        self._count(1, size)

    def _refuse(self, cause: str) -> OverloadedError:
        self._has_refused = True
        return OverloadedError(f"{cause}; try again later", _RETRY_AFTER)

    def release(self, lease: ItemLease) -> None:
        """Release a lease at any time. If it has no outcome yet, its work is cancelled and it gets none."""
        if lease.is_released:
            return
        lease.is_released = True
        for scheduler in self.schedulers:
            if lease in scheduler.jobs:
                scheduler.cancel(lease)
        self._count(-1, -lease.size)
        if self._has_refused and self.on_capacity is not None:
            self._has_refused = False  # a request that still does not fit is refused again
            self.on_capacity()

    def _accept_worker(self, arena: Arena, link: TransformLink) -> None:
        try:
            worker, pid, connection = link.accept()
        except BlockingIOError:
            return
        self.schedulers[arena.transforms.find_set(worker)].add_worker(worker, pid, connection)

    def _count(self, requests: int, size: int) -> None:
        self.in_flight += requests
        self._held_bytes += size
        self._published_requests[self._gateway] = self.in_flight


class ItemPipeline:
    """The dispatcher at one version. See `port.Pipeline` for the methods."""

    def __init__(self, dispatcher: TransformDispatcher, rows: Pipeline[RowLease], worker_set: int) -> None:
        self.rows = rows
        self.config = rows.config
        self.max_rows = dispatcher.max_items
        self.lease_body = dispatcher.lease_body
        self._dispatcher = dispatcher
        self._scheduler = dispatcher.schedulers[worker_set]
        self._name_outputs = lru_cache(partial(_name_outputs, dispatcher.signature))

    @property
    def in_flight(self) -> int:
        """See `port.Pipeline.in_flight`."""
        return self._dispatcher.in_flight

    def lease(self, rows: int, shapes: InputShapes, sizes: Sequence[int] = ()) -> ItemLease:
        """See `TransformDispatcher.lease`."""
        return self._dispatcher.lease(rows, shapes, sizes)

    def submit(self, lease: ItemLease, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        """See `port.Pipeline.submit`."""
        # The prediction log has asked for the records by now, and reads their tensors too.
        needs_tensors = lease.keeps_records or not lease.writes_json
        wanted = self._name_outputs(options.outputs, lease.accepts_whole_results) if needs_tensors else _NO_OUTPUTS
        if self._dispatcher.on_answered is not None and not options.is_background:
            lease.keeps_records = True
            done = partial(self._report_outcome, lease, done)
        self._scheduler.submit(lease, self.rows, options, done, wanted, self._call_before_submit)

    def cancel(self, lease: ItemLease) -> None:
        """See `port.Pipeline.cancel`."""
        self._dispatcher.release(lease)

    def release(self, lease: ItemLease) -> None:
        """See `port.Pipeline.release`."""
        self._dispatcher.release(lease)

    def health(self) -> Health:
        """See `port.Pipeline.health`."""
        return self.rows.health()

    def _report_outcome(
        self, lease: ItemLease, done: Callable[[InferenceOutcome], None], outcome: InferenceOutcome
    ) -> None:
        done(outcome)
        if outcome.answered and self._dispatcher.on_answered is not None:
            self._dispatcher.on_answered(lease)

    def _call_before_submit(self, lease: RowLease) -> None:
        if self._dispatcher.before_submit is not None:
            self._dispatcher.before_submit(lease)
