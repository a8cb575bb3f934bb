"""The requests to saved record functions reach the workers once, and shortened responses equal the general ones."""

import math
from functools import partial
from types import SimpleNamespace

import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.dispatch.port import COMPLETE, OutcomeKind, RequestOptions
from ensemble_runtime.server.dispatch.transforms.leases import ItemFormat, ItemLease
from ensemble_runtime.server.dispatch.transforms.record_scheduler import RecordScheduler
from ensemble_runtime.server.dispatch.transforms.tasks import WorkerConnection
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.transform_channel import Answered, Dropped, Opened, encode_frame
from ensemble_runtime.server.workers.record_runner import Pace

CLIENTS = 8


def build_config(kind="CPU", **options):
    tensors = [{"name": "x", "datatype": "FP64", "shape": [1]}]
    table = tensors[0] | {"columns": ["a"], "columnTypes": ["Float"]}
    outputs = [{"name": "float", "datatype": "FP32", "shape": []}]
    options |= {"inputs": [table], "outputs": outputs}
    files = {"functions": {"uri": "file:///functions.zip"}}
    device = {"name": "device", "kind": kind, "type": "cpu-1", "memoryBytes": 1}
    document = {
        "name": "saved",
        "members": [{"name": "m", "model": {"uri": "file:///m.onnx", "format": "ONNX"}}],
        "inputs": tensors,
        "outputs": tensors,
        "combination": {"rule": "Transform", "predictions": "Values"},
        "transforms": [{"type": "Functions", "allowCode": True, "files": files, "options": options}],
        "serving": {"transformWorkers": 2},
        "devices": [device],
        "cells": [{"device": "device", "member": "m", "batchSize": 8}],
    }
    return RuntimeConfig.model_validate(document)


def make_lease(config):
    return ItemLease(ItemFormat(config.request_signature, is_batched=False, task_items=1), 1, (), (), 0)


class Clock:
    """An event loop whose time a test sets."""

    def __init__(self):
        self.now = 0.0
        self._timers = []

    def time(self):
        return self.now

    def call_soon(self, callback, *arguments):
        return self.call_later(0, callback, *arguments)

    def call_later(self, seconds, callback, *arguments):
        timer = SimpleNamespace(due=self.now + seconds, run=partial(callback, *arguments))
        timer.cancel = lambda: setattr(timer, "due", math.inf)
        self._timers.append(timer)
        return timer

    def advance(self, seconds=0.0):
        end = self.now + seconds
        while (timer := min(self._timers, key=lambda timer: timer.due)).due <= end:
            self._timers.remove(timer)
            self.now = timer.due
            timer.run()
        self.now = end


class Worker(WorkerConnection):
    """Keeps the tasks of each message."""

    def __init__(self, scheduler, number):
        super().__init__(number, 0, scheduler._handle_reply, scheduler._handle_lost_worker)
        self.messages = []

    def flush(self):
        self.messages += [[task[0] for task in run.tasks] for run in self._outbox]
        self._outbox = []

    def reply(self, *replies):
        self.data_received(b"".join(encode_frame(replies)))

    def answer(self, numbers):
        self.reply(*(Answered(number, [b"1"], None, ()) for number in numbers))


class Gateway:
    """A scheduler with two workers that have published their pace."""

    def __init__(self, config, *, shares_calls=True, held_tasks=64):
        self.clock = Clock()
        self.outcomes = []
        self.pipeline = SimpleNamespace(config=config)
        arena = Arena.create(config)
        self.table = arena.transforms
        self.scheduler = RecordScheduler(arena, self.clock, 1024, 2**20)
        self.workers = [Worker(self.scheduler, number) for number in range(2)]
        self.scheduler._workers += self.workers
        for number in range(2):
            self.table.shares_calls[number] = shares_calls
            self.table.held_tasks[number] = held_tasks
            self.table.task_records[number] = 1

    def submit(self, count, **options):
        """Return the messages that the workers get for some new requests."""
        for _ in range(count):
            lease = make_lease(self.pipeline.config)
            lease.body = b"{}"
            self.scheduler.submit(
                lease, self.pipeline, RequestOptions(**options), self.outcomes.append, frozenset(), print
            )
        return self.take_messages()

    def take_messages(self, seconds=0.0):
        self.clock.advance(seconds)
        messages = [message for worker in self.workers for message in worker.messages]
        for worker in self.workers:
            worker.messages.clear()
        return messages


def test_single_client_never_waits():
    gateway = Gateway(build_config())
    for _ in range(3):
        (message,) = gateway.submit(1)
        gateway.workers[0].answer(message)
    assert gateway.outcomes == 3 * [COMPLETE]


def test_returning_clients_share_a_call_again():
    gateway = Gateway(build_config())
    first, second = gateway.submit(CLIENTS)
    assert len(first) == len(second)

    gateway.workers[0].answer(first)

    assert gateway.submit(1) == []
    (message,) = gateway.submit(len(first) - 1)
    assert len(message) == len(first)


@pytest.mark.parametrize(
    ("settings", "options", "waits"),
    [
        ({}, {}, True),
        ({}, {"priority": 1}, False),
        ({}, {"is_background": True}, False),
        ({"kind": "GPU"}, {}, False),
        ({"predict": True}, {}, False),
    ],
)
def test_record_waits_briefly_for_returning_clients_only_on_cpus_and_without_a_priority(settings, options, waits):
    gateway = Gateway(build_config(**settings))
    first, _ = gateway.submit(CLIENTS)
    gateway.workers[0].answer(first)

    assert len(gateway.submit(1, **options)) == (not waits)
    assert len(gateway.take_messages(0.01)) == waits


def test_tasks_behind_a_slow_one_go_to_another_worker():
    gateway = Gateway(build_config(predict=True), shares_calls=False)
    stuck, other = gateway.workers
    held, finished = gateway.submit(CLIENTS)
    other.answer(finished)
    gateway.table.started_task[stuck.worker] = held[0]

    gateway.clock.advance(0.2)
    while other.tasks:
        other.answer(list(other.tasks))
        gateway.clock.advance()

    assert gateway.table.revoked_task[stuck.worker] == held[-1]
    assert list(stuck.tasks) == held[:1]
    assert gateway.outcomes == (CLIENTS - 1) * [COMPLETE]


def test_task_that_is_skipped_just_as_it_is_revoked_runs_elsewhere():
    gateway = Gateway(build_config(predict=True), shares_calls=False)
    ((number,),) = gateway.submit(1)
    gateway.workers[0].reply(Dropped(number))
    assert len(gateway.take_messages()) == 1
    assert gateway.outcomes == []


@pytest.mark.parametrize(("shares_calls", "failures"), [(False, 2), (True, 0)])
def test_started_task_of_a_dead_worker_runs_again_only_if_it_shared_a_call(shares_calls, failures):
    gateway = Gateway(build_config(predict=True), shares_calls=shares_calls)
    dead, other = gateway.workers
    held, finished = gateway.submit(CLIENTS)
    other.answer(finished)
    gateway.table.started_task[dead.worker] = held[1]
    gateway.table.pids[dead.worker] = 1

    dead.connection_lost(None)
    while messages := gateway.take_messages():
        other.answer([number for message in messages for number in message])

    verdicts = [outcome.verdict for outcome in gateway.outcomes]
    assert len(verdicts) == CLIENTS
    assert verdicts.count(OutcomeKind.COMPLETE) == CLIENTS - failures


def test_request_gets_the_last_worker_only_after_a_result_and_while_it_is_alone():
    gateway = Gateway(build_config(predict=True), shares_calls=False, held_tasks=1)
    first = gateway.workers[0]
    ((number,),) = gateway.submit(1)
    first.reply(Opened(number, 8, None, False, 8 * [b"record"], 1))
    assert gateway.take_messages() == []

    first.answer([number])
    messages = gateway.take_messages()
    assert len(messages) == 2

    gateway.submit(1)
    for worker in gateway.workers:
        worker.answer(list(worker.tasks))
    gateway.take_messages()
    assert sorted(task.job.lease.rows for worker in gateway.workers for task in worker.tasks.values()) == [1, 8]


@pytest.mark.parametrize(
    ("requests", "result_bytes", "events"),
    [(20, 1, ["pause", "resume", "abort"]), (6, 1, ["abort", "abort"]), (20, 2**15, ["abort", "abort"])],
)
def test_only_small_replies_of_a_worker_with_a_backlog_are_read_later(requests, result_bytes, events):
    gateway = Gateway(build_config(predict=True), shares_calls=False, held_tasks=10)
    gateway.table.task_nanoseconds[0] = 4_000_000
    worker = gateway.workers[0]
    seen = []
    worker.connection_made(
        SimpleNamespace(
            pause_reading=partial(seen.append, "pause"),
            resume_reading=partial(seen.append, "resume"),
            abort=partial(seen.append, "abort"),
            is_closing=bool,
        )
    )
    gateway.submit(requests)
    worker.reply(Answered(next(iter(worker.tasks)), [result_bytes * b"1"], None, ()))
    gateway.take_messages()
    worker.abort()  # that would lose the unread results of a worker that has crashed
    gateway.take_messages(0.02)
    worker.abort()
    assert seen == events


@pytest.mark.parametrize(("seconds", "held_tasks", "task_records"), [(1e-4, 64, 100), (5e-3, 9, 2), (0.1, 1, 1)])
def test_worker_holds_less_of_a_slower_function(seconds, held_tasks, task_records):
    pace = Pace(shares_calls=False, is_vectorized=False, can_queue=True)
    pace.record(seconds, tasks=1, records=1)
    assert (pace.held_tasks, pace.task_records) == pytest.approx((held_tasks, task_records), rel=0.1)


def test_vectorized_function_with_a_long_fixed_time_gets_full_batches():
    pace = Pace(shares_calls=True, is_vectorized=True, can_queue=True)
    for _ in range(10):
        pace.record(0.1, tasks=pace.held_tasks, records=pace.held_tasks)
    assert pace.held_tasks == 64
