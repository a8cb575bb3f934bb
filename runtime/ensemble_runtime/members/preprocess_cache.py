"""Rows that one member has prepared, for all others that name the same graph.

They stand in memory that the members' processes share, each under a mark of the request's row that it was made of; the
oldest make room. Who is the first to need a row prepares it, and the others wait for it. Meanwhile a record lock is on
it, which the kernel releases if its holder dies: then the next one prepares it.
"""

from __future__ import annotations

import fcntl
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model, dtype_of
from ensemble_runtime.config import TensorSpec

CACHE_LOCKS = 2**12
"""Places for locks that an area needs: one for the list of rows, and one for each row."""
_MIN_ROW_BYTES = 4096
"""Smaller rows are prepared sooner than they are found."""
_ALIGNMENT = 64

Rows = slice | list[int] | NDArray[np.integer[Any]]
Compute = Callable[[Sequence[Array]], list[Array]]
RowKeys = NDArray[np.uint64]
"""What tells a row from all others that ever were."""


@dataclass(frozen=True, slots=True)
class CacheRegion:
    """Shared memory for the rows of one graph, zeroed at first."""

    memory: memoryview
    fd: int
    """The file that its locks are on ..."""
    locks: int
    """... from this place on."""
    turn: Any = field(default_factory=threading.Lock)
    """Record locks are a process's, and members of a GPU are threads of one."""


class PreprocessCache:
    """What one cell sees of an area."""

    def __init__(self, area: CacheRegion, sent: NDArray[np.uint32]) -> None:
        """`sent`: for each row of the arena the number of the request that has it."""
        self._fd, self._locks, self._turn = area.fd, area.locks, area.turn
        self._memory = area.memory
        self._sent = sent
        self._rows = np.arange(len(sent), dtype=np.uint64)
        self._coming: RowKeys | None = None
        self._tables: list[Array] = []

    def predict(self, model: Model, rows: Rows, inputs: Sequence[Array]) -> list[Array]:
        """Compute a batch of the arena's rows; for this one call it is known which they are."""
        self._coming = self._sent[rows].astype(np.uint64) << np.uint64(32) | self._rows[rows]
        try:
            return model.predict(inputs)
        finally:
            self._coming = None

    def hold(self, specs: Sequence[TensorSpec]) -> bool:
        """Lay the area out for rows of these tensors; false where it would be of no use for them."""
        row_bytes = sum(spec.row_bytes for spec in specs)
        if not all(spec.fixed for spec in specs) or not _MIN_ROW_BYTES <= row_bytes <= len(self._memory) // 4:
            return False
        places = min(CACHE_LOCKS - 1, (len(self._memory) - _ALIGNMENT * (len(specs) + 3)) // (row_bytes + 9))
        begin = 0

        def cut(dtype: Any, *shape: int) -> NDArray[Any]:
            nonlocal begin
            found = np.frombuffer(self._memory, dtype, prod(shape), begin).reshape(shape)
            begin += -(-found.nbytes // _ALIGNMENT) * _ALIGNMENT
            return found

        self._next, self._ready, self._marks = cut("u8", 1), cut("u1", places), cut("u8", places)
        self._tables = [cut(dtype_of(spec), places, *spec.shape) for spec in specs]
        return True

    def prepared(self, inputs: Sequence[Array], compute: Compute) -> list[Array]:
        """The prepared rows; only those that no other member has prepared are computed."""
        marks = self._coming
        if marks is None:  # made-up rows
            return compute(inputs)
        with self._turn:
            # Own rows first: a cell must not wait while others wait for it.
            with self._claimed(marks) as (own, theirs):
                answers = self._computed(np.flatnonzero(theirs < 0), inputs, compute, None)
                for row, place in own.items():
                    for table, values in zip(self._tables, answers, strict=True):
                        table[place] = values[row]
                    self._ready[place] = 1
            found = np.flatnonzero(theirs >= 0)
            late = [row for row in found.tolist() if not self._copied(marks[row], int(theirs[row]), row, answers)]
            # The process that was to prepare these has died, or they were evicted.
            return self._computed(late, inputs, compute, answers)

    def _computed(
        self,
        rows: Sequence[int] | NDArray[np.intp],
        inputs: Sequence[Array],
        compute: Compute,
        into: list[Array] | None,
    ) -> list[Array]:
        """The answers with some rows computed."""
        count = len(inputs[0])
        if len(rows) == count:
            return compute(inputs)
        answers = into or [np.empty((count, *table.shape[1:]), table.dtype) for table in self._tables]
        if len(rows):
            for answer, values in zip(answers, compute([values[rows] for values in inputs]), strict=True):
                answer[rows] = values
        return answers

    @contextmanager
    def _claimed(self, marks: RowKeys) -> Iterator[tuple[dict[int, int], NDArray[np.intp]]]:
        """Places for rows that are not prepared yet, locked; and for each row the place where it is, or else -1."""
        own: dict[int, int] = {}
        theirs = np.full(len(marks), -1, np.intp)
        try:
            with self._locked(0, fcntl.LOCK_EX):
                for row, mark in enumerate(marks):
                    there = np.flatnonzero(self._marks == mark)
                    if len(there):
                        theirs[row] = there[0]
                    elif (place := self._free_place(own.values())) is not None:
                        own[row] = place
                        self._ready[place] = 0
                        self._marks[place] = mark
            yield own, theirs
        finally:
            for place in own.values():
                if not self._ready[place]:  # it could not be computed: the next member tries
                    self._marks[place] = 0
                fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._locks + 1 + place)

    def _free_place(self, own: Collection[int]) -> int | None:
        """The place of the oldest row that is not in use, locked."""
        for _ in range(len(self._ready)):
            place = int(self._next[0])
            self._next[0] = (place + 1) % len(self._ready)
            if place in own:
                return None  # once round
            try:
                fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._locks + 1 + place)
            except OSError:
                continue
            return place
        return None

    def _copied(self, mark: np.uint64, place: int, row: int, answers: Sequence[Array]) -> bool:
        """Copy a row that another member has prepared, or prepares now; false where it is not there."""
        with self._locked(1 + place, fcntl.LOCK_SH):
            there = bool(self._ready[place]) and self._marks[place] == mark
            if there:
                for answer, table in zip(answers, self._tables, strict=True):
                    answer[row] = table[place]
            return there

    @contextmanager
    def _locked(self, place: int, way: int) -> Iterator[None]:
        fcntl.lockf(self._fd, way, 1, self._locks + place)
        try:
            yield
        finally:
            fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._locks + place)
