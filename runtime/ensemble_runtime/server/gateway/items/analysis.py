"""Mirrors the items of live requests through all steps of two versions, and records how their results compare.

Only requests that have succeeded are copied, so a client's bad item neither counts nor crashes a worker again. The
copies are `is_background`, so no response, request metric or prediction log includes them.

Without batched transforms, each item is a request of its own, so that both versions give the members the same rows.
Such a request mostly waits in queues, so several of them run at once, as a round.

The budget, the pauses and the comparison are those of `gateway.analysis`. Only the copying differs, because an item is
a file or a record in the gateway's own memory, and its rows in the arena differ between the versions.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
import time
import zlib
from collections.abc import Iterator, Sequence
from functools import cache, partial
from typing import Any

import numpy as np

from ensemble_runtime.checks.json_leaves import clear_json_parts
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.spec import find_functions_options, is_batched, keeps_outputs, list_varying_keys
from ensemble_runtime.models.evaluation.agreement import Outputs
from ensemble_runtime.models.evaluation.live_agreement import MirrorResult
from ensemble_runtime.models.evaluation.result_agreement import read_result
from ensemble_runtime.programs.transforms.base import Array
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT, WholeResult, join_whole_result
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.overtaking import OVERTAKING_PRIORITY
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind, RequestOptions
from ensemble_runtime.server.dispatch.stacking import add_stacking
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease, RequestItem
from ensemble_runtime.server.dispatch.transforms.pipeline import ItemPipeline, TransformDispatcher
from ensemble_runtime.server.gateway.analysis import (
    MAX_BYTES,
    MAX_ROWS,
    Mirror,
    compute_pause,
    time_versions,
    wait_for_lease,
)
from ensemble_runtime.server.gateway.items.varying_results import clear_output
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.server.shm.analysis_table import MAX_MIRRORED_REQUESTS, AnalysisTable
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.versions import Versions

_MAX_ROUND_SECONDS = 1.0
"""A round runs each version twice, so a client's request waits behind about a quarter of it."""
_OTHER_KEYS = "other keys"
"""Stands for the keys of a result that no output declares, which may be a client's values."""
_TRANSFORM_ERRORS = (OutcomeKind.BAD_ITEM, OutcomeKind.ITEM_TOO_LARGE, OutcomeKind.TRANSFORM_FAILED)


def needs_whole_requests(versions: Versions) -> bool:
    """Return whether only the results show what a candidate changes.

    Behind unchanged built-in transforms, the combined rows show it too, and one scan has hundreds of them. They are
    also the better measure if the result is an encoded file, which can only be equal or not.
    """
    assert versions.candidate is not None
    config = versions.current.config
    options = [transform.parse_options() for transform in config.transforms or ()]
    has_new_files = versions.candidate.worker_set != versions.current.worker_set
    if has_new_files or not rule_traits(config.combination.rule).combines:
        return True
    returns_files = any(spec.is_file for spec in config.request_signature.outputs)
    return any(transform.runs_code for transform in options) and not returns_files


def count_round_requests(client_items: int, request_seconds: float, timeout_seconds: float) -> int:
    """Return how many requests the next round mirrors at once.

    Args:
        client_items: The items that clients have in flight. The copies never outnumber them.
        request_seconds: The duration of the last round, divided by its requests.
        timeout_seconds: The timeout of the clients' requests.
    """
    round_seconds = min(_MAX_ROUND_SECONDS, timeout_seconds / 2)
    return max(1, min(MAX_MIRRORED_REQUESTS, client_items, int(round_seconds / request_seconds)))


def _hash_item(item: RequestItem) -> int:
    digest = zlib.crc32(item.record or b"")
    for data in item.inputs:
        digest = zlib.crc32(repr(data.tolist()).encode() if data.dtype == object else data.tobytes(), digest)
    return digest


def _list_results(lease: ItemLease, specs: Sequence[ItemSpec]) -> Iterator[dict[str, Any]]:
    """Yield each record's value for each output, although some do not fit the tensors."""
    for batch in lease.list_result_batches():
        for row in range(count_rows(batch)):
            if WHOLE_RESULT in batch:
                yield _parse_whole_result(batch[WHOLE_RESULT][row], specs)
            else:
                yield read_result(specs, [batch[spec.name] for spec in specs], row)


def _parse_whole_result(whole: WholeResult, specs: Sequence[ItemSpec]) -> dict[str, Any]:
    value = json.loads(join_whole_result(whole))
    if not isinstance(value, dict):
        return {specs[0].name: value}
    result = {spec.name: value.pop(spec.name) for spec in specs if spec.name in value}
    return result | {_OTHER_KEYS: value} if value else result


class _FirstRows:
    """Records the members' times and outputs for the first rows of a mirrored request; see `leases.RowObserver`."""

    def __init__(self, config: RuntimeConfig, table: AnalysisTable, timer: int) -> None:
        self._config = config
        self._table = table
        self._timer = timer
        self._rows: RowLease | None = None
        self.seconds: dict[str, float] = {}
        self.outputs: dict[str, Outputs] = {}

    def record_submission(self, rows: RowLease) -> None:
        if self._rows is None:
            self._rows = rows
            np.asarray(self._table.nanoseconds[self._timer])[:] = 0
            self._table.slots[self._timer] = rows.slot + 1

    def record_outputs(self, rows: RowLease, *, has_all_members: bool) -> None:
        if rows is not self._rows:
            return
        self._table.slots[self._timer] = 0
        for index in self._config.combined_members:
            name = self._config.members[index].name
            self.seconds[name] = self._table.nanoseconds[self._timer][index] / 1e9
            if has_all_members:
                self._copy_outputs(rows, name)

    def _copy_outputs(self, rows: RowLease, member: str) -> None:
        outputs = [rows.member_output(member, index) for index in range(len(self._config.outputs))]
        if sum(values.nbytes for values in outputs) <= MAX_BYTES:  # the copy blocks the event loop
            self.outputs[member] = [values.copy() for values in outputs]


class ItemMirror(Mirror):
    """Compares what the clients of the two versions would get."""

    def __init__(
        self,
        service: InferenceService,
        arena: Arena,
        batcher: Batcher,
        versions: Versions,
        gateway: int,
        dispatcher: TransformDispatcher,
    ) -> None:
        super().__init__(service, arena, versions, gateway)
        assert versions.candidate is not None
        self._dispatcher = dispatcher
        self._pipelines = [
            ItemPipeline(dispatcher, add_stacking(batcher.at(version)), version.worker_set)
            for version in (versions.current, versions.candidate)
        ]
        self._keeps_outputs = keeps_outputs(arena.config)
        functions = find_functions_options(arena.config)
        self._has_last_function = functions is not None and functions.outputs is not None
        self._varying_results = () if functions is None else functions.varying_results
        self._list_varying_keys = cache(partial(list_varying_keys, arena.config))
        self._batch_items = (
            min(self._max_rows, dispatcher.max_items) if is_batched(arena.config.transforms or ()) else 1
        )
        self._items: list[RequestItem] = []
        self._held_bytes = 0
        """The size of the requests to whose memory `_items` refer."""
        self._client_items = 0
        """The most items that clients have had in flight while `_items` were sampled."""
        self._request_seconds = math.inf

    def _set_sampling(self, *, is_enabled: bool) -> None:
        self._dispatcher.on_answered = self._sample if is_enabled else None

    def _sample(self, lease: ItemLease) -> None:
        is_full = len(self._items) >= MAX_ROWS or self._held_bytes >= MAX_BYTES
        fits_batch = self._batch_items == 1 or not self._items or self._items[0].shapes == tuple(lease.shapes)
        if is_full or not fits_batch:
            return
        count = min(lease.rows, MAX_ROWS - len(self._items))
        self._items += map(lease.view_item, random.sample(range(lease.rows), count))
        self._held_bytes += lease.size
        self._client_items = max(self._client_items, lease.rows + self._dispatcher.count_client_items())
        self._has_rows.set()

    async def _analyze_sample(self) -> None:
        size = self._batch_items
        requests = [self._items[first : first + size] for first in range(0, len(self._items), size)]
        client_items = self._client_items if size == 1 else 1
        timeout_seconds = self._pipelines[0].config.serving.timeout_ms / 1000
        self._items = []
        self._held_bytes = 0
        self._client_items = 0
        while requests and not self._has_failed():
            count = min(len(requests), count_round_requests(client_items, self._request_seconds, timeout_seconds))
            started = time.perf_counter()
            await self._analyze_round(requests[:count])
            seconds = time.perf_counter() - started
            del requests[:count]
            self._request_seconds = seconds / count
            await asyncio.sleep(compute_pause(seconds, self._gateways))

    async def _analyze_round(self, requests: Sequence[Sequence[RequestItem]], *, is_retry: bool = False) -> None:
        results = await asyncio.gather(*map(self._run_versions, requests, self._timers))
        for items, (current, candidate) in zip(requests, results, strict=True):
            await self._compare(items, current, candidate, is_retry=is_retry)
            if isinstance(candidate, InferenceOutcome) and self._has_failed():
                return

    async def _run_versions(self, items: Sequence[RequestItem], timer: int) -> list[MirrorResult | InferenceOutcome]:
        runs = [partial(self._predict, pipeline, items, timer) for pipeline in self._pipelines]
        return await time_versions(runs)

    async def _compare(
        self,
        items: Sequence[RequestItem],
        current: MirrorResult | InferenceOutcome,
        candidate: MirrorResult | InferenceOutcome,
        *,
        is_retry: bool,
    ) -> None:
        if isinstance(current, InferenceOutcome):
            return
        if isinstance(candidate, MirrorResult):
            await self._record(current, candidate, map(_hash_item, items))
        elif candidate.verdict in _TRANSFORM_ERRORS:
            self._fail(len(items), candidate.message)
        elif candidate.verdict is not OutcomeKind.TIMED_OUT:
            self._check_members(len(items), candidate.missing, suspects=candidate.missing)
        elif is_retry:
            self._fail(len(items), "it exceeded timeoutMs twice")
        else:  # a burst of requests may have caused it
            await self._analyze_round([items], is_retry=True)

    async def _lease(self, items: Sequence[RequestItem]) -> ItemLease:
        sizes = [sum(sizes) for sizes in zip(*(item.sizes for item in items), strict=True)]
        allocate = partial(self._dispatcher.lease, len(items), items[0].shapes, sizes)
        return await wait_for_lease(self._service.queue, allocate, self._dispatcher.release)

    async def _predict(
        self, pipeline: ItemPipeline, items: Sequence[RequestItem], timer: int
    ) -> MirrorResult | InferenceOutcome:
        """Run items through all steps of a version. Return the result, or else the failure."""
        config = pipeline.config
        first_rows = _FirstRows(config, self._table, timer)
        members = len(config.combined_members)
        options = RequestOptions(
            OVERTAKING_PRIORITY, min_members=members, individually=self._keeps_outputs, is_background=True
        )
        done: asyncio.Queue[InferenceOutcome] = asyncio.Queue()
        lease = await self._lease(items)
        try:
            lease.write_items(items)
            lease.observer = first_rows
            lease.accepts_whole_results = self._has_last_function
            pipeline.submit(lease, options, done.put_nowait)
            outcome = await done.get()
        finally:
            self._table.slots[timer] = 0
            pipeline.release(lease)
        if outcome.verdict is not OutcomeKind.COMPLETE:
            return outcome
        return await asyncio.to_thread(self._read_result, lease, first_rows)

    def _read_outputs(self, lease: ItemLease, indices: Sequence[int]) -> list[Array]:
        """Return the outputs to judge. A timestamp in whole seconds would look stable when a request is repeated."""
        specs = [self._dispatcher.signature.outputs[index] for index in indices]
        varying = [self._list_varying_keys(spec.name) for spec in specs]
        if lease.has_whole_results:
            parts = [(_OTHER_KEYS, *keys) for keys in self._varying_results]
            for spec, own in zip(specs, varying, strict=True):
                parts += [(spec.name, *keys) for keys in own]
            return [np.fromiter((clear_json_parts(result, parts) for result in _list_results(lease, specs)), object)]
        outputs = []
        for index, spec, own in zip(indices, specs, varying, strict=True):
            outputs.append(clear_output(np.asarray(lease.output(index)), own, is_json=spec.is_json))
        return outputs

    def _read_result(self, lease: ItemLease, first_rows: _FirstRows) -> MirrorResult:
        indices = [index for index, spec in enumerate(self._dispatcher.signature.outputs) if not spec.on_request]
        served = self._read_outputs(lease, indices)
        if not self._keeps_outputs or not first_rows.seconds:  # in-process, no row passes the gateway
            return MirrorResult(served, first_rows.outputs, first_rows.seconds, is_postprocessed=True)
        members = {}
        for name in first_rows.seconds:
            members[name] = [np.asarray(lease.member_output(name, index)) for index in indices]
        return MirrorResult(served, members, first_rows.seconds)
