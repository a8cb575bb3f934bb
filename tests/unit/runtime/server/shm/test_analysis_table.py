"""The shared state of a live analysis."""

from __future__ import annotations

import pytest

from ensemble_runtime.config import MAX_MEMBERS
from ensemble_runtime.config.rollouts.analysis import AnalysisSums, Share
from ensemble_runtime.config.rollouts.differences import MAX_DIFFERENCES, MAX_KEY_LENGTH, Difference, Measure
from ensemble_runtime.server.shm.analysis_table import AnalysisTable


@pytest.mark.parametrize(("slots", "count"), [([1, 2, 3], 3), ([1, 2, 0, 3], 2), ([0, 1], 1), ([7, 0], 1)])
def test_mirrored_request_gets_a_batch_of_its_own(slots: list[int], count: int) -> None:
    table = AnalysisTable(members=2, gateways=3)
    table.slots[0], table.slots[2] = 0 + 1, 7 + 1
    assert table.count_batch(slots) == count


def test_each_mirrored_request_has_its_own_times_until_its_gateway_stops() -> None:
    table = AnalysisTable(MAX_MEMBERS, gateways=2)
    timers = [*table.list_timers(0), *table.list_timers(1)]
    for slot, timer in enumerate(timers):
        table.slots[timer] = slot + 1
        table.record_time(slot, [1], 100 + slot)
    assert [table.nanoseconds[timer][1] - 100 for timer in timers] == list(range(len(timers)))

    table.stop_timers(0)
    assert table.count_batch(range(len(timers))) == len(timers) // 2


def test_sums_of_all_gateways_are_added_for_one_analysis_only() -> None:
    table, share = AnalysisTable(MAX_MEMBERS, gateways=2), Share(total=10**15, passed=10**15)
    sums = AnalysisSums(rows=Share(total=3, passed=1), members={f"{i:063}": share for i in range(MAX_MEMBERS)})
    for gateway, key in ((0, "old"), (1, "old"), (1, "new"), (1, "new")):
        table.add(gateway, key, sums)
    assert table.read("new").rows == Share(total=6, passed=2)
    table.add(0, "new", sums)
    assert table.read("new").rows == Share(total=9, passed=3)


def test_table_holds_the_most_differences_with_the_longest_keys() -> None:
    table = AnalysisTable(members=1, gateways=1)
    sums = dict.fromkeys(("paired", "squares", "shift", "unpaired", "noise"), 1e30 / 3)
    longest = Difference(key="\x01" * MAX_KEY_LENGTH, measure=Measure.PRESENCE, member="m" * 63, rows=10**9, **sums)
    differences = tuple(longest.model_copy(update={"label": label}) for label in range(MAX_DIFFERENCES))
    table.add(0, "key", AnalysisSums(differences=differences))
    assert table.read("key").differences == differences
