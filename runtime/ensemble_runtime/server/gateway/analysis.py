"""Mirrors rows of live requests under the current and the candidate version, and records how the results compare.

Mirrored requests go straight to the batcher, so no response, request metric or prediction log includes them.

The analysis has a bounded share of a replica. Its requests get capacity, and transform workers, before those that have
no priority, so a long queue does not starve it. It then pauses for a multiple of their time, for the clients' sake.
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
import time
import zlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from ensemble_runtime.config.capacity.sizes import tensor_bytes
from ensemble_runtime.config.rollouts.analysis import AnalysisSums
from ensemble_runtime.config.rollouts.updates import model_identity
from ensemble_runtime.models.evaluation.live_agreement import MirrorResult, VersionComparator
from ensemble_runtime.server.dispatch.batching import Batcher, VersionedPipeline
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.overtaking import OVERTAKING_PRIORITY
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind, OverloadedError, RequestOptions
from ensemble_runtime.server.dispatch.stacking import add_stacking
from ensemble_runtime.server.gateway.admission import AdmissionQueue
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import BAD_SHAPE, NOT_FINITE, RAISED, REASONS
from ensemble_runtime.server.shm.versions import Versions

logger = logging.getLogger(__name__)

MAX_ROWS, MAX_BYTES = 32, 1 << 22
"""Limits of one mirrored request, which has at least one row. The bytes include all members' outputs."""
_MAX_SHARE = 0.25
"""The share of a replica's time in which the comparisons of all its gateways may run."""
_MIN_PAUSE_SECONDS = 0.005
_SHORT_SECONDS = 0.01
"""Shorter runs are repeated for their timing, because only the current models are in the CPU's caches."""
_TIMEOUT_FACTOR = 10
"""A mirrored request outlasts `timeoutMs`, so that the time of a very slow candidate is measured."""
_MODEL_ERRORS = tuple(REASONS[code] for code in (RAISED, BAD_SHAPE, NOT_FINITE))
"""The supervisor judges crashes, because another process or the operator may have caused them."""

_Failure = TypeVar("_Failure")
_Lease = TypeVar("_Lease")

_WINDOW_SECONDS = 30.0
_MIN_SECONDS = 1.0


def compute_pause(busy_seconds: float, gateways: int) -> float:
    """Return the seconds for which a gateway pauses after a comparison."""
    return max(_MIN_PAUSE_SECONDS, busy_seconds * (gateways / _MAX_SHARE - 1))


class _Admission:
    """A mirrored request that waits for capacity; see `admission.QueuedRequest`."""

    def __init__(self) -> None:
        self.grant: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    @property
    def is_done(self) -> bool:
        return self.grant.done()

    def admit(self, grant: Any) -> None:
        self.grant.set_result(grant)

    def reject(self) -> None:
        raise AssertionError("it has no deadline")


async def wait_for_lease(
    queue: AdmissionQueue, lease: Callable[[], _Lease], release: Callable[[_Lease], None]
) -> _Lease:
    """Return a lease as soon as there is capacity, and before the clients that have no priority get theirs."""

    def allocate() -> _Lease | Exception | None:
        try:
            return lease()
        except OverloadedError:
            return None
        except Exception as error:  # the caller is the queue, which also serves the clients
            return error

    admission = _Admission()
    queue.enqueue(admission, OVERTAKING_PRIORITY, sys.maxsize, allocate)
    queue.admit()
    try:
        grant: _Lease | Exception = await admission.grant
    except asyncio.CancelledError:
        is_granted = not admission.grant.cancelled() and not isinstance(admission.grant.result(), Exception)
        if is_granted:
            release(admission.grant.result())
        raise
    if isinstance(grant, Exception):
        raise grant
    return grant


async def time_versions(
    runs: Sequence[Callable[[], Awaitable[MirrorResult | _Failure]]],
) -> list[MirrorResult | _Failure]:
    """Return the result of each version's run. Their order is random, because the first tends to be slower."""
    results = {index: await _time(runs[index]) for index in random.sample(range(len(runs)), len(runs))}
    return [results[index] for index in range(len(runs))]


async def _time(run: Callable[[], Awaitable[MirrorResult | _Failure]]) -> MirrorResult | _Failure:
    """Repeat a short run, or one of the user's code, and keep each member's shorter time."""
    result = await run()
    if not isinstance(result, MirrorResult):
        return result
    if sum(result.seconds.values()) >= _SHORT_SECONDS and not result.is_postprocessed:
        return result
    again = await run()
    if not isinstance(again, MirrorResult):
        return again
    seconds = {name: min(first, again.seconds.get(name, first)) for name, first in result.seconds.items()}
    return replace(again, seconds=seconds, repeated=result.combined)


class Mirror(ABC):
    """Analyzes one candidate in one gateway, from its construction until `stop`."""

    def __init__(self, service: InferenceService, arena: Arena, versions: Versions, gateway: int) -> None:
        assert versions.candidate is not None and versions.analysis is not None
        self._service, self._table, self._gateway = service, arena.analysis, gateway
        self._timers = self._table.list_timers(gateway)
        self.key = versions.analysis_key
        current, candidate = versions.current.config, versions.candidate.config
        pairs = zip(current.members, candidate.members, strict=True)
        self._changed = [new.name for old, new in pairs if model_identity(old) != model_identity(new)]
        self._comparator = VersionComparator(current, candidate, versions.analysis, self._changed)
        # Every member gets the rows as one batch.
        self._max_rows = max(1, min(MAX_ROWS, MAX_BYTES // tensor_bytes(current), *arena.geometry.segments))
        self._gateways = current.serving.gateway_count
        self._rate = RateMeter(time.monotonic(), self._table.read(self.key).mirrored_rows)
        self._has_rows = asyncio.Event()
        self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        """Submit nothing more, and cancel the open requests."""
        self._set_sampling(is_enabled=False)
        self._table.stop_timers(self._gateway)
        self._task.cancel()

    def read_sums(self) -> AnalysisSums:
        """Return the sums of all gateways, with their present rate."""
        sums = self._table.read(self.key)
        return sums.model_copy(update={"rows_per_second": self._rate.measure(time.monotonic(), sums.mirrored_rows)})

    @abstractmethod
    def _set_sampling(self, *, is_enabled: bool) -> None:
        """Start or stop collecting the inputs of clients. `_has_rows` is set once there are some."""

    @abstractmethod
    async def _analyze_sample(self) -> None:
        """Compare the versions on the collected inputs, and pause."""

    async def _run(self) -> None:
        self._set_sampling(is_enabled=True)
        try:
            while not self._has_failed():
                await self._has_rows.wait()
                self._has_rows.clear()
                await self._analyze_sample()
        except Exception:
            logger.exception("the analysis has stopped")
        self._set_sampling(is_enabled=False)

    def _has_failed(self) -> bool:
        """One failure decides the analysis."""
        return bool(self._table.read(self.key).failed_rows)

    async def _record(self, current: MirrorResult, candidate: MirrorResult, inputs: Iterable[int]) -> None:
        """`inputs` yields a hash for each row. It runs in a thread, because rows may be large."""
        sums = await asyncio.to_thread(lambda: self._comparator.compare(current, candidate, list(inputs)))
        self._table.add(self._gateway, self.key, sums)

    def _check_members(self, rows: int, missing: Mapping[str, str], suspects: Iterable[str]) -> None:
        """Fail the candidate if one of the suspects is missing through its own fault."""
        for name in suspects:
            if missing.get(name, "").startswith(_MODEL_ERRORS):
                self._fail(rows, f"{name} {missing[name]}")
                return

    def _fail(self, rows: int, error: str) -> None:
        logger.warning("the candidate failed on mirrored rows", extra={"error": error})
        self._table.add(self._gateway, self.key, AnalysisSums(failed_rows=rows))


class RowMirror(Mirror):
    """Compares the combined outputs of the two versions for the same rows."""

    def __init__(
        self, service: InferenceService, arena: Arena, batcher: Batcher, versions: Versions, gateway: int
    ) -> None:
        super().__init__(service, arena, versions, gateway)
        assert versions.candidate is not None
        self._pipelines = batcher.at(versions.current), batcher.at(versions.candidate)
        self._rows: list[list[bytes]] = []
        """The sampled rows, each with the bytes of every input."""
        self._shapes: Sequence[tuple[int, ...]] = ()
        self._seconds = 0.0
        """The compute time since the last pause: per device, and in the gateway."""

    def _set_sampling(self, *, is_enabled: bool) -> None:
        self._service.sample_inputs = self._sample if is_enabled else None

    def _sample(self, lease: RowLease) -> None:
        """Copy random rows of a client's request. This precedes its submission, because a cascade moves its inputs."""
        if self._rows and tuple(lease.shapes) != self._shapes:
            return
        inputs = [lease.input(i) for i in range(len(self._service.config.inputs))]
        for row in random.sample(range(lease.rows), min(lease.rows, self._max_rows - len(self._rows))):
            self._rows.append([bytes(x[row * len(x) // lease.rows : (row + 1) * len(x) // lease.rows]) for x in inputs])
        self._shapes = tuple(lease.shapes)
        if self._rows:
            self._has_rows.set()
        if len(self._rows) == self._max_rows:
            self._service.sample_inputs = None

    async def _analyze_sample(self) -> None:
        rows, self._rows = self._rows, []
        self._set_sampling(is_enabled=True)
        self._seconds = 0.0
        await self._analyze(rows, self._shapes)
        await asyncio.sleep(compute_pause(self._seconds, self._gateways))

    async def _analyze(self, rows: list[list[bytes]], shapes: Sequence[tuple[int, ...]]) -> None:
        runs = [partial(self._predict, pipeline, rows, shapes) for pipeline in self._pipelines]
        current, candidate = await time_versions(runs)
        if not isinstance(current, MirrorResult):
            return
        if not isinstance(candidate, MirrorResult):
            self._check_members(len(rows), candidate, suspects=(*self._changed, "combination"))
            return
        if (longest := max(candidate.seconds.values())) > self._pipelines[1].timeout > max(current.seconds.values()):
            self._fail(len(rows), f"a batch took {longest:.1f} s, which is longer than timeoutMs")
        started = time.perf_counter()
        await self._record(current, candidate, (zlib.crc32(b"".join(row)) for row in rows))
        self._seconds += time.perf_counter() - started

    async def _predict(
        self, pipeline: VersionedPipeline, rows: list[list[bytes]], shapes: Sequence[tuple[int, ...]]
    ) -> MirrorResult | dict[str, str]:
        """Run rows through all members. Return the result, or else the missing members with their reasons."""
        allocate = partial(add_stacking(pipeline).lease, len(rows), shapes)
        lease: RowLease = await wait_for_lease(self._service.queue, allocate, pipeline.cancel)
        timer = self._timers[0]
        config, nanoseconds = pipeline.config, self._table.nanoseconds[timer]
        done: asyncio.Queue[InferenceOutcome] = asyncio.Queue()
        try:
            for i, parts in enumerate(zip(*rows, strict=True)):
                lease.input(i)[:] = b"".join(parts)
            np.asarray(nanoseconds)[:], self._table.slots[timer] = 0, lease.slot + 1
            seconds = _TIMEOUT_FACTOR * pipeline.timeout
            # With a priority, a slow candidate would delay the very request whose rows were copied.
            options = RequestOptions(0, seconds, len(config.members), seconds, individually=True)
            add_stacking(pipeline).submit(lease, options, done.put_nowait)
            outcome = await done.get()
            self._seconds += sum(nanoseconds) / 1e9 / len(config.devices)
            if outcome.verdict is not OutcomeKind.COMPLETE:
                return outcome.missing
            members = {member.name: i for i, member in enumerate(config.members) if not member.shadow}
            outputs = range(len(config.outputs))
            combined = [lease.output(i) for i in outputs]
            member_outputs = {name: [lease.member_output(name, i) for i in outputs] for name in members}
            member_seconds = {name: nanoseconds[i] / 1e9 for name, i in members.items()}
            in_arena = MirrorResult(combined, member_outputs, member_seconds)
            return await asyncio.to_thread(_copy_result, in_arena)
        finally:
            self._table.slots[timer] = 0
            lease.answered = False  # leaves it out of the members' agreement metrics
            pipeline.cancel(lease)
            self._service.queue.admit()


def _copy_result(result: MirrorResult) -> MirrorResult:
    """Copy the outputs out of the arena. Those of a single row can have hundreds of MiB."""
    members = {}
    for name, outputs in result.members.items():
        members[name] = [values.copy() for values in outputs]
    return MirrorResult([values.copy() for values in result.combined], members, result.seconds)


class _Reading(NamedTuple):
    time: float
    rows: int


class RateMeter:
    """Derives a rate from the readings of a growing count of rows."""

    def __init__(self, now: float, rows: int) -> None:
        self._readings = deque([_Reading(now, rows)])

    def measure(self, now: float, rows: int) -> float:
        """Return the rows per second of the last half minute, or since the last increase if that is longer ago."""
        readings = self._readings
        while len(readings) > 1 and readings[1].time <= now - _WINDOW_SECONDS and readings[1].rows < rows:
            readings.popleft()
        if len(readings) > 1 and readings[-2].rows == rows:  # only both ends of a pause are kept
            readings[-1] = _Reading(now, rows)
        elif now >= readings[-1].time + _MIN_SECONDS:
            readings.append(_Reading(now, rows))
        return (rows - readings[0].rows) / max(_MIN_SECONDS, now - readings[0].time)
