"""Members of a GPU in one process: each computes in a thread of its own."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.models.engines.cuda.executor import BatchExecutor, FinishBatch, SyncExecutor
from ensemble_runtime.models.engines.cuda.memory import RequestIds
from ensemble_runtime.server.cells.instances import GpuInstance

ONE = np.array([1])
X = TensorSpec(name="x", datatype=Datatype.FP32, shape=(1,))
PATIENCE = 60


class Scripted:
    """A model that runs a callback and then returns its inputs."""

    def __init__(self, before: Callable[[Array], object]) -> None:
        self._before = before

    def predict(self, inputs: list[Array]) -> list[Array]:
        self._before(inputs[0])
        return [inputs[0]]


@pytest.fixture
def doorbell() -> Iterator[int]:
    bell = os.eventfd(0)
    yield bell
    os.close(bell)


def instance(doorbell: int, *before: Callable[[Array], object]) -> tuple[GpuInstance, list[Array]]:
    """Return a cell for each model, and their output tables."""
    rows = np.arange(8, dtype=np.float32)[:, None]
    answers = [np.zeros_like(rows) for _ in before]
    adapters = {
        cell: BatchAdapter("m", Scripted(act), [rows], [written], [X])
        for cell, (act, written) in enumerate(zip(before, answers, strict=True))
    }
    return GpuInstance(adapters, lambda cell: SyncExecutor(adapters[cell]), doorbell), answers


def test_members_compute_concurrently(doorbell: int) -> None:
    """Each waits for the other in the middle of its batch."""
    both = threading.Barrier(2, timeout=PATIENCE)
    found, answers = instance(doorbell, lambda _: both.wait(), lambda _: both.wait())
    batches = [found.begin(cell, slice(2, 4), np.ones(2)) for cell in (0, 1)]
    assert [batch.result() for batch in batches] == [None, None]
    assert [written[:, 0].tolist() for written in answers] == [[0, 0, 2, 3, 0, 0, 0, 0]] * 2


def test_member_computes_its_batches_in_order(doorbell: int) -> None:
    begun: list[float] = []
    free = threading.Event()

    def wait(x: Array) -> None:
        begun.append(float(x[0, 0]))
        free.wait(PATIENCE)

    found, _ = instance(doorbell, wait)
    assert found.idle(0)
    batches = [found.begin(0, slice(row, row + 1), ONE) for row in (1, 5, 3)]
    assert not found.idle(0) and not batches[0].done()
    free.set()
    for batch in batches:
        batch.result()
    found.sleep(doorbell, math.inf)  # it was rung
    assert begun == [1, 5, 3]
    assert found.idle(0)


def test_model_error_fails_only_its_batch(doorbell: int) -> None:
    def refuse(x: Array) -> None:
        if x[0, 0] == 2:
            raise ValueError("a two")

    found, _ = instance(doorbell, refuse)
    batches = [found.begin(0, slice(row, row + 1), ONE) for row in (1, 2, 3)]
    assert batches[0].result() is None
    with pytest.raises(ValueError, match="a two"):
        batches[1].result()
    assert batches[2].result() is None
    assert found.compute_function(0)(slice(4, 5)) is None


def test_next_batch_starts_while_previous_outputs_are_awaited(doorbell: int) -> None:
    """The first batch finishes only after the second is computed, but they are reported in order."""
    second = threading.Event()

    class Slow:
        """An executor whose first batch finishes when the second has been computed."""

        def begin(self, rows: Rows, _: RequestIds, *, individually: bool = True) -> Callable[[], FinishBatch]:
            assert isinstance(rows, slice)

            def compute() -> FinishBatch:
                if rows.start:
                    second.set()
                return lambda: None if second.wait(PATIENCE) else np.ones(1, np.bool_)

            return compute

    way: BatchExecutor = Slow()
    model = Scripted(lambda _: None)
    rows = np.zeros((2, 1), np.float32)
    found = GpuInstance({0: BatchAdapter("m", model, [rows], [rows], [X])}, lambda _: way, doorbell)
    assert [batch.result() for batch in [found.begin(0, slice(i, i + 1), ONE) for i in (0, 1)]] == [None, None]


def test_member_runs_only_in_its_own_thread(doorbell: int) -> None:
    """ONNX Runtime ties CUDA graphs to the capturing thread, and allows no concurrent run."""
    threads: list[str] = []

    def note(_: object) -> None:
        threads.append(threading.current_thread().name)

    adapter = BatchAdapter("m", Scripted(note), [np.zeros((2, 1), np.float32)], [np.zeros((2, 1), np.float32)], [X])

    def way(_: int) -> BatchExecutor:
        note(_)
        return SyncExecutor(adapter)

    found = GpuInstance({0: adapter}, way, doorbell)
    found.begin(0, slice(0, 1), ONE).result()
    found.compute_function(0)(slice(0, 1))
    found.model(0).predict([np.zeros((1, 1), np.float32)])
    assert len(threads) == 4 and len(set(threads)) == 1
    assert threads[0] != threading.current_thread().name
