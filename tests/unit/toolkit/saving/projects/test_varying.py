"""Timestamps, durations and IDs are left out of comparisons, and predictions never are."""

from __future__ import annotations

import itertools
import random
import time
import uuid
from datetime import UTC, datetime

import numpy as np
import pytest

from ensemble_runtime.checks.batching import is_same_row
from ensemble_runtime.server.gateway.items.varying_results import clear_output
from ensemblectl.saving.observing.arguments import read_arguments
from ensemblectl.saving.observing.predict.reference import run_reference
from ensemblectl.saving.progress import Progress

COUNTER = itertools.count()


def find_varying(predict):
    arguments = read_arguments({}, None, [{"x": 1.5}, {"x": 2.5}], predict=predict, batched=False)
    return run_reference(arguments.definition, arguments.sample, Progress(), arguments.ledger).varying


@pytest.mark.parametrize(
    ("key", "compute"),
    [
        ("when", lambda: int(time.time())),
        ("when", lambda: datetime.now(UTC).isoformat(timespec="minutes")),
        ("ref", lambda: uuid.uuid4().hex),
        ("requestNumber", lambda: next(COUNTER)),
    ],
)
def test_part_that_describes_the_call_is_found_at_any_depth(key, compute):
    assert find_varying(lambda record: {"y": record["x"], key: compute()}) == ((key,),)
    assert find_varying(lambda record: [{"y": record["x"], "meta": {key: compute()}}]) == (("meta", key),)


@pytest.mark.lengthy
def test_rounded_duration_is_found_and_a_predicted_one_is_not():
    def predict(record):
        started = time.perf_counter()
        trip = record["x"] * 2
        return {"trip_duration": trip, "elapsed": round(time.perf_counter() - started, 1)}

    assert find_varying(predict) == (("elapsed",),)


@pytest.mark.parametrize(
    "predict",
    [
        lambda record: {"label": "a", "score": random.random(), "id": str(uuid.uuid4())},
        lambda record: {"label": "a", "class_id": next(COUNTER)},
        lambda record: {"duration": random.random()},
        lambda record: [record["x"], random.random()],
    ],
)
def test_changing_prediction_does_not_pass_for_a_part_that_describes_the_call(predict):
    arguments = read_arguments({}, None, [{"x": 1.5}, {"x": 2.5}], predict=predict, batched=False)
    run_reference(arguments.definition, arguments.sample, Progress(), arguments.ledger)
    assert not arguments.ledger.has_repeatable_results


def test_replica_ignores_only_the_varying_keys():
    def is_same(other):
        stored = np.array('[{"y": 1.0, "meta": {"id": "a"}}]', object)
        return is_same_row(stored, np.array(other, object), is_json=True, varying=[("meta", "id")])

    assert is_same('[{"y": 1.0, "meta": {"id": "b"}}]')
    assert not is_same('[{"y": 2.0, "meta": {"id": "b"}}]')
    assert not is_same('[{"y": 1.0, "meta": {}}]')


def test_analysis_sees_constants_for_the_varying_parts():
    results = np.array([b'{"y":1,"at":5}', b'{"y":2,"at":6}'], object)
    assert clear_output(results, [("at",)], is_json=True).tolist() == [b'{"y":1,"at":null}', b'{"y":2,"at":null}']
    assert clear_output(np.array([5, 6]), [()], is_json=False).tolist() == [0, 0]
    assert clear_output(np.array([5, 6]), [], is_json=False).tolist() == [5, 6]
