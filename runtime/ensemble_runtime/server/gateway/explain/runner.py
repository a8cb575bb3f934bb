"""Runs the rows of explanations through a pipeline, in chunks that give way to the clients' predictions."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from time import perf_counter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.server.dispatch.port import InferenceOutcome, Lease, Pipeline, RequestOptions
from ensemble_runtime.server.gateway.protocol.packing import PackedInput, write_packed
from ensemble_runtime.server.gateway.protocol.parameters import ExplainedOutput
from ensemble_runtime.server.gateway.protocol.parser import InferRequest

Array = NDArray[Any]

_SHARED_FACTOR = 1.5
"""Beside predictions, a chunk takes this many times as long as one row, and a prediction waits at most that long."""
_EXCLUSIVE_FACTOR = 32.0
_QUEUE_SHARE = 4
"""A chunk holds at most a quarter of the pipeline's rows."""
_MAX_CHUNK_BYTES = 1 << 20
"""The event loop builds a chunk."""
_CAPACITY_POLL_SECONDS = 0.002


class RowsFailedError(Exception):
    """The pipeline has no complete result for a chunk."""

    def __init__(self, outcome: InferenceOutcome) -> None:
        self.outcome = outcome


class ChunkSizer:
    """Sizes chunks by their duration, because a row takes microseconds in one ensemble and milliseconds in another.

    It uses the shortest times that it has measured, which leave out the waits for other requests.
    """

    def __init__(self, max_rows: int) -> None:
        self._max_rows = max_rows
        self._request_seconds = math.inf
        self._row_seconds = {_SHARED_FACTOR: math.inf, _EXCLUSIVE_FACTOR: math.inf}
        """For each kind of chunk, since large ones use larger batches and more cells."""

    def count_rows(self, *, is_shared: bool) -> int:
        """Return the size of the next chunk."""
        factor = _SHARED_FACTOR if is_shared else _EXCLUSIVE_FACTOR
        if self._row_seconds[factor] == math.inf:
            return 1
        rows = math.ceil(factor * self._request_seconds / self._row_seconds[factor])  # so that 1 can grow
        return max(1, min(rows, self._max_rows))

    def record(self, rows: int, seconds: float, *, is_shared: bool) -> None:
        """Record the duration of a chunk."""
        factor = _SHARED_FACTOR if is_shared else _EXCLUSIVE_FACTOR
        self._request_seconds = min(self._request_seconds, seconds)
        self._row_seconds[factor] = min(self._row_seconds[factor], seconds / rows)


class RowRunner:
    """Predicts rows with all members of one version."""

    def __init__(
        self, pipeline: Pipeline[Lease], specs: Sequence[TensorSpec], try_lease: Callable[[InferRequest], Lease | None]
    ) -> None:
        """`try_lease` returns None if there is no capacity, or if a client's request waits for some."""
        self.pipeline = pipeline
        self._specs = specs
        self._shapes = tuple(spec.shape for spec in specs)
        self._try_lease = try_lease
        members = len(pipeline.config.combined_members)
        self._options = RequestOptions(min_members=members, cascade=False, is_background=True)
        row_bytes = sum(math.prod(spec.shape) * np.dtype(spec.numpy).itemsize for spec in specs)
        self._sizer = ChunkSizer(min(pipeline.max_rows // _QUEUE_SHARE, _MAX_CHUNK_BYTES // row_bytes))

    def count_chunk_rows(self, *, is_shared: bool) -> int:
        """Return the size of the next chunk. `is_shared` says whether it has to give way to predictions."""
        return self._sizer.count_rows(is_shared=is_shared)

    async def predict(self, inputs: Sequence[Array], output: ExplainedOutput, *, is_shared: bool) -> Array:
        """Return the values of an output for one chunk, in the shape (rows, values).

        Raises:
            RowsFailedError: A member or a transform failed.
        """
        rows = len(inputs[0])
        packed = [_pack(spec, values) for spec, values in zip(self._specs, inputs, strict=True)]
        request = InferRequest(rows, self._shapes, packed=packed)
        while (lease := self._try_lease(request)) is None:  # noqa: ASYNC110  # other processes free rows too
            await asyncio.sleep(_CAPACITY_POLL_SECONDS)
        try:
            write_packed(packed, lease)
            started = perf_counter()
            outcome = await self._submit(lease, output)
            if not outcome.answered or outcome.missing:
                raise RowsFailedError(outcome)
            self._sizer.record(rows, perf_counter() - started, is_shared=is_shared)
            return output.read_values(lease.output(output.index))
        finally:
            self.pipeline.cancel(lease)  # after the outcome, this only releases it

    def _submit(self, lease: Lease, output: ExplainedOutput) -> asyncio.Future[InferenceOutcome]:
        finished: asyncio.Future[InferenceOutcome] = asyncio.get_running_loop().create_future()

        def record_outcome(outcome: InferenceOutcome) -> None:
            if not finished.cancelled():
                finished.set_result(outcome)

        self.pipeline.submit(lease, replace(self._options, outputs=(output.index,)), record_outcome)
        return finished


def _pack(spec: TensorSpec, values: Array) -> PackedInput:
    if spec.is_unpadded:
        texts: list[bytes] = values.ravel().tolist()
        return texts
    return values.tobytes()
