"""The combiner counts a timeout as a lost wake-up only if a cell has finished reporting without waking it."""

from __future__ import annotations

import pytest

from ensemble_runtime.server.shm import member_queue
from ensemble_runtime.server.shm.codes import NORMAL
from ensemble_runtime.server.shm.doorbells import Doorbell, ring, wait_for_ring_timeout
from ensemble_runtime.server.shm.member_queue import QueueConsumer, wait_for_reports
from support.stepped_pipeline import arena_of, make_config, push


@pytest.mark.parametrize(
    ("rings", "finishes", "lost"),
    [(False, True, 1), (True, True, 0), (False, False, 0)],
    ids=["cell omits the ring", "ring races the timeout", "cell is delayed before the ring"],
)
def test_combiner_counts_only_missing_wakeups(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, rings: bool, finishes: bool, lost: int
) -> None:
    with arena_of(make_config()) as (arena, doorbells):
        consumer = QueueConsumer(arena, 0)
        push(arena.queues[0][NORMAL], [(0, 0, 1, 0)])

        def report_just_after_timeout(seconds: float, doorbell: Doorbell) -> bool:
            was_rung = wait_for_ring_timeout(seconds, doorbell)
            if count := consumer.take():
                consumer.report_arrived(count)
                if rings:
                    ring(doorbell)
                if finishes:
                    consumer.mark_announced()
            return was_rung

        monkeypatch.setattr(member_queue, "wait_for_ring_timeout", report_just_after_timeout)
        wait_for_reports(arena, doorbells.combiner, 0.001)
        assert sum(arena.lost_wakeups) == caplog.messages.count("lost wake-up") == lost
