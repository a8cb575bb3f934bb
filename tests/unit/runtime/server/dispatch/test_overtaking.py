"""Small requests pass a large one, but cannot starve it."""

from __future__ import annotations

from typing import Any

from ensemble_runtime.server.dispatch.leases import ENDED, WAITING, RowLease
from ensemble_runtime.server.dispatch.overtaking import OVERTAKING_PRIORITY, Overtaking
from ensemble_runtime.server.dispatch.port import RequestOptions


def make_lease(rows: int) -> Any:
    return RowLease(None, 0, 0, rows, (), state=WAITING)


def submit(overtaking: Overtaking, rows: int, priority: int = 0) -> int:
    return overtaking.assign_priority(make_lease(rows), RequestOptions(priority=priority)).priority


def test_large_request_gives_way_a_limited_number_of_times() -> None:
    overtaking = Overtaking()
    assert submit(overtaking, 1600) == 0
    assert submit(overtaking, 100) == 0
    assert submit(overtaking, 1, priority=3) == 3
    assert [submit(overtaking, 1) for _ in range(102)] == [OVERTAKING_PRIORITY] * 100 + [0, 0]
    submit(overtaking, 1600)
    assert submit(overtaking, 1) == 0  # it would pass the first one too


def test_finished_request_is_forgotten() -> None:
    overtaking = Overtaking()
    large = make_lease(1600)
    overtaking.assign_priority(large, RequestOptions())
    large.state = ENDED
    assert submit(overtaking, 1) == 0
    assert not overtaking.allowances
