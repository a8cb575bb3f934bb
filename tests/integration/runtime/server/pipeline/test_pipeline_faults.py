"""Killing and stopping processes under load causes no wrong output, no hang and no leaked process."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.dispatch.port import OutcomeKind
from support.suspension import HOUR_MS

DIED = "died or hung on this request"
STOPS_PROCESS = -7777.0
GATED_MODEL = """
import os, pathlib, signal, time
import numpy as np

def wait_for_gate():
    while pathlib.Path({gate!r}).exists():
        time.sleep(0.01)

class Model:
    inputs = {{"x": ("FP32", [4])}}
    outputs = {{"y": ("FP32", [3])}}

    def load(self, context):
        wait_for_gate()

    def predict(self, inputs):
        wait_for_gate()
        if (inputs["x"] == {stops_process}).any():
            os.kill(os.getpid(), signal.SIGSTOP)
        return {{"y": (inputs["x"].mean(axis=1, keepdims=True, dtype="f8") + np.arange(3) / 3).astype("f4")}}
"""


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    return tmp_path / "gate"


def close_gate(gate: Path) -> None:
    gate.touch()


def open_gate(gate: Path) -> None:
    gate.unlink()


def gate_first_member(config: RuntimeConfig, gate: Path) -> RuntimeConfig:
    """Replace the first simulated member by an equal model that neither loads nor predicts while `gate` exists."""
    code = GATED_MODEL.format(gate=str(gate), stops_process=STOPS_PROCESS)
    path = gate.with_name("gated.py")
    path.write_text(code)
    document = config.model_dump(by_alias=True)
    document["members"][0]["model"] = {
        "uri": path.as_uri(),
        "format": "Python",
        "className": "Model",
        "allowCode": True,
        "sha256": hashlib.sha256(code.encode()).hexdigest(),
    }
    simulated_device, *others = document["devices"]
    cpu = {"kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [min(os.sched_getaffinity(0))]}
    document["devices"] = [cpu | {"name": simulated_device["name"]}, *others]
    return RuntimeConfig.model_validate(document)


class Load:
    """Clients that send requests continuously and check every response while the script injects faults."""

    def __init__(self, client: Any, clients: int = 8) -> None:
        self.client = client
        self.answers = 0
        self.failures: list[dict[str, str]] = []
        self.stop = False
        self.tasks = [asyncio.create_task(self.ask(np.random.default_rng(i))) for i in range(clients)]

    async def ask(self, random: np.random.Generator) -> None:
        while not self.stop:
            values = self.client.rows(int(random.integers(1, 13)))
            answer = await self.client.ask(values)
            if answer.outcome.answered:
                np.testing.assert_allclose(answer.output, self.client.expected(values), rtol=1e-6)
            else:
                # Only a request that was in flight during two crashes may fail, and the error says so.
                assert answer.outcome.verdict is OutcomeKind.MEMBER_FAILED
                self.failures.append(answer.outcome.missing)
            self.answers += 1

    async def some_more(self) -> None:
        enough = self.answers + 40
        await self.client.until(lambda: self.answers >= enough or any(task.done() for task in self.tasks))
        for task in self.tasks:
            if task.done():
                await task

    async def end(self) -> None:
        self.stop = True
        await asyncio.gather(*self.tasks)
        await self.client.settled()
        await self.client.ask_and_check(self.client.batcher.max_rows)


def ensemble(simulated: Callable[..., Any], seconds: float = 0.001, copies: float = 0.0, **serving: Any) -> Any:
    cells = [("s0", "alone", 8), ("s1", "parallel", 3), ("s2", "parallel", 16)]
    return simulated(["alone", "parallel"], cells, seconds, copies, serving={"queueRows": 512, **serving})


async def kill_one_by_one(client: Any) -> list[dict[str, str]]:
    load = Load(client)
    for role in ("alone", "parallel", "combiner", "alone", "combiner"):
        await load.some_more()
        pid = client.kill(role)
        await client.back(role, pid)
    await load.some_more()
    await load.end()
    assert client.cells("alone")[0].restarts == 2
    return load.failures


@pytest.mark.parametrize(("hosting", "copies"), [("PerCell", 0.0), ("PerDevice", 0.0), ("PerDevice", 0.0005)])
def test_requests_survive_process_death(
    run: Callable[..., Any], simulated: Callable[..., Any], hosting: str, copies: float
) -> None:
    """Devices that overlap transfers have several batches in flight."""
    assert run(ensemble(simulated, copies=copies, hosting=hosting), "kill_one_by_one") == []


async def kill_at_random(client: Any) -> list[dict[str, str]]:
    random = np.random.default_rng(3)
    load = Load(client)
    for _ in range(25):
        await asyncio.sleep(random.random() * 0.1)
        for role in random.choice(["alone", "parallel", "combiner"], size=2):
            if pid := client.pid(role):
                with contextlib.suppress(ProcessLookupError):  # killed a moment ago, and not replaced yet
                    os.kill(pid, signal.SIGKILL)
    await client.until(lambda: client.batcher.health().ready)
    await load.some_more()
    await load.end()
    return load.failures


def test_outputs_stay_correct_under_random_kills(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    failures = run(ensemble(simulated), "kill_at_random")
    assert all(reason.startswith(DIED) for failure in failures for reason in failure.values()), failures


async def keep_down(client: Any, member: str, gate: Path) -> None:
    """Kill the process of a gated member, whose replacement is not ready until `gate` is removed."""
    close_gate(gate)
    client.kill(member)
    await client.until(lambda: client.cells(member)[0].state != "Ready")


async def health_during_crashes(client: Any, gate: Path) -> None:
    health = client.batcher.health()
    assert health.ready and health.reason == ""
    await keep_down(client, "alone", gate)
    health = client.batcher.health()
    assert not health.ready
    assert health.reason == "no cell is ready for alone"
    assert {cell.member: cell.state for cell in health.cells}["parallel"] == "Ready"
    late = asyncio.create_task(client.ask_and_check(3))
    await client.until(lambda: client.batcher.health().queue_rows["alone"] == 3)
    open_gate(gate)
    await client.until(lambda: client.batcher.health().ready)
    await late
    pid = client.kill("combiner")
    await client.until(lambda: not client.batcher.health().ready or client.pid("combiner") not in (0, pid))
    await client.back("combiner", pid)


def test_health_reports_missing_workers(run: Callable[..., Any], simulated: Callable[..., Any], gate: Path) -> None:
    run(gate_first_member(ensemble(simulated), gate), "health_during_crashes", gate)


async def without_a_member(client: Any, gate: Path) -> None:
    await keep_down(client, "gone", gate)
    for _ in range(60):  # far more than the pipeline holds
        await client.until(lambda: client.batcher.in_flight < 8)  # the supervisor may be a little late
        answer = await client.ask_and_check(2, min_members=1, deadline=0.01)
        assert list(answer.outcome.missing) == ["gone"]
    await client.settled()


def test_quorum_requests_do_not_accumulate_behind_dead_member(
    run: Callable[..., Any], simulated: Callable[..., Any], gate: Path
) -> None:
    config = simulated(["gone", "there"], serving={"queueRequests": 8, "queueRows": 64})
    run(gate_first_member(config, gate), "without_a_member", gate)


async def kill_own_gateway(client: Any) -> str:
    if client.life <= 2:
        await Load(client).some_more()
        if client.life == 2:  # and one that holds work at the same time
            client.kill("parallel")
            client.kill("alone")
        os.kill(os.getpid(), signal.SIGKILL)
    await client.settled()  # the rows of the dead gateway's requests are freed
    load = Load(client)
    await load.some_more()
    await load.end()
    return "alive"


def test_restarted_gateway_starts_clean(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    assert run(ensemble(simulated, seconds=0.02), "kill_own_gateway") == "alive"


async def killed_behind_a_slow_batch(client: Any, gate: Path) -> tuple[bool, int, int]:
    started = client.batcher._arena.batch_started
    if client.life == 1:
        close_gate(gate)
        for _ in range(2):
            client.submit(client.rows(3))
        await client.until(lambda: started[0])
        os.kill(os.getpid(), signal.SIGKILL)
    same_batch, held = bool(started[0]), client.batcher.in_flight
    rest = client.batcher.max_rows - 6
    # All free rows, while the slow cell still holds those of the dead gateway.
    request = asyncio.create_task(client.ask_and_check(rest))
    await client.until(lambda: client.batcher.in_flight == held + 1)
    open_gate(gate)
    await request
    await client.settled()
    await client.ask_and_check(client.batcher.max_rows)
    return same_batch, held, client.cells("slow")[0].restarts


@pytest.mark.extended
def test_restarted_gateway_does_not_wait_for_running_batch(
    run: Callable[..., Any], simulated: Callable[..., Any], gate: Path
) -> None:
    config = simulated(["slow", "quick"], serving={"queueRows": 16, "memberTimeoutMs": HOUR_MS})
    assert run(gate_first_member(config, gate), "killed_behind_a_slow_batch", gate) == (True, 2, 0)


async def send_forever(client: Any) -> None:
    load = Load(client)
    await load.some_more()
    client.tell("under load")
    await asyncio.gather(*load.tasks)


def test_no_process_outlives_killed_supervisor(start: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    running = start(ensemble(simulated), "send_forever")
    assert running.hear() == "under load"
    assert len(running.processes()) == 6  # supervisor, gateway, combiner, three cells
    running.kill()
    running.assert_gone()
    assert running.exit_code() == -signal.SIGKILL


async def one_slow_request(client: Any, gate: Path) -> str:
    close_gate(gate)
    sent = asyncio.create_task(client.ask_and_check(3))
    await client.until(lambda: client.batcher._arena.batch_started[0])
    client.tell("sent")
    await sent
    return "answered"


@pytest.mark.parametrize("whole_group", [False, True], ids=["supervisor", "whole group"])
def test_sigterm_drains_in_flight_requests(
    start: Callable[..., Any], simulated: Callable[..., Any], gate: Path, whole_group: bool
) -> None:
    config = simulated(["a"], serving={"drainMs": HOUR_MS, "memberTimeoutMs": HOUR_MS})
    running = start(gate_first_member(config, gate), "one_slow_request", gate)
    assert running.hear() == "sent"
    if whole_group:
        os.killpg(running.process.pid, signal.SIGTERM)
    else:
        running.kill(signal.SIGTERM)
    running.wait_for_log("stopping")
    open_gate(gate)
    assert running.hear() == "answered"
    assert running.exit_code() == 0, running.log()
    running.assert_gone()


async def never_done(client: Any) -> None:
    client.tell("ready")
    await asyncio.Event().wait()


def test_drain_ends_at_its_timeout(start: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    running = start(simulated(["a"], serving={"drainMs": 100}), "never_done")
    assert running.hear() == "ready"
    running.kill(signal.SIGTERM)
    assert running.exit_code() == 0, running.log()
    running.assert_gone()


async def stopped_in_a_batch(client: Any) -> dict[str, str]:
    """The request stops the member's process, and then its replacement."""
    poor = asyncio.create_task(client.ask(np.full((2, 4), STOPS_PROCESS, "f4")))
    await client.until(lambda: client.batcher._arena.batch_started[0] or poor.done())
    later = asyncio.create_task(client.ask_and_check(2))
    answer = await poor
    assert answer.outcome.verdict is OutcomeKind.MEMBER_FAILED
    await later
    await client.ask_and_check(5)
    return answer.outcome.missing


def test_hung_process_is_replaced(run: Callable[..., Any], simulated: Callable[..., Any], gate: Path) -> None:
    config = simulated(["a", "b"], serving={"memberTimeoutMs": 1000})
    assert run(gate_first_member(config, gate), "stopped_in_a_batch") == {"a": DIED}


async def stopped_while_idle(client: Any, role: str) -> None:
    await client.ask_and_check(2)
    await client.back(role, client.kill(role, signal.SIGSTOP))
    await client.ask_and_check(2)


@pytest.mark.parametrize("role", ["a", "combiner"])
def test_stopped_idle_process_is_replaced(run: Callable[..., Any], simulated: Callable[..., Any], role: str) -> None:
    run(simulated(serving={"memberTimeoutMs": 300}), "stopped_while_idle", role)


async def dead_combiner(client: Any) -> None:
    """A request times out while the combiner is stopped; serving resumes when it is killed."""
    stopped = client.kill("combiner", signal.SIGSTOP)
    answer = await client.ask(client.rows(2), timeout=0.3)
    assert answer.outcome.verdict is OutcomeKind.TIMED_OUT
    late = asyncio.create_task(client.ask_and_check(2))
    expiring = asyncio.create_task(client.ask_and_check(2, min_members=1, deadline=0.1))
    # The stopped combiner has read neither the cancellation nor the expired deadline.
    await client.until(lambda: len(client.batcher._arena.controls[0]) >= 2)
    os.kill(stopped, signal.SIGKILL)
    await late
    await expiring
    await client.settled()


def test_request_times_out_while_combiner_is_stopped(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    run(simulated(serving={"memberTimeoutMs": HOUR_MS}), "dead_combiner")
