"""Mirrors rows of live requests under the current and the candidate version, and records how the results compare.

Mirrored requests go straight to the batcher, so no response, request metric or prediction log includes them.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from ensemble_runtime.config.analysis import AnalysisSums
from ensemble_runtime.config.sizes import tensor_bytes
from ensemble_runtime.config.updates import model_identity
from ensemble_runtime.dispatch.batching import Batcher, VersionedPipeline
from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.port import Outcome, OverloadedError, RequestOptions, Verdict
from ensemble_runtime.dispatch.stacking import add_stacking
from ensemble_runtime.evaluation.live_agreement import MirrorResult, VersionComparator
from ensemble_runtime.gateway.service import InferenceService
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import BAD_SHAPE, NOT_FINITE, RAISED, REASONS
from ensemble_runtime.shm.versions import Versions

logger = logging.getLogger(__name__)

_MAX_ROWS, _MAX_BYTES = 32, 1 << 22
"""Limits of one mirrored request, which has at least one row. The bytes include all members' outputs."""
_PAUSE_FACTOR, _MIN_PAUSE_SECONDS = 4, 0.005
"""The pause after a comparison, as a multiple of its time on each device and in the gateway."""
_SHORT_SECONDS = 0.01
"""Shorter runs are repeated for their timing, because only the current models are in the CPU's caches."""
_TIMEOUT_FACTOR = 10
"""A mirrored request outlasts `timeoutMs`, so that the time of a very slow candidate is measured."""
_MODEL_ERRORS = tuple(REASONS[code] for code in (RAISED, BAD_SHAPE, NOT_FINITE))
"""The supervisor judges crashes, because another process or the operator may have caused them."""


class TrafficMirror:
    """Analyzes one candidate in one gateway, from its construction until `stop`."""

    def __init__(
        self, service: InferenceService, arena: Arena, batcher: Batcher, versions: Versions, gateway: int
    ) -> None:
        assert versions.candidate is not None and versions.analysis is not None
        self._service, self._table, self._gateway = service, arena.analysis, gateway
        self.key = versions.analysis_key
        self._pipelines = batcher.at(versions.current), batcher.at(versions.candidate)
        current, candidate = (pipeline.config for pipeline in self._pipelines)
        pairs = zip(current.members, candidate.members, strict=True)
        self._changed = [new.name for old, new in pairs if model_identity(old) != model_identity(new)]
        self._comparator = VersionComparator(current, candidate, versions.analysis, self._changed)
        # Every member gets the rows as one batch.
        self._max_rows = max(1, min(_MAX_ROWS, _MAX_BYTES // tensor_bytes(current), *arena.geometry.segments))
        self._rows: list[list[bytes]] = []
        """The sampled rows, each with the bytes of every input."""
        self._shapes: Sequence[tuple[int, ...]] = ()
        self._has_rows = asyncio.Event()
        self._seconds = 0.0
        """The compute time since the last pause: per device, and in the gateway."""
        self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        """Submit nothing more, and cancel the open request."""
        self._service.sample_inputs, self._table.slots[self._gateway] = None, 0
        self._task.cancel()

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

    async def _run(self) -> None:
        self._service.sample_inputs = self._sample
        try:
            while not self._table.read(self.key).failed_rows:  # one failure decides the analysis
                await self._has_rows.wait()
                self._has_rows.clear()
                rows, self._rows, self._service.sample_inputs = self._rows, [], self._sample
                self._seconds = 0.0
                await self._analyze(rows, self._shapes)
                await asyncio.sleep(max(_MIN_PAUSE_SECONDS, _PAUSE_FACTOR * self._seconds))
        except Exception:
            logger.exception("the analysis has stopped")
        self._service.sample_inputs = None

    async def _analyze(self, rows: list[list[bytes]], shapes: Sequence[tuple[int, ...]]) -> None:
        # The order is random, because the first run tends to be slower.
        results = {i: await self._time(self._pipelines[i], rows, shapes) for i in random.sample(range(2), 2)}
        current, candidate = results[0], results[1]
        if not isinstance(current, MirrorResult):
            return
        if not isinstance(candidate, MirrorResult):
            for name in (*self._changed, "combination"):
                if candidate.get(name, "").startswith(_MODEL_ERRORS):
                    return self._fail(len(rows), f"{name} {candidate[name]}")
            return
        if (longest := max(candidate.seconds.values())) > self._pipelines[1].timeout > max(current.seconds.values()):
            self._fail(len(rows), f"a batch took {longest:.1f} s, which is longer than timeoutMs")
        started = time.perf_counter()
        self._table.add(self._gateway, self.key, await asyncio.to_thread(self._comparator.compare, current, candidate))
        self._seconds += time.perf_counter() - started

    async def _time(
        self, pipeline: VersionedPipeline, rows: list[list[bytes]], shapes: Sequence[tuple[int, ...]]
    ) -> MirrorResult | dict[str, str]:
        """Like `_predict`, but repeat a short run and keep each member's shorter time."""
        result = await self._predict(pipeline, rows, shapes)
        if not isinstance(result, MirrorResult) or sum(result.seconds.values()) >= _SHORT_SECONDS:
            return result
        if not isinstance(again := await self._predict(pipeline, rows, shapes), MirrorResult):
            return again
        return replace(result, seconds={name: min(x, again.seconds[name]) for name, x in result.seconds.items()})

    def _fail(self, rows: int, error: str) -> None:
        logger.warning("the candidate failed on mirrored rows", extra={"error": error})
        self._table.add(self._gateway, self.key, AnalysisSums(failed_rows=rows))

    async def _lease(self, pipeline: VersionedPipeline, rows: int, shapes: Sequence[tuple[int, ...]]) -> RowLease:
        """Wait for capacity that no client's request is waiting for."""
        while True:
            with suppress(OverloadedError):
                if not self._service.queue.entries:
                    lease: RowLease = add_stacking(pipeline).lease(rows, shapes)
                    return lease
            await asyncio.sleep(_MIN_PAUSE_SECONDS)

    async def _predict(
        self, pipeline: VersionedPipeline, rows: list[list[bytes]], shapes: Sequence[tuple[int, ...]]
    ) -> MirrorResult | dict[str, str]:
        """Run rows through all members. Return the result, or else the missing members with their reasons."""
        lease = await self._lease(pipeline, len(rows), shapes)
        config, nanoseconds = pipeline.config, self._table.nanoseconds[self._gateway]
        done: asyncio.Queue[Outcome] = asyncio.Queue()
        try:
            for i, parts in enumerate(zip(*rows, strict=True)):
                lease.input(i)[:] = b"".join(parts)
            np.asarray(nanoseconds)[:], self._table.slots[self._gateway] = 0, lease.slot + 1
            seconds = _TIMEOUT_FACTOR * pipeline.timeout
            options = RequestOptions(0, seconds, len(config.members), seconds, individually=True)
            add_stacking(pipeline).submit(lease, options, done.put_nowait)
            outcome = await done.get()
            self._seconds += sum(nanoseconds) / 1e9 / len(config.devices)
            if outcome.verdict is not Verdict.COMPLETE:
                return outcome.missing
            members = {member.name: i for i, member in enumerate(config.members) if not member.shadow}
            outputs = range(len(config.outputs))
            in_arena = MirrorResult(
                [lease.output(i) for i in outputs],
                {name: [lease.member_output(name, i) for i in outputs] for name in members},
                {name: nanoseconds[i] / 1e9 for name, i in members.items()},
            )
            return await asyncio.to_thread(_copy_result, in_arena)
        finally:
            self._table.slots[self._gateway] = 0
            lease.answered = False  # leaves it out of the members' agreement metrics
            pipeline.cancel(lease)
            self._service.queue.admit()


def _copy_result(result: MirrorResult) -> MirrorResult:
    """Copy the outputs out of the arena. Those of a single row can have hundreds of MiB."""
    members = {}
    for name, outputs in result.members.items():
        members[name] = [values.copy() for values in outputs]
    return MirrorResult([values.copy() for values in result.combined], members, result.seconds)
