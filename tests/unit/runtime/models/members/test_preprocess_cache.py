"""The preprocessing cache computes each row once and returns correct rows in every process."""

from __future__ import annotations

import mmap
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.members.preprocess_cache import CacheRegion, PreprocessCache

PIXELS = TensorSpec(name="pixels", datatype=Datatype.FP32, shape=(2048,))
ROW = PIXELS.row_bytes


@pytest.fixture
def memory() -> Iterator[tuple[int, mmap.mmap]]:
    """A memory-mapped file that holds a few dozen rows."""
    with tempfile.TemporaryFile() as file:
        file.truncate(48 * ROW)
        yield file.fileno(), mmap.mmap(file.fileno(), 0)


SENT = np.ones(64, np.uint32)


def shared(memory: tuple[int, mmap.mmap], size: int = 48 * ROW) -> PreprocessCache:
    rows = PreprocessCache(CacheRegion(memoryview(memory[1])[:size], memory[0], 100), SENT)
    assert rows.allocate([PIXELS])
    return rows


class Behind:
    """A member that returns its preprocessed inputs."""

    def __init__(self, rows: PreprocessCache, graph: Callable[..., list[Array]]) -> None:
        self.rows, self.graph = rows, graph

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return self.rows.get_or_compute(inputs, self.graph)


def prepared(rows: PreprocessCache, batch: Iterable[int], graph: Callable[..., list[Array]]) -> Array:
    """Preprocess numbers, each in the arena row with that index."""
    places = np.array(list(batch), np.int64)
    (found,) = rows.predict(Behind(rows, graph), places, [places[:, None]])
    return found


class Graph:
    """Expands a number to pixels, and records the numbers that it computes."""

    def __init__(self) -> None:
        self.counts = np.frombuffer(mmap.mmap(-1, 8 * 64), np.int64)

    def predict(self, inputs: list[Array]) -> list[Array]:
        np.add.at(self.counts, inputs[0][:, 0], 1)
        return [np.repeat(inputs[0], 2048, axis=1).astype(np.float32)]


def test_concurrent_processes_compute_each_row_once(memory: tuple[int, mmap.mmap]) -> None:
    graph, children = Graph(), []
    for seed in range(4):
        if (pid := os.fork()) == 0:
            code = 1
            try:
                rows, random = shared(memory), np.random.default_rng(seed)
                for batch in np.array_split(random.permutation(32), 9):
                    found = prepared(rows, batch, graph.predict)
                    assert np.array_equal(found, np.repeat(batch[:, None], 2048, axis=1))
                code = 0
            finally:
                os._exit(code)
        children.append(pid)
    assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 4
    assert graph.counts[:32].tolist() == [1] * 32


def test_batch_larger_than_cache_is_correct(memory: tuple[int, mmap.mmap]) -> None:
    graph, rows = Graph(), shared(memory, 8 * ROW)
    for batch in (range(20), range(17, 20)):
        found = prepared(rows, batch, graph.predict)
        assert found[:, 5].tolist() == list(batch)
    prepared(rows, range(17, 20), graph.predict)
    assert graph.counts[17:20].tolist() == [2, 2, 2]  # they did not fit the first time


def test_failed_row_is_retried_by_next_member(memory: tuple[int, mmap.mmap]) -> None:
    def fails(_: list[Array]) -> list[Array]:
        raise ValueError("no image")

    with pytest.raises(ValueError, match="no image"):
        prepared(shared(memory), [1, 2], fails)
    assert prepared(shared(memory), [2], Graph().predict)[0, 0] == 2


def test_variable_and_small_rows_are_not_cached(memory: tuple[int, mmap.mmap]) -> None:
    rows = PreprocessCache(CacheRegion(memoryview(memory[1]), memory[0], 100), SENT)
    assert not rows.allocate([PIXELS.model_copy(update={"shape": (-1,)})])
    assert not rows.allocate([PIXELS.model_copy(update={"shape": (4,)})])
    assert not rows.allocate([PIXELS.model_copy(update={"shape": (2048, 2048)})])


def test_reused_arena_row_is_cache_miss(memory: tuple[int, mmap.mmap]) -> None:
    graph, sent = Graph(), np.ones(4, np.uint32)
    rows = PreprocessCache(CacheRegion(memoryview(memory[1]), memory[0], 100), sent)
    assert rows.allocate([PIXELS])
    for number in (5, 6):
        inputs = [np.array([[number]])]
        assert rows.predict(Behind(rows, graph.predict), slice(2, 3), inputs)[0][0, 0] == number
        sent[2] += 1


def test_synthetic_rows_are_not_cached(memory: tuple[int, mmap.mmap]) -> None:
    rows, graph = shared(memory), Graph()

    class Broken:
        def predict(self, _: Sequence[Array]) -> list[Array]:
            raise ValueError("before its graph")

    with pytest.raises(ValueError, match="before its graph"):
        rows.predict(Broken(), [3], [np.array([[3]])])
    rows.get_or_compute([np.array([[7]])], graph.predict)
    assert prepared(rows, [3], graph.predict)[0, 0] == 3
