"""The records of a group share the members' rows, but neither their errors nor their state."""

from __future__ import annotations

import json
import time

import numpy as np
import pytest

import ensemblectl
from ensemble_runtime.functions.shared_calls import CallCosts
from ensemble_runtime.gateway.telemetry.record_columns import view_inputs, view_results
from ensemble_runtime.tables.sent_records import SENT_RECORD, pack_record
from ensemble_runtime.transforms.base import InvalidItemError
from ensemble_runtime.transforms.records import WHOLE_RESULT, Members, RunContext, UnfitResultError
from ensemble_runtime.transforms.registry import fetch_transform_files, load_chain
from ensemblectl.manifest_file import read_manifest

JSON_ROUTE = frozenset([WHOLE_RESULT])


def add_columns(rows):
    return rows.sum(axis=1)


class CountingMember(Members):
    def __init__(self, transform):
        self.calls = []
        self._output = f"{transform.context.parts.outputs[0].name}@m"

    def predict(self, call):
        (rows,) = call.rows.values()
        self.calls.append(len(rows))
        return {self._output: add_columns(rows)}


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    kept = {}

    def repeat(record):
        kept["x"] = record["x"]
        return np.full((record["rows"], record.get("width", 2)), record["x"])

    def total(outputs, record):
        if "reads_state" in record:
            return {"y": kept["x"]}
        return {"y": record.get("y", float(outputs["m"].sum()))}

    folder = tmp_path_factory.mktemp("groups")
    data = [{"x": 0.5, "rows": 1}, {"x": 1.5, "rows": 3}]
    report = ensemblectl.save(folder / "saved", {"m": (add_columns, repeat)}, total, data=data, verify=False)
    spec = read_manifest(report.manifest).ensemble.spec
    return load_chain(spec, fetch_transform_files(spec, folder / "cache")).transforms[0], spec


def to_item(record):
    return {SENT_RECORD: np.frombuffer(pack_record(record), np.uint8)}


def run_group(transform, records, wanted=JSON_ROUTE, ensemble=None):
    """Return the outcome of each record, and the rows of each call."""
    member = CountingMember(transform)
    outcomes = transform.run_group(list(map(to_item, records)), RunContext(wanted, member, lambda: ensemble))
    return list(outcomes), member.calls


@pytest.fixture(params=[True, False], ids=["slow members", "fast members"])
def shares_calls(request, monkeypatch):
    monkeypatch.setattr(CallCosts, "gains_from_sharing", request.param)
    return request.param


def test_records_share_a_call_and_keep_their_errors(saved, shares_calls):
    records = [{"rows": 1}, *({"x": float(rows), "rows": rows} for rows in range(1, 6))]

    (error, *results), calls = run_group(saved[0], records)
    assert isinstance(error, InvalidItemError)
    assert [result["y"] for result in results] == [2, 8, 18, 32, 50]
    assert calls == ([15] if shares_calls else [1, 2, 3, 4, 5])


def test_state_on_a_branch_that_the_sample_lacks_belongs_to_its_record(saved, shares_calls):
    assert not saved[0].layout.keeps_state
    results, _ = run_group(saved[0], [{"x": float(x), "rows": 1, "reads_state": True} for x in range(4)])
    assert [result["y"] for result in results] == [0, 1, 2, 3]


@pytest.mark.parametrize(("call_seconds", "expected"), [(0.1, False), (100, True)])
def test_call_is_shared_only_if_it_costs_more_than_another_preprocessing(call_seconds, expected):
    costs = CallCosts()
    preprocessed = time.perf_counter() - call_seconds
    costs.record(preprocessed - 10, preprocessed)
    assert costs.gains_from_sharing is expected


@pytest.mark.parametrize("value", ["text", None, 2**60 + 1, [1.0, 2.0]])
def test_result_that_no_tensor_holds_is_logged_whole_or_an_error(saved, value):
    record = {"x": 1.0, "rows": 1, "y": value}
    (result,), _ = run_group(saved[0], [record])
    assert json.loads(view_results(result)[WHOLE_RESULT].item()) == {"y": value}
    assert json.loads(view_inputs(to_item(record), saved[0].context.items.inputs)[SENT_RECORD].item()) == record
    (error,), _ = run_group(saved[0], [record], frozenset())
    assert isinstance(error, UnfitResultError)


def test_original_of_a_replaced_member_is_not_used(saved):
    transform, spec = saved
    records = [{"x": 1.0, "rows": 1, "width": 7}]
    assert run_group(transform, records) == ([{"y": 7}], [])

    (member,) = spec.members
    member = member.model_copy(update={"model": member.model.model_copy(update={"sha256": "0" * 64})})
    replaced = spec.model_copy(update={"members": (member,)})
    (error,), _ = run_group(transform, records, ensemble=replaced)
    assert "has been replaced" in str(error)
