import asyncio
import importlib
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.controller.decision import ClusterState, Decision
from ensemble_operator.controller.planning_process import (
    DecisionError,
    Delta,
    PlanningProcess,
    apply_delta,
    compute_delta,
    diff_fields,
    patch_fields,
)

MAPPINGS = st.dictionaries(st.integers(0, 5), st.text(max_size=2), max_size=6)


@given(st.lists(MAPPINGS, max_size=5))
def test_who_follows_the_differences_has_the_same(states):
    mirror, before = {}, {}
    for state in states:
        apply_delta(mirror, compute_delta(before, state))
        before = state
        assert mirror == state


@given(MAPPINGS)
def test_nothing_travels_when_nothing_changed(state):
    assert not compute_delta(state, dict(state)).changed


def test_only_changed_entries_are_sent_and_the_others_keep_their_identity():
    before = ClusterState(reached={"a": (1.0, 0.5), "b": (1.0,)}, rejections={("a", "node"): "full"})
    now = ClusterState(reached={"a": (1.0, 0.5), "c": (1.0,)}, rejections=dict(before.rejections), pool_shapes="{}")

    changes = diff_fields(before, now)
    patched = patch_fields(before, changes)

    assert changes == {"reached": Delta({"c": (1.0,)}, ("b",)), "pool_shapes": "{}"}
    assert patched == now and patched.reached["a"] is before.reached["a"]
    assert "b" in before.reached


@pytest.fixture
def deciders(monkeypatch):
    """Functions of a module that other processes can import too."""
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return importlib.import_module("support.sample_deciders")


def test_the_worker_decides_on_the_whole_state_though_only_changes_travel(deciders):
    async def snapshot():
        worker = PlanningProcess(deciders.echo_failures)
        try:
            for names in ("ab", "ac"):
                state = ClusterState(profiling_failures={("n", name): name for name in names})
                expected = {("n", name): Decision(waiting=2 * name) for name in names}
                assert (await worker.decide(state, 10)).ensembles == expected
        finally:
            worker.close()

    asyncio.run(snapshot())


def test_it_is_another_process_and_ends_with_close(deciders):
    async def snapshot():
        worker = PlanningProcess(deciders.report_pid)
        pid = int((await worker.decide(ClusterState(), 10)).overview.notes[0])
        assert pid != os.getpid()
        worker.close()
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)

    asyncio.run(snapshot())


def test_after_a_failure_or_a_death_the_next_question_is_answered(deciders):
    async def snapshot():
        for failure in ("raise", "exit"):
            worker = PlanningProcess(deciders.fail_on_request)
            try:
                with pytest.raises(DecisionError):
                    await worker.decide(ClusterState(pool_shapes=failure), 10)
                assert (await worker.decide(ClusterState(), 10)).overview.notes == ("alive",)
            finally:
                worker.close()

    asyncio.run(snapshot())


def test_the_event_loop_turns_while_the_worker_thinks(deciders):
    async def snapshot():
        worker = PlanningProcess(deciders.plan_slowly)
        try:
            thinking = asyncio.create_task(worker.decide(ClusterState(), 10))
            turns = 0
            while not thinking.done():
                await asyncio.sleep(0.01)
                turns += 1
            assert turns > 5
        finally:
            worker.close()

    asyncio.run(snapshot())
