"""Single records of saved functions share groups, and their shortened responses equal the general ones."""

from types import SimpleNamespace

import numpy as np
import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.dispatch.port import COMPLETE, RequestOptions
from ensemble_runtime.dispatch.transforms.groups import RecordGrouper
from ensemble_runtime.dispatch.transforms.leases import ItemFormat, ItemLease, TaskResult
from ensemble_runtime.dispatch.transforms.tasks import Job, Task
from ensemble_runtime.dispatch.transforms.workers import TaskQueue, WorkerConnection
from ensemble_runtime.gateway.items.record_parser import RecordParser
from ensemble_runtime.gateway.items.result_encoder import ResultEncoder

CLIENTS = 8
TEXT = {"datatype": "BYTES", "shape": [], "maxBytes": 2**24}
RESULTS = {
    "float": ({"datatype": "FP32", "shape": []}, np.array(0.1, "f4")),
    "null": ({"datatype": "FP64", "shape": [2]}, np.array([np.nan, 2.0])),
    "integer": ({"datatype": "INT64", "shape": []}, np.array(2**60 + 1)),
    "flags": ({"datatype": "BOOL", "shape": [-1, 2], "maxLength": 8}, np.array([[True, False]])),
    "empty": ({"datatype": "FP64", "shape": [-1], "maxLength": 8}, np.zeros(0)),
    "text": (TEXT, np.array('"é"'.encode(), object)),
    "json": (TEXT | {"encoding": "JSON"}, np.array(b'{"a":[null]}', object)),
}


def build_config(names=("float",), kind="CPU", **options):
    tensors = [{"name": "x", "datatype": "FP64", "shape": [1]}]
    table = tensors[0] | {"columns": ["a"], "columnTypes": ["Float"]}
    outputs = [{"name": name, **RESULTS[name][0]} for name in names]
    options |= {"inputs": [table], "outputs": outputs, "sentRecords": True}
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


class Gateway:
    """Queues records, and returns the groups that start."""

    def __init__(self, config):
        self.pipeline = SimpleNamespace(config=config)
        self.queue = TaskQueue(is_one_at_a_time=True)
        table = SimpleNamespace(finished_records=[100], code_nanoseconds=[10**7], takes_groups=[1])
        self.grouper = RecordGrouper(config, self.queue, table, 0)
        self.workers = [WorkerConnection(number, 0, print, print) for number in range(2)]

    def submit(self, count, now, **options):
        for _ in range(count):
            lease = make_lease(self.pipeline.config)
            job = Job(lease, self.pipeline, RequestOptions(**options), print, now, frozenset(), print)
            job.unstarted.append(Task(0, job, 0, {}))
            self.queue.add(job)
        return [records for records, _ in self.grouper.assign(self.workers, now)]

    def finish(self, records, other_requests, now):
        for record in records:
            self.grouper.record_end(record.job, other_requests, now)


def test_single_client_never_waits():
    gateway = Gateway(build_config())
    for now in (0, 0.001, 0.002):
        (group,) = gateway.submit(1, now)
        gateway.finish(group, 0, now)


def test_returning_clients_form_a_group_again():
    gateway = Gateway(build_config())
    first, second = gateway.submit(CLIENTS, 0)
    assert len(first) == len(second)

    gateway.finish(first, len(second), 1)

    assert gateway.submit(1, 1) == []
    assert 1 < gateway.grouper.next_start < 1.01
    (group,) = gateway.submit(len(first) - 1, 1.001)
    assert len(group) == len(first)


@pytest.mark.parametrize(("kind", "priority", "groups"), [("CPU", 0, 0), ("CPU", 1, 1), ("GPU", 0, 1)])
def test_record_waits_only_for_busy_cpus_and_without_a_priority(kind, priority, groups):
    gateway = Gateway(build_config(kind=kind))
    gateway.submit(CLIENTS, 0)
    assert len(gateway.submit(1, 0.001, priority=priority)) == groups


def test_record_of_predict_never_waits_for_others():
    gateway = Gateway(build_config(predict=True))
    gateway.submit(CLIENTS, 0)
    assert len(gateway.submit(1, 0.001)) == 1


def test_record_of_an_analysis_is_not_held_up_by_a_waiting_one():
    gateway = Gateway(build_config())
    gateway.submit(CLIENTS, 0)
    assert gateway.submit(1, 0.001) == []
    assert len(gateway.submit(1, 0.002, is_background=True)) == 1


@pytest.mark.parametrize("named_results", [False, True])
@pytest.mark.parametrize("names", [*zip(RESULTS), tuple(RESULTS)], ids="-".join)
def test_shortened_response_equals_the_general_one(names, named_results):
    config = build_config(names, namedResults=named_results)
    request = RecordParser(config, 8).parse_v1(b'{"id": "7", "instances": [{"a": 1}]}')
    encoder = ResultEncoder(config, None, "revision")
    lease = make_lease(config)
    lease.accepts_whole_results = encoder.can_return_whole_results(request)
    lease.results[0] = TaskResult({name: RESULTS[name][1] for name in names})

    shortened = encoder.encode_plain(request, lease)

    assert shortened.serialize(True) == encoder.encode(request, COMPLETE, lease).serialize(True)
