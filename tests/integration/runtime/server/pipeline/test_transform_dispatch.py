"""The transform dispatcher with real worker processes: results, limits, fairness and faults."""

from __future__ import annotations

import asyncio
import io
import os
import signal
import struct
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from PIL import Image

from ensemble_runtime.server.dispatch.cascade.pipeline import CascadePipeline
from ensemble_runtime.server.dispatch.port import (
    InferenceOutcome,
    OutcomeKind,
    OverloadedError,
    RequestOptions,
    RequestTooLargeError,
)
from ensemble_runtime.server.dispatch.transforms import scheduler
from support.sample_transforms import Action, compute_expected, declare, make_item
from support.suspension import HOUR_MS, suspended, wait_until_asleep

RAMP = [declare("Ramp")]
ITEM = [{"name": "x", "datatype": "FP32", "shape": [4]}]
FILE = {"datatype": "BYTES", "shape": [], "mediaTypes": ["application/octet-stream"]}


class Stage:
    """A script's interface to the stage."""

    def __init__(self, client: Any, rows: Any = None) -> None:
        self.client = client
        self.pipeline = client.dispatcher.wrap(rows or client.batcher.current)
        self.offset = (len(client.config.members) - 1) / 2

    def submit(self, *items: np.ndarray, **options: Any) -> tuple[Any, asyncio.Future[InferenceOutcome]]:
        lease = self.pipeline.lease(len(items), [(4,)])
        lease.input(0)[:] = np.stack(items).tobytes()
        return lease, self.submit_lease(lease, **options)

    def submit_lease(self, lease: Any, **options: Any) -> asyncio.Future[InferenceOutcome]:
        future: asyncio.Future[InferenceOutcome] = asyncio.get_running_loop().create_future()
        self.pipeline.submit(lease, RequestOptions(**options), future.set_result)
        return future

    async def request(self, *items: np.ndarray, **options: Any) -> tuple[InferenceOutcome, np.ndarray | None]:
        lease, future = self.submit(*items, **options)
        outcome = await future
        outputs = np.array(lease.output(0)) if outcome.answered else None
        self.pipeline.release(lease)
        return outcome, outputs

    async def check(self, *items: np.ndarray, sign: int = 1, **options: Any) -> None:
        outcome, outputs = await self.request(*items, **options)
        assert outcome.verdict is OutcomeKind.COMPLETE, outcome
        np.testing.assert_allclose(sign * outputs, [compute_expected(item, self.offset) for item in items], rtol=1e-5)

    def workers(self) -> Any:
        return self.pipeline.health().transform_workers

    def count(self, counter: str) -> int:
        return sum(getattr(worker, counter) for worker in self.workers())

    async def settle(self) -> None:
        """Check that no row or item is left, and that all workers serve."""
        await self.client.settled()
        await self.client.until(lambda: all(worker.ready for worker in self.workers()))
        assert self.pipeline.health().in_flight == 0
        batcher = self.client.batcher
        batcher.cancel(batcher.lease(batcher.max_rows, [(4,)]))


async def serve_mixed_items(client: Any) -> None:
    stage = Stage(client)
    random = np.random.default_rng(0)

    async def send_requests() -> None:
        for _ in range(8):
            sizes = random.choice([1, 1, 2, 7, 90], random.integers(1, 4))
            await stage.check(*(make_item(random.integers(1000), rows) for rows in sizes))

    await asyncio.gather(*(send_requests() for _ in range(8)))
    assert all(worker.items and worker.rows and worker.busy_seconds > 0 for worker in stage.workers())

    # Rows of different items share batches.
    before = client.cells("a")[0]
    with suspended(client.pid("a")):
        requests = asyncio.gather(*(stage.check(make_item(value)) for value in range(64)))
        await client.until(lambda: client.batcher.health().queue_rows["a"] >= 3)
    await requests
    after = client.cells("a")[0]
    assert after.rows - before.rows == 64
    assert after.batches - before.batches <= 62

    # One member alone, after the outputs of the earlier rows.
    item = make_item(5, 3, Action.PROBE)
    _, outputs = await stage.request(item)
    np.testing.assert_allclose(outputs[0], compute_expected(item, 0.5) + 1 + np.arange(3) / 3, rtol=1e-5)
    await stage.settle()


@pytest.mark.parametrize("changes", [{}, {"serving": {"queueRows": 5}}], ids=["default", "tiny-arena"])
def test_each_item_gets_the_outputs_of_its_own_rows(run: Any, simulated: Any, changes: dict[str, Any]) -> None:
    run(simulated(seconds=0.001, transforms=RAMP, **changes), "serve_mixed_items")


async def fail_items(client: Any) -> None:
    stage = Stage(client)
    verdicts = {
        Action.REJECT: (OutcomeKind.BAD_ITEM, "x: got a bad item"),
        Action.REJECT_AS_LARGE: (OutcomeKind.ITEM_TOO_LARGE, "x: got a large item"),
        Action.RAISE_IN_MERGE: (OutcomeKind.TRANSFORM_FAILED, "KeyError"),
        Action.WRONG_SHAPE: (OutcomeKind.TRANSFORM_FAILED, "got the shape [5], expected [4]"),
        Action.CRASH: (OutcomeKind.BAD_ITEM, "crashed a transform worker twice"),
        Action.CRASH_IN_MERGE: (OutcomeKind.BAD_ITEM, "crashed a transform worker twice"),
        Action.KILL: (OutcomeKind.INTERRUPTED, "were killed"),
    }
    deaths = {Action.CRASH: 2, Action.CRASH_IN_MERGE: 2, Action.KILL: 3}
    for action, (verdict, message) in verdicts.items():
        restarts = stage.count("restarts")
        others = [asyncio.create_task(stage.check(make_item(value, 40))) for value in range(6)]
        await asyncio.sleep(0)
        outcome, _ = await stage.request(make_item(1, 3), make_item(2, 60, action))
        assert (outcome.verdict, outcome.item) == (verdict, 1), action
        assert message in outcome.message
        await asyncio.gather(*others)
        expected_restarts = restarts + deaths.get(action, 0)
        await client.until(lambda: stage.count("restarts") == expected_restarts)  # noqa: B023
        await stage.settle()
    assert stage.count("errors") == 4


@pytest.mark.parametrize("workers", [1, 2])
def test_a_bad_item_fails_alone(run: Any, simulated: Any, workers: int) -> None:
    run(simulated(seconds=0.001, transforms=RAMP, serving={"transformWorkers": workers}), "fail_items")


async def kill_workers(client: Any) -> None:
    stage = Stage(client)
    for role in ("transform", "combiner", "a"):
        rows = stage.count("rows")
        requests = asyncio.gather(*(stage.check(make_item(value, 150)) for value in range(3)))
        await client.until(lambda: stage.count("rows") > rows + 50)  # noqa: B023
        for pid in [worker.pid for worker in stage.workers()] if role == "transform" else [client.pid(role)]:
            os.kill(pid, signal.SIGKILL)
        await requests
        await stage.settle()
    await client.until(lambda: stage.count("restarts") == 2)


def test_items_survive_the_death_of_any_worker(run: Any, simulated: Any) -> None:
    run(simulated(seconds=0.003, transforms=RAMP), "kill_workers")


async def kill_gateway(client: Any) -> None:
    stage = Stage(client)
    if client.life == 1:
        stage.submit(make_item(1, 100_000))
        stage.submit(make_item(1, 1, seconds=1000))
        await client.until(lambda: stage.count("rows") > 50)
        client.tell([worker.pid for worker in stage.workers()])
        os.kill(os.getpid(), signal.SIGKILL)
    await asyncio.gather(*(stage.check(make_item(value, 30)) for value in range(4)))
    await stage.settle()


def test_the_workers_of_a_dead_gateway_are_replaced(start: Any, simulated: Any) -> None:
    ensemble = start(simulated(seconds=0.001, transforms=RAMP), "kill_gateway")
    old_workers = ensemble.hear()
    ensemble.hear()
    assert not any(map(psutil.pid_exists, old_workers))
    assert ensemble.exit_code() == 0


async def disconnect_workers(client: Any, is_fatal: bool) -> int:
    stage = Stage(client)
    connections = client.dispatcher.schedulers[0]._workers
    await client.until(lambda: len(connections) == 2)
    if client.life == 1:
        for connection in list(connections):
            connection.abort()
        await client.until(lambda: stage.count("restarts") == 2)
        if is_fatal:
            # The kernel closes the sockets of a dying process before its parent can reap it. In that gap, the
            # supervisor has time to start replacements.
            wait_until_asleep(client.pid("supervisor"))
            os.kill(os.getpid(), signal.SIGKILL)
    await stage.check(make_item(1, 30))
    await stage.settle()
    return stage.count("restarts")


@pytest.mark.parametrize("is_fatal", [True, False], ids=["gateway-dies", "gateway-survives"])
def test_a_disconnected_worker_restarts_once(run: Any, simulated: Any, is_fatal: bool) -> None:
    config = simulated(seconds=0.001, transforms=RAMP, serving={"transformWorkers": 2})
    assert run(config, "disconnect_workers", is_fatal) == 2


async def cancel_and_expire(client: Any) -> None:
    stage = Stage(client)
    lease, future = stage.submit(make_item(1, 100_000))
    await client.until(lambda: lease.progress > 0)
    assert lease.progress < 1
    stage.pipeline.cancel(lease)
    await stage.settle()
    assert not future.done()
    assert stage.count("rows") < 100_000

    outcome, _ = await stage.request(make_item(1, 100_000), timeout=0.1)
    assert outcome.verdict is OutcomeKind.TIMED_OUT
    await stage.settle()
    assert stage.count("restarts") == 0

    # A step that never returns costs its request the timeout, and then its worker is replaced.
    items = stage.count("items")
    request = asyncio.create_task(stage.request(make_item(1, seconds=1000)))
    await client.until(lambda: stage.count("items") > items)
    (job,) = client.dispatcher.schedulers[0].jobs.values()
    job.arrival -= client.config.serving.timeout_ms / 1000
    outcome, _ = await request
    assert (outcome.verdict, outcome.missing) == (OutcomeKind.TIMED_OUT, {})
    await stage.check(make_item(2), make_item(3), make_item(4))
    await client.until(lambda: stage.count("restarts") == 1)
    await stage.settle()


def test_cancellation_and_timeouts_stop_the_work(run: Any, simulated: Any) -> None:
    run(simulated(seconds=0.005, transforms=RAMP, serving={"memberTimeoutMs": 1500}), "cancel_and_expire")


async def give_up_during_long_steps(client: Any) -> None:
    stage = Stage(client)
    lease, _ = stage.submit(make_item(1, seconds=3))
    await client.until(lambda: stage.count("items") == 1)
    stage.pipeline.cancel(lease)
    outcome, _ = await stage.request(make_item(1, seconds=3), timeout=0.1)
    assert outcome.verdict is OutcomeKind.TIMED_OUT

    await stage.check(make_item(2, seconds=3))  # it outlasts both steps
    await stage.settle()
    assert stage.count("restarts") == 0


def test_client_that_gives_up_early_gets_no_worker_killed(run: Any, simulated: Any) -> None:
    serving = {"transformWorkers": 1, "timeoutMs": HOUR_MS, "memberTimeoutMs": 1500}
    run(simulated(transforms=RAMP, serving=serving), "give_up_during_long_steps")


async def stream_many_rows(client: Any) -> None:
    stage = Stage(client)
    await stage.check(make_item(1, 40))
    worker = psutil.Process(stage.workers()[0].pid)

    def measure_private_bytes() -> int:
        memory = worker.memory_info()
        return int(memory.rss - memory.shared)

    before = peak = measure_private_bytes()
    request = asyncio.create_task(stage.check(make_item(1, 500)))
    while not request.done():
        peak = max(peak, measure_private_bytes())
        await asyncio.sleep(0.01)
    await request
    assert peak - before < 60 * 2**20  # the rows have 500 MiB


def test_memory_does_not_grow_with_the_rows_of_an_item(run: Any, simulated: Any) -> None:
    rows = [{"name": "x", "datatype": "FP32", "shape": [2**18]}]
    serving = {"transformWorkers": 1, "queueRows": 32}
    run(simulated(["a"], inputs=rows, transforms=[declare("Ramp", inputs=ITEM)], serving=serving), "stream_many_rows")


async def spread_over_devices(client: Any) -> None:
    stage = Stage(client)
    stage.submit(make_item(1, 64))
    await client.until(lambda: all(client.batcher.current.arena.batch_started))


def test_one_item_keeps_sixteen_devices_busy(run: Any, simulated: Any) -> None:
    """No batch ever finishes, so all of them run at once."""
    cells = [(f"gpu-{index}", "a", 1) for index in range(16)]
    config = simulated(["a"], cells, seconds=3600.0, transforms=RAMP, serving={"memberTimeoutMs": HOUR_MS})
    run(config, "spread_over_devices")


async def interleave_small_items(client: Any) -> None:
    """Count the bulk rows that are predicted during each small request. Unlike time, load does not change that."""
    stage = Stage(client)
    slow_lease, _ = stage.submit(make_item(1, seconds=1000))
    bulk_lease, _ = stage.submit(make_item(1, 100_000))
    await client.until(lambda: bulk_lease.progress > 0)
    overtaken = []
    for value in range(60):
        before = client.cells("a")[0].rows
        await stage.check(make_item(value))
        overtaken.append(client.cells("a")[0].rows - before - 1)
    assert overtaken[0] < 16  # the first one finds a full window of 32 rows
    assert np.median(overtaken[-20:]) <= 2
    assert sum(overtaken[-20:]) > 0  # the bulk item does not starve
    for lease in (slow_lease, bulk_lease):
        stage.pipeline.cancel(lease)


def test_small_items_do_not_wait_for_large_ones(run: Any, simulated: Any) -> None:
    config = simulated(["a"], transforms=RAMP, serving={"transformWorkers": 1}).model_dump()
    config["devices"][0]["seconds"] = {"a": {1: 0.015}}
    run(type(simulated()).model_validate(config), "interleave_small_items")


async def meet_quorum(client: Any) -> None:
    stage = Stage(client)
    item = make_item(1, 40)
    outcome, outputs = await stage.request(item)
    assert (outcome.verdict, list(outcome.missing)) == (OutcomeKind.PARTIAL, ["b"])
    np.testing.assert_allclose(outputs[0], compute_expected(item, 0), rtol=1e-5)
    outcome, _ = await stage.request(item, min_members=2, timeout=0.2)
    assert outcome.verdict is OutcomeKind.TIMED_OUT


def test_a_quorum_covers_all_rows_of_an_item(run: Any, simulated: Any) -> None:
    serving = {"quorum": {"minMembers": 1, "deadlineMs": 50}, "timeoutMs": 100_000}
    run(simulated(seconds={"b": 25.0}, transforms=RAMP, serving=serving), "meet_quorum")


async def exit_early(client: Any) -> None:
    stage = Stage(client, CascadePipeline(client.batcher.current, asyncio.get_running_loop()))
    outcome, _ = await stage.request(make_item(1, 40))
    assert outcome.used == ("a", "b")
    assert client.cells("c")[0].rows == 0
    outcome, _ = await stage.request(make_item(1, 40), cascade=False)
    assert client.cells("c")[0].rows == 40
    await client.settled()


def test_rows_pass_through_a_cascade(run: Any, simulated: Any) -> None:
    combination = {
        "rule": "HardVote",
        "predictions": "Logits",
        "cascade": {"sameAnswer": "Always", "stages": [["a", "b"], ["c"]]},
    }
    run(simulated(["a", "b", "c"], transforms=RAMP, combination=combination), "exit_early")


async def serve_batches(client: Any, log: str) -> None:
    stage = Stage(client)

    def read_batch_sizes() -> list[int]:
        return [int(line) for line in Path(log).read_text().split()]

    await stage.check(*(make_item(value) for value in range(1000)), sign=-1)
    await asyncio.gather(*(stage.check(make_item(value), sign=-1) for value in range(16)))
    assert read_batch_sizes() == [1000, 16, 1]  # the guard repeats one item

    for action in (Action.REJECT, Action.CRASH):
        others = [stage.check(make_item(value), make_item(-value), sign=-1) for value in range(2, 9)]
        (outcome, _), *_ = await asyncio.gather(stage.request(make_item(1, action=action)), *others)
        assert (outcome.verdict, outcome.item) == (OutcomeKind.BAD_ITEM, 0)

    for bad_item in (0, 4, 10):
        items = [make_item(value, action=Action.REJECT if value == bad_item else Action.NONE) for value in range(11)]
        outcome, _ = await stage.request(*items)
        assert (outcome.verdict, outcome.item) == (OutcomeKind.BAD_ITEM, bad_item)

    # A request that is cancelled while it waits for the worker is never preprocessed.
    calls = len(read_batch_sizes())
    slow = asyncio.create_task(stage.check(make_item(1, seconds=0.7), sign=-1))
    await client.until(lambda: len(read_batch_sizes()) > calls)
    lease, _ = stage.submit(make_item(1), make_item(2), make_item(3))
    await asyncio.sleep(0)  # the scheduler takes a step
    stage.pipeline.cancel(lease)
    await slow
    await stage.check(make_item(3), sign=-1)
    assert read_batch_sizes()[calls:] == [1, 1]

    for turns in range(40):  # cancel in every phase
        lease, _ = stage.submit(make_item(1))
        for _ in range(turns):
            time.sleep(5e-5)  # noqa: ASYNC251  # the event loop has no finer timer
            await asyncio.sleep(0)
        stage.pipeline.cancel(lease)
    await stage.check(make_item(3), sign=-1)
    await stage.settle()


def test_batched_transforms_run_once_for_all_waiting_requests(run: Any, simulated: Any, tmp_path: Path) -> None:
    log = str(tmp_path / "batches")
    run(simulated(transforms=[declare("BatchedRamp", batched=True, parameters={"log": log})]), "serve_batches", log)


async def serve_merged_requests(client: Any) -> None:
    stage = Stage(client)
    values = [[0], [1, 2], [3], [4, 5, 6], [7], [8]]
    responses = await asyncio.gather(*(stage.request(*map(make_item, own)) for own in values))
    for own, (_, outputs) in zip(values, responses, strict=True):
        merged_items = 1 if own == [8] else 8  # a member's batch has eight rows
        assert outputs.tolist() == [[value, value + 1, merged_items] for value in own]

    # A failure is counted once, for its own request.
    requests = [stage.request(make_item(value, action=Action.RAISE_IN_MERGE * (value == 2))) for value in range(4)]
    verdicts = [outcome.verdict for outcome, _ in await asyncio.gather(*requests)]
    assert verdicts == [OutcomeKind.COMPLETE, OutcomeKind.COMPLETE, OutcomeKind.TRANSFORM_FAILED, OutcomeKind.COMPLETE]
    assert stage.count("errors") == 1

    # One request's cancellation or timeout does not affect the others.
    with suspended(client.pid("a")):
        cancelled, _ = stage.submit(make_item(1), timeout=60)
        late = asyncio.create_task(stage.request(make_item(2), timeout=60, age=59.8))
        patient = asyncio.create_task(stage.request(make_item(3), timeout=60))
        await client.until(lambda: stage.count("rows") >= 9 + 4 + 4 + 3)
        stage.pipeline.cancel(cancelled)
        assert (await late)[0].verdict is OutcomeKind.TIMED_OUT
    assert (await patient)[1][0, :2].tolist() == [3, 4]

    for turns in range(40):  # cancel all in every phase
        leases = [stage.submit(make_item(value))[0] for value in range(3)]
        for _ in range(turns):
            time.sleep(5e-5)  # noqa: ASYNC251  # the event loop has no finer timer
            await asyncio.sleep(0)
        for lease in leases:
            stage.pipeline.cancel(lease)
    await stage.settle()


def test_small_requests_pass_a_batched_transform_as_one(run: Any, simulated: Any) -> None:
    transform = declare("CountingMerges", batched=True, memberOutputs=True)
    run(simulated(transforms=[transform]), "serve_merged_requests")


async def serve_dependent_rows(client: Any) -> None:
    stage = Stage(client)
    await stage.check(make_item(1))
    assert not stage.count("merging_stopped")
    for _ in range(3):
        await asyncio.gather(*(stage.check(make_item(value)) for value in range(16)))
    assert all(worker.merging_stopped for worker in stage.workers())
    assert not stage.count("errors")
    await stage.settle()


def test_requests_run_alone_once_a_row_depends_on_its_batch(run: Any, simulated: Any) -> None:
    run(simulated(transforms=[declare("AddingBatchSize", batched=True)]), "serve_dependent_rows")


async def serve_slices(client: Any, log: str) -> None:
    stage = Stage(client)
    items = [make_item(value) for value in range(2049)]
    await asyncio.gather(stage.check(*items, sign=-1), stage.check(make_item(7), sign=-1))
    batch_sizes = await asyncio.to_thread(Path(log).read_text)
    # The small request joins the first slice, of which the guard repeats one item.
    assert batch_sizes.split() == ["1025", "1", "1024", "1"]

    for bad_item in (1500, 2048):
        rejected = make_item(0, action=Action.REJECT)
        outcome, _ = await stage.request(*items[:bad_item], rejected, *items[bad_item + 1 :])
        assert (outcome.verdict, outcome.item) == (OutcomeKind.BAD_ITEM, bad_item)
    await stage.settle()


def test_large_table_passes_a_batched_transform_in_slices(run: Any, simulated: Any, tmp_path: Path) -> None:
    log = str(tmp_path / "batches")
    table = [ITEM[0] | {"columns": ["a", "b", "c", "d"]}]
    transform = declare("BatchedRamp", batched=True, inputs=table, parameters={"log": log})
    run(simulated(transforms=[transform]), "serve_slices", log)


async def serve_whole_table(client: Any, log: str) -> None:
    stage = Stage(client)
    await stage.check(*(make_item(value) for value in range(1100)), sign=-1)
    batch_sizes = await asyncio.to_thread(Path(log).read_text)
    assert batch_sizes.split() == ["1100"]
    await stage.settle()


def test_table_is_not_sliced_if_the_queue_is_set_as_for_score(run: Any, simulated: Any, tmp_path: Path) -> None:
    log = str(tmp_path / "batches")
    table = [ITEM[0] | {"columns": ["a", "b", "c", "d"]}]
    transform = declare("BatchedRamp", batched=True, inputs=table, parameters={"log": log})
    run(simulated(transforms=[transform], serving={"queueRows": 8192}), "serve_whole_table", log)


async def transfer_files(client: Any) -> None:
    stage = Stage(client)
    pipeline = stage.pipeline
    files = [np.random.default_rng(size).bytes(size) for size in (3 * 2**20, 1, 70_000)]
    body = b"".join(struct.pack("<I", len(file)) + file for file in files)
    lease = pipeline.lease(len(files), [None], [len(body)])
    lease.input(0)[:] = body
    assert (await stage.submit_lease(lease)).answered
    assert [output.tobytes() for output in lease.output(0)] == [file[::-1] for file in files]

    # Large requests wait for memory, and small ones only for a place in the queue.
    with pytest.raises(OverloadedError):
        pipeline.lease(1, [None], [2**20])
    with pytest.raises(RequestTooLargeError):
        pipeline.lease(1, [None], [5 * 2**20])
    pipeline.lease(1, [None], [2**18])
    with pytest.raises(OverloadedError):
        pipeline.lease(1, [None], [5])
    pipeline.release(lease)
    pipeline.lease(1, [None], [2**20])


def test_files_of_any_size_within_the_budget(run: Any, simulated: Any) -> None:
    transform = declare("Reverse", inputs=[{"name": "data", **FILE}], outputs=[{"name": "reversed", **FILE}])
    run(simulated(transforms=[transform], serving={"maxBodyMib": 1, "queueRequests": 2}), "transfer_files")


async def copy_large_results(client: Any) -> None:
    stage = Stage(client)
    Image.new("RGB", (8, 8)).save(photo := io.BytesIO(), "PNG")
    body = struct.pack("<I", len(photo.getvalue())) + photo.getvalue()
    copy_result = scheduler.copy_result
    copies = []
    may_copy = threading.Event()

    def copy_when_allowed(*arguments: Any, **options: Any) -> Any:
        assert threading.current_thread() is not threading.main_thread()
        copies.append(arguments)
        may_copy.wait()
        return copy_result(*arguments, **options)

    def submit_photo() -> tuple[Any, asyncio.Future[InferenceOutcome]]:
        lease = stage.pipeline.lease(1, [None], [len(body)])
        lease.input(0)[:] = body
        return lease, stage.submit_lease(lease)

    scheduler.copy_result = copy_when_allowed
    cancelled_lease, cancelled = submit_photo()
    await client.until(lambda: len(copies) == 1)
    stage.pipeline.cancel(cancelled_lease)
    lease, future = submit_photo()
    await client.until(lambda: len(copies) == 2)
    may_copy.set()

    assert (await future).verdict is OutcomeKind.COMPLETE
    (values,) = lease.output(0)
    np.testing.assert_allclose(values, stage.offset + np.arange(len(values)) / len(values), atol=1e-5)
    assert not cancelled.done()
    stage.pipeline.release(lease)
    await client.settled()


def test_large_result_is_copied_beside_the_event_loop(run: Any, simulated: Any) -> None:
    config = simulated(
        inputs=[{"name": "x", "datatype": "UINT8", "shape": [8, 8, 3]}],
        outputs=[{"name": "y", "datatype": "FP32", "shape": [2**21]}],
        transforms=[{"type": "Photo"}],
        serving={"queueRows": 2, "transformWorkers": 1},
    )
    run(config, "copy_large_results")


def test_a_transform_that_cannot_load_stops_the_start(start: Any, simulated: Any) -> None:
    name, _, message = start(simulated(transforms=[declare("Ramp", parameters={"fail": True})])).refusal()
    assert name == "ModelInvalidError"
    assert "transforms[0]" in message
    assert "no such weights" in message
