import asyncio
import importlib
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.controller.decision import (
    ClusterState,
    Decision,
    Shortage,
)
from ensemble_operator.controller.planning_process import (
    DecisionError,
    Delta,
    PlanningProcess,
    apply_delta,
    compute_delta,
    diff_fields,
    patch_fields,
)
from support.testbed.processes import wait_for

MAPPINGS = st.dictionaries(st.integers(0, 5), st.text(max_size=2), max_size=6)


@given(st.lists(MAPPINGS, max_size=5))
def test_applying_deltas_reproduces_the_mapping(states):
    mirror, before = {}, {}
    for state in states:
        apply_delta(mirror, compute_delta(before, state))
        before = state
        assert mirror == state


@given(MAPPINGS)
def test_unchanged_mapping_has_an_empty_delta(state):
    assert not compute_delta(state, dict(state)).changed


def test_only_changed_entries_are_sent_and_others_keep_their_identity():
    before = ClusterState(reached={"a": (1.0, 0.5), "b": (1.0,)}, profiling_failures={("a", "pod"): "full"})
    now = ClusterState(
        reached={"a": (1.0, 0.5), "c": (1.0,)}, profiling_failures=dict(before.profiling_failures), pool_shapes="{}"
    )

    changes = diff_fields(before, now)
    patched = patch_fields(before, changes)

    assert changes == {"reached": Delta({"c": (1.0,)}, ("b",)), "pool_shapes": "{}"}
    assert patched == now and patched.reached["a"] is before.reached["a"]
    assert "b" in before.reached


@pytest.fixture
def deciders(monkeypatch):
    """Return a module of stand-in schedulers that the child process can import."""
    monkeypatch.syspath_prepend(Path(__file__).parents[3])
    return importlib.import_module("support.sample_deciders")


@pytest.mark.lengthy
def test_child_process_sees_the_full_state(deciders):
    async def scenario():
        worker = PlanningProcess(deciders.echo_failures)
        try:
            for names in ("ab", "ac"):
                state = ClusterState(profiling_failures={("n", name): name for name in names})
                expected = {("n", name): Decision(shortage=Shortage(2 * name)) for name in names}
                assert (await worker.decide(state, 10)).ensembles == expected
        finally:
            worker.close()

    asyncio.run(scenario())


@pytest.mark.lengthy
def test_close_kills_the_child_process(deciders):
    async def scenario():
        worker = PlanningProcess(deciders.report_pid)
        pid = int((await worker.decide(ClusterState(), 10)).overview.pool_shapes)
        assert pid != os.getpid()
        worker.close()
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)

    asyncio.run(scenario())


@pytest.mark.lengthy
def test_next_call_succeeds_after_an_error_or_exit(deciders):
    async def scenario():
        for failure in ("raise", "exit"):
            worker = PlanningProcess(deciders.fail_on_request)
            try:
                with pytest.raises(DecisionError):
                    await worker.decide(ClusterState(pool_shapes=failure), 10)
                assert (await worker.decide(ClusterState(), 10)).overview.pool_shapes == "alive"
            finally:
                worker.close()

    asyncio.run(scenario())


@pytest.mark.lengthy
def test_event_loop_runs_during_planning(deciders, tmp_path):
    async def scenario():
        worker = PlanningProcess(deciders.plan_until_released)
        try:
            gate = tmp_path / "gate"
            planning = asyncio.create_task(worker.decide(ClusterState(pool_shapes=str(gate)), 10))
            await asyncio.to_thread(wait_for, gate.exists, "the start of planning")
            assert not planning.done()
            gate.unlink()
            await planning
        finally:
            worker.close()

    asyncio.run(scenario())
