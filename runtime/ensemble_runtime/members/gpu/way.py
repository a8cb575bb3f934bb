"""The interface of ways to execute a member's batches on a GPU."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.members.rows import BatchAdapter, Rows

if TYPE_CHECKING:
    from ensemble_runtime.members.gpu.memory import Uploads

Requests = NDArray[np.integer[Any]]
"""For each row of a batch the number of its request, which no other request has meanwhile."""
Finish = Callable[[], NDArray[np.bool_] | None]
"""Waits for a batch and writes its answers; returns and raises what `TableAdapter.compute` does."""
Queue = Callable[[], Finish]
"""Has the device compute a batch."""


class Way(Protocol):
    """A member's way. Of its batches each step is taken in their order; a step of one may be beside another's."""

    def begin(self, rows: Rows, requests: Requests, *, individually: bool = True) -> Queue:
        """Begin to copy rows to the device; for `individually` see `TableAdapter.compute`."""

    def through(self, adapter: BatchAdapter, uploads: Uploads) -> Way:
        """The same way between other tables."""


class Plain:
    """The way of a model that copies and computes by itself, while its caller waits."""

    def __init__(self, adapter: BatchAdapter) -> None:
        """By way of its adapter."""
        self._adapter = adapter

    def through(self, adapter: BatchAdapter, _: object) -> Plain:
        """See `Way.through`."""
        return Plain(replace(adapter, model=self._adapter.model))

    def begin(self, rows: Rows, _: Requests, *, individually: bool = True) -> Queue:
        """See `Way.begin`."""

        def compute() -> Finish:
            bad = self._adapter.compute(rows, individually=individually)
            return lambda: bad

        return compute
