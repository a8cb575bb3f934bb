"""Keeps a cascade's arithmetic on large outputs, such as masks, off the event loop.

A thread may write the rows of its lease, so they must not be reused meanwhile. A cancellation therefore waits for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import Pipeline

_MAX_INLINE_BYTES = 2**20
"""Deciding which rows exit takes a few milliseconds for outputs of this size."""

_Result = TypeVar("_Result")


class ArithmeticRunner:
    """Runs the arithmetic of one cascade. Its methods are for the event loop."""

    def __init__(self, pipeline: Pipeline[RowLease], loop: asyncio.AbstractEventLoop) -> None:
        self._pipeline = pipeline
        self._loop = loop
        self._max_inline_rows = _MAX_INLINE_BYTES // sum(spec.row_bytes for spec in pipeline.config.outputs)
        self._is_cancelled: dict[int, bool] = {}
        """By the id of each lease that a thread is using."""

    def run(self, lease: RowLease, compute: Callable[[], _Result], done: Callable[[_Result], None]) -> None:
        """Pass the result of `compute` to `done` on the event loop, unless the lease is cancelled before."""
        if lease.rows <= self._max_inline_rows:
            done(compute())
            return
        self._is_cancelled[id(lease)] = False
        computing = self._loop.run_in_executor(None, compute)
        computing.add_done_callback(partial(self._handle_result, lease, done))

    def cancel(self, lease: RowLease) -> None:
        """Cancel a lease as soon as no thread uses it."""
        if id(lease) in self._is_cancelled:
            self._is_cancelled[id(lease)] = True
        else:
            self._pipeline.cancel(lease)

    def _handle_result(
        self, lease: RowLease, done: Callable[[_Result], None], computing: asyncio.Future[_Result]
    ) -> None:
        if self._is_cancelled.pop(id(lease)):
            self._pipeline.cancel(lease)
        else:
            done(computing.result())
