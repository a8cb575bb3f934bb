"""A process whose member has lost its GPU context is replaced."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any

import numpy as np

from ensemble_runtime.server.dispatch.port import OutcomeKind
from support.suspension import HOUR_MS, suspended

ENDS_CONTEXT, BREAKS, LACKS_MEMORY = -8.0, -9.0, -10.0
ASSERT = "member 'fragile' has lost its GPU: "


def rows(client: Any, mood: float | None = None) -> np.ndarray:
    values: np.ndarray = client.rows(2)
    if mood is not None:
        values[-1, 0] = mood
    return values


async def check(client: Any, values: np.ndarray) -> None:
    answer = await client.ask(values)
    assert answer.outcome.verdict is OutcomeKind.COMPLETE, answer.outcome
    np.testing.assert_array_equal(answer.output, values[:, :3])


async def lose_the_context(client: Any) -> list[str]:
    """Destroy the context with one request while others wait; return its error and the health afterwards."""
    moods = (None, ENDS_CONTEXT, None, None)
    pid = client.pid("fragile")
    first, poor, *others = (asyncio.create_task(client.ask(rows(client, mood))) for mood in moods)
    await client.until(lambda: client.pid("fragile") not in (0, pid))
    with suspended(client.pid("forge")):  # a second restart would clear the error
        outcome = (await poor).outcome
        reason = client.batcher.health().reason
    answers = await asyncio.gather(first, *others)
    assert all(answer.outcome.verdict is OutcomeKind.COMPLETE for answer in answers), answers
    assert client.cells("fragile")[0].restarts == 2
    await check(client, rows(client))
    await client.settled()
    return [outcome.missing["fragile"], reason]


def test_lost_context_restarts_process_and_fails_one_request(
    run: Callable[..., Any], on_cores: Callable[..., Any]
) -> None:
    config = on_cores({"fragile": {"file": "fragile"}}, serving={"memberTimeoutMs": HOUR_MS, "timeoutMs": 120_000})
    answer, health = run(config, "lose_the_context")
    assert answer.startswith(f"died or hung on this request ({ASSERT}")
    assert "device-side assert triggered" in answer
    assert health.startswith(f"no cell is ready for fragile ({ASSERT}")


async def lack_memory(client: Any) -> str:
    pid = client.pid("fragile")
    answer = await client.ask(rows(client, LACKS_MEMORY))
    await check(client, rows(client))
    assert client.pid("fragile") == pid
    return answer.outcome.missing["fragile"]


def test_out_of_memory_error_does_not_restart_process(run: Callable[..., Any], on_cores: Callable[..., Any]) -> None:
    assert run(on_cores({"fragile": {"file": "fragile"}}), "lack_memory").startswith("raised an error (")


async def one_of_two_is_broken(client: Any) -> tuple[int, int]:
    """Return the batch counts of the healthy and the broken cell under several clients."""
    failed = await client.ask(rows(client, BREAKS))
    assert failed.outcome.verdict is OutcomeKind.MEMBER_FAILED

    async def go_on() -> None:
        for _ in range(40):
            await client.ask(rows(client))

    before = {cell.device: cell.batches for cell in client.cells("failing")}
    await asyncio.gather(*(go_on() for _ in range(4)))
    broken, sound = sorted(client.cells("failing"), key=lambda cell: -cell.errors)
    assert sound.errors == 0
    return sound.batches - before[sound.device], broken.batches - before[broken.device]


def test_failing_cell_leaves_work_to_other_cells(run: Callable[..., Any], on_cores: Callable[..., Any]) -> None:
    usable = os.sched_getaffinity(0)
    devices = [
        {"name": name, "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [core]}
        for name, core in (("first", min(usable)), ("last", max(usable)))
    ]
    cells = [{"device": device["name"], "member": "failing", "batchSize": 2} for device in devices]
    sound, broken = run(
        on_cores({"failing": {"file": "failing"}}, devices=devices, cells=cells), "one_of_two_is_broken"
    )
    assert broken < sound / 2
