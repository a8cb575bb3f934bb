"""A batch of `ConcurrentExecutor` ends only when it has ended for every member."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.models.engines.cuda.executor import FinishBatch, LaunchBatch, RequestIds
from ensemble_runtime.models.engines.cuda.fused import ConcurrentExecutor
from ensemble_runtime.models.members.fusion import SequentialModel

ONE = np.array([1])


class Scripted:
    """An executor that fails at a given step or reports bad rows, and records that it finished."""

    scales = ()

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


def concurrent(*executors: Scripted) -> ConcurrentExecutor:
    return ConcurrentExecutor(
        executors, [ThreadPoolExecutor(1) for _ in executors], BatchAdapter("fold", SequentialModel([]), [], [], [])
    )


@pytest.mark.parametrize(("fails", "others"), [("begin", ["a"]), ("compute", ["a", "c"]), ("answer", ["a", "b", "c"])])
def test_failure_of_one_member_finishes_the_others(fails: str, others: list[str]) -> None:
    """The next batch waits for the buffers that each member holds."""
    ended: list[str] = []
    executor = concurrent(Scripted(ended, "a"), Scripted(ended, "b", fails), Scripted(ended, "c"))
    with pytest.raises(ValueError, match=f"b fails to {fails}"):
        executor.begin(slice(0, 1), ONE)()()
    assert ended == others


def test_bad_rows_of_all_members_are_combined() -> None:
    executors = [
        Scripted([], "a"),
        Scripted([], "b", bad=[True, False, False]),
        Scripted([], "c", bad=[False, True, False]),
    ]
    found = concurrent(*executors).begin(slice(0, 3), ONE)()()
    assert found is not None and found.tolist() == [True, True, False]
