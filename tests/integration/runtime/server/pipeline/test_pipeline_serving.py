"""The pipeline in real processes on simulated devices, without faults."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.dispatch.port import OutcomeKind, OverloadedError, RequestTooLargeError
from support.suspension import HOUR_MS, suspended, wait_until_asleep

PATIENT = {"memberTimeoutMs": HOUR_MS}
LATE = "did not answer in time"


def stall_larger_batches(config: Any) -> Any:
    """Let member a take no time for a batch of one row, and an hour for more."""
    document = config.model_dump()
    for device in document["devices"]:
        device["seconds"] = {"a": {1: 0.0, 2: 3600.0}}
    return config.model_validate(document)


async def mixed_requests(client: Any) -> dict[str, int]:
    random = np.random.default_rng(1)

    async def one_client() -> None:
        for _ in range(12):
            await client.ask_and_check(int(random.integers(1, 41)), priority=int(random.integers(0, 2)))

    await asyncio.gather(*(one_client() for _ in range(16)))
    await client.settled()
    rows = {member.name: sum(cell.rows for cell in client.cells(member.name)) for member in client.config.members}
    assert len(set(rows.values())) == 1, f"every member sees every row once: {rows}"
    return {f"{cell.device}/{cell.member}": cell.batches for cell in client.batcher.health().cells}


@pytest.mark.parametrize("hosting", ["PerCell", "PerDevice"])
def test_every_row_returns_to_its_own_request(
    run: Callable[..., Any], simulated: Callable[..., Any], hosting: str
) -> None:
    cells = [("s0", "a", 3), ("s1", "a", 16), ("s1", "b", 64), ("s0", "c", 5), ("s2", "a", 7)]
    config = simulated(["a", "b", "c"], cells, 0.0005, serving={"hosting": hosting, "queueRows": 2048})
    batches = run(config, "mixed_requests")
    # A cell always yields to a member with a larger backlog on its device.
    idle = [cell for cell, count in batches.items() if not count]
    assert not idle or idle == ["s0/a"], f"a cell stood idle: {batches}"


async def every_process(client: Any) -> int:
    def ready() -> set[int]:
        return {cell.pid for cell in client.batcher.health().cells if cell.state == "Ready"}

    await client.until(lambda: len(ready()) == len(client.config.cells))
    await client.ask_and_check(40)
    return len(ready())


@pytest.mark.parametrize("devices", [50, pytest.param(130, marks=pytest.mark.slow)])
@pytest.mark.extended
def test_hundreds_of_prediction_processes_serve(
    run: Callable[..., Any], simulated: Callable[..., Any], devices: int
) -> None:
    cells = [(f"s{i}", name, 8) for i in range(devices) for name in "abcd"]
    assert run(simulated(["a", "b", "c", "d"], cells, serving={"hosting": "PerCell"}), "every_process") == 4 * devices


async def compete_for_busy_device(client: Any) -> None:
    """At any speed, c may take the busy device only when the backlog of a has shrunk to its own."""
    many, few = 60, 12
    backlogs = {"a": 8 * many, "b": 8 * many, "c": 8 * few}
    # No process may compare the backlogs while they are still growing.
    with ExitStack() as stack:
        for pid in {cell.pid for cell in client.batcher.health().cells}:
            stack.enter_context(suspended(pid))
        submitted = [client.submit(client.rows(8), only=("a", "b"), min_members=2) for _ in range(many)]
        submitted += [client.submit(client.rows(8), only=("c",), min_members=1) for _ in range(few)]
        await client.until(lambda: client.batcher.health().queue_rows == backlogs)

    def has_finished() -> bool:
        batches_of_c = client.cells("c")[0].batches  # first, because both counters grow
        assert batches_of_c == 0 or client.cells("a")[0].batches >= many - few - 1
        return all(future.done() for _, future in submitted)

    await client.until(has_finished)
    assert all(future.result().verdict is OutcomeKind.COMPLETE for _, future in submitted)


@pytest.mark.parametrize("hosting", ["PerCell", "PerDevice"])
def test_member_runs_on_the_less_busy_device(
    run: Callable[..., Any], simulated: Callable[..., Any], hosting: str
) -> None:
    cells = [("busy", "a", 8), ("busy", "b", 8), ("busy", "c", 8), ("free", "c", 8)]
    seconds = {"a": 0.004, "b": 0.004, "c": 0.02}
    serving = {"hosting": hosting, "queueRows": 1024, **PATIENT}
    # After this timeout, a waiter takes the device out of turn, in case the process that should wake it has died.
    constants = {"ensemble_runtime.server.cells.device_turns._TIMEOUT": 3600.0}
    run(simulated(["a", "b", "c"], cells, seconds, serving=serving), "compete_for_busy_device", constants=constants)


async def open_descriptors(client: Any) -> int:
    await client.ask_and_check(1)
    return sum(descriptors(cell.pid) for cell in client.batcher.health().cells)


def descriptors(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def test_sharing_a_device_needs_no_descriptor_per_process(
    run: Callable[..., Any], simulated: Callable[..., Any]
) -> None:
    few, many = (
        run(simulated(names := [f"m{i}" for i in range(count)], [("s0", m, 8) for m in names]), "open_descriptors")
        for count in (3, 12)
    )
    assert many == 4 * few


async def full_pipeline(client: Any) -> None:
    batcher, shape = client.batcher, [(4,)]
    leases = [batcher.lease(1, shape) for _ in range(4)]
    with pytest.raises(OverloadedError) as refused:
        batcher.lease(1, shape)
    assert refused.value.retry_after > 0
    with pytest.raises(RequestTooLargeError):  # a permanent error, not overload
        batcher.lease(17, shape)
    for lease in leases:
        batcher.release(lease)
    whole = batcher.lease(16, shape)
    with pytest.raises(OverloadedError):
        batcher.lease(1, shape)
    batcher.release(whole)
    assert batcher.in_flight == 0
    await asyncio.gather(*(client.ask_and_check(4) for _ in range(4)))


def test_full_pipeline_rejects_requests_and_recovers(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    run(simulated(serving={"queueRequests": 4, "queueRows": 16}), "full_pipeline")


async def late_members(client: Any) -> None:
    async def ask(seconds: float, **options: Any) -> Any:
        """Let `seconds` pass after the fast member has responded."""
        return await client.advance_after("fast", seconds, client.ask(client.rows(3), **options))

    async def ask_and_check(seconds: float, **options: Any) -> Any:
        return await client.advance_after("fast", seconds, client.ask_and_check(3, **options))

    with suspended(client.pid("slow")):
        answer = await ask(1.1, timeout=1)
        assert answer.outcome.verdict is OutcomeKind.TIMED_OUT
        assert answer.outcome.missing == {"slow": LATE}

        partial = await ask_and_check(0.2, min_members=1, deadline=0.1)
        assert partial.outcome.verdict is OutcomeKind.PARTIAL
        assert partial.outcome.missing == {"slow": LATE}
        assert set(partial.members) == {"fast"}

        # A deadline later than the timeout takes effect at the timeout.
        partial = await ask_and_check(1.1, min_members=1, deadline=60, timeout=1)
        assert partial.outcome.missing == {"slow": LATE}

        # The time to receive the body counts towards both limits, and here uses them up.
        answer = await client.ask(client.rows(3), timeout=3600, age=3601.0)
        assert answer.outcome.verdict is OutcomeKind.TIMED_OUT
        partial = await client.ask_and_check(3, min_members=1, deadline=600, age=601.0, timeout=3600)
        assert partial.outcome.missing == {"slow": LATE}

        # A quorum of two is not met if only one member meets the deadline.
        impatient = asyncio.create_task(client.ask(client.rows(3), min_members=2, deadline=60, timeout=0.1))
        patient = asyncio.create_task(client.ask_and_check(3, min_members=2, deadline=0.1, timeout=3600))
        while not impatient.done():
            await asyncio.wait([impatient], timeout=0.01)
            client.clock.advance(0.1)
        assert impatient.result().outcome.verdict is OutcomeKind.TIMED_OUT
        await client.until(lambda: not len(client.batcher._arena.controls[0]))  # the combiner knows of the deadline
        assert not patient.done()
    assert (await patient).outcome.verdict is OutcomeKind.COMPLETE
    await client.settled()


def test_late_members_are_named_or_left_out(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    run(simulated(["fast", "slow"], serving=PATIENT), "late_members")


async def cancel_some(client: Any) -> int:
    random = np.random.default_rng(2)
    cancelled = 0

    async def one_client() -> None:
        nonlocal cancelled
        for _ in range(40):
            if random.random() < 0.5:
                await client.ask_and_check(int(random.integers(1, 12)))
                continue
            lease, future = client.submit(client.rows(int(random.integers(1, 12))))
            for _ in range(int(random.integers(0, 6))):
                await asyncio.sleep(0)
            if random.random() < 0.7:
                await asyncio.sleep(random.random() * 0.004)
            cancelled += not future.done()
            client.batcher.cancel(lease)
            assert client.batcher.in_flight >= 0

    await asyncio.gather(*(one_client() for _ in range(8)))
    await client.settled()
    await client.ask_and_check(client.batcher.max_rows)  # every row is free again
    return cancelled


def test_cancelled_requests_free_their_rows(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    cells = [("s0", "a", 3), ("s1", "a", 8), ("s1", "b", 64)]
    config = simulated(["a", "b"], cells, 0.0005, serving={"queueRows": 256})
    assert run(config, "cancel_some") > 20


async def delayed_batches(client: Any) -> None:
    def batches() -> int:
        return sum(cell.batches for cell in client.cells("a"))

    async with asyncio.timeout(5):  # half the delay
        await client.ask_and_check(8)  # full: there is nothing to wait for
        assert batches() == 1
        await asyncio.gather(client.ask_and_check(4), client.ask_and_check(4))
        assert batches() == 2
        first = asyncio.create_task(client.ask_and_check(6))
        await client.until(lambda: client.batcher.health().queue_rows["a"] == 6)
        wait_until_asleep(client.pid("a"))
        assert batches() == 2
        await client.ask_and_check(2)
        await first
        assert batches() == 3


def test_batch_delay_ends_when_the_batch_is_full(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    run(simulated(["a"], serving={"batchDelayMs": 10_000}), "delayed_batches")


async def two_at_once(client: Any, is_staggered: bool) -> None:
    """Both cells must start a batch, although neither ever finishes one."""
    arena = client.batcher._arena
    await client.ask_and_check(1)
    await client.until(lambda: all(arena.idle))
    client.submit(client.rows(2))
    if is_staggered:
        await client.until(lambda: any(arena.batch_started))
    client.submit(client.rows(2))
    await client.until(lambda: all(arena.batch_started))


@pytest.mark.parametrize("is_staggered", [False, True], ids=["together", "staggered"])
def test_members_do_not_run_in_lockstep(
    run: Callable[..., Any], simulated: Callable[..., Any], is_staggered: bool
) -> None:
    config = simulated(["a"], [("s0", "a", 64), ("s1", "a", 64)], serving=PATIENT)
    run(stall_larger_batches(config), "two_at_once", is_staggered)


async def one_priority_request(client: Any) -> None:
    """The earlier requests never finish, so the urgent one gets a response only if it goes first."""

    def count_queued_rows() -> int:
        return client.batcher.health().queue_rows["a"]

    with suspended(client.pid("a")):
        for _ in range(10):
            client.submit(client.rows(2))
        await client.until(lambda: count_queued_rows() == 20)
        urgent = asyncio.create_task(client.ask_and_check(1, priority=1))
        await client.until(lambda: count_queued_rows() == 21)
    await urgent


def test_priority_requests_overtake_others(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    run(stall_larger_batches(simulated(["a"], [("s0", "a", 2)], serving=PATIENT)), "one_priority_request")


async def small_behind_large(client: Any) -> None:
    """The large request never finishes, so the small one gets a response only if it goes first."""

    def count_queued_rows() -> int:
        return client.batcher.health().queue_rows["a"]

    with suspended(client.pid("a")):
        client.submit(client.rows(2000))
        await client.until(lambda: count_queued_rows() == 2000)
        small = asyncio.create_task(client.ask_and_check(1))
        await client.until(lambda: count_queued_rows() == 2001)
    await small


def test_small_request_overtakes_a_large_one(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    run(stall_larger_batches(simulated(["a"], [("s0", "a", 2)], serving=PATIENT)), "small_behind_large")


async def shared_device(client: Any) -> float:
    started = asyncio.get_running_loop().time()
    await client.ask_and_check(1)
    return asyncio.get_running_loop().time() - started


@pytest.mark.parametrize("hosting", ["PerCell", "PerDevice"])
def test_simulated_device_runs_one_batch_at_a_time(
    run: Callable[..., Any], simulated: Callable[..., Any], hosting: str
) -> None:
    config = simulated(["a", "b"], [("s0", "a", 8), ("s0", "b", 8)], 0.1, serving={"hosting": hosting})
    assert run(config, "shared_device") >= 0.2


async def shadowed(client: Any) -> None:
    with suspended(client.pid("shadow")):
        await client.ask_and_check(3)
    await client.settled()
    assert client.cells("shadow")[0].rows == 3, "the shadow has not seen the request"
    with suspended(client.pid("shadow")):
        for _ in range(40):  # far more than the pipeline holds
            await client.ask_and_check(1)
    await client.settled()
    await client.ask_and_check(client.batcher.max_rows)


def test_shadow_does_not_delay_requests(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    members = ["a", {"name": "shadow", "shadow": True}]
    serving = PATIENT | {"queueRequests": 8, "queueRows": 64}
    run(simulated(members, [("s0", "a", 64), ("s1", "shadow", 4)], serving=serving), "shadowed")


async def outputs_of_members(client: Any) -> None:
    answer = await client.ask_and_check(5, disagreement=True)
    assert set(answer.members) == {"a", "b", "c"}
    # Columns 0, 1 and 2 are added to the same numbers: their variance is 2/3 everywhere.
    np.testing.assert_allclose(answer.disagreement["variance"], np.full(5, 2 / 3), rtol=1e-4)


def test_members_outputs_and_disagreement(run: Callable[..., Any], simulated: Callable[..., Any]) -> None:
    run(simulated(["a", "b", "c"]), "outputs_of_members")
