"""Members that go their own ways over a GPU for one batch: it has ended when all of them have."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import FinishBatch, LaunchBatch, RequestIds
from ensemble_runtime.engines.cuda.fused import ConcurrentExecutor
from ensemble_runtime.members.fusion import SequentialModel

ONE = np.array([1])


class Scripted:
    """Fails at one of its steps, or finds that some rows are bad; says what it has ended."""

    def __init__(self, ended: list[str], name: str, fails: str = "", bad: list[bool] | None = None) -> None:
        self._ended, self._name, self.fails, self._bad = ended, name, fails, bad

    def _step(self, name: str) -> None:
        if self.fails == name:
            raise ValueError(f"{self._name} fails to {name}")

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        self._step("begin")
        return self._queue

    def _queue(self) -> FinishBatch:
        self._step("compute")
        return self._finish

    def _finish(self) -> np.ndarray | None:
        self._ended.append(self._name)
        self._step("answer")
        return None if self._bad is None else np.array(self._bad)


def side_by_side(*ways: Scripted) -> ConcurrentExecutor:
    return ConcurrentExecutor(
        ways, [ThreadPoolExecutor(1) for _ in ways], BatchAdapter("fold", SequentialModel([]), [], [], [])
    )


@pytest.mark.parametrize(("fails", "others"), [("begin", ["a"]), ("compute", ["a", "c"]), ("answer", ["a", "b", "c"])])
def test_one_that_fails_leaves_nothing_of_the_others_behind(fails: str, others: list[str]) -> None:
    """What a member has taken for its batch is awaited by the next one."""
    ended: list[str] = []
    way = side_by_side(Scripted(ended, "a"), Scripted(ended, "b", fails), Scripted(ended, "c"))
    with pytest.raises(ValueError, match=f"b fails to {fails}"):
        way.begin(slice(0, 1), ONE)()()
    assert ended == others


def test_a_row_is_bad_that_is_for_one_of_them() -> None:
    ways = [Scripted([], "a"), Scripted([], "b", bad=[True, False, False]), Scripted([], "c", bad=[False, True, False])]
    found = side_by_side(*ways).begin(slice(0, 3), ONE)()()
    assert found is not None and found.tolist() == [True, True, False]
