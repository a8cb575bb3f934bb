"""The records of a group share the members' rows, but neither their errors nor their state."""

from __future__ import annotations

import inspect
import json
from dataclasses import replace

import numpy as np
import pytest

import ensemblectl
from ensemble_runtime.programs.transforms.base import InvalidItemError
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT, Members, RunContext, UnfitResultError
from ensemble_runtime.server.gateway.telemetry.item_log import RECORD_SPEC, view_inputs, view_results
from ensemblectl.util.manifests.files import read_manifest

JSON_ROUTE = RunContext(frozenset(), None, writes_json=True)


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


@pytest.fixture
def saved(tmp_path):
    kept = {}

    def repeat(record):
        kept["x"] = record["x"]
        return np.full((record["rows"], record.get("width", 2)), record["x"])

    def total(outputs, record):
        if "reads_state" in record:
            return {"y": kept["x"]}
        return {"y": record.get("y", float(outputs["m"].sum()))}

    return load_saved(tmp_path, repeat, total)


def load_saved(folder, repeat, total):
    data = [{"x": 0.5, "rows": 1}, {"x": 1.5, "rows": 3}]
    report = ensemblectl.save(folder / "saved", {"m": (add_columns, repeat)}, total, data=data, verify=False)
    spec = read_manifest(report.manifest).ensemble.spec
    return load_chain(spec, fetch_transform_files(spec, folder / "cache")).transforms[0], spec


def run_group(transform, records, context=JSON_ROUTE, ensemble=None):
    """Return the result or the error of each record as its own request, and the rows of each call."""
    member = CountingMember(transform)
    requests = [[transform.reader.read(dict(record))] for record in records]
    context = replace(context, members=member, read_ensemble=lambda: ensemble)
    outcomes = [outcome[0] for outcome in transform.run_requests(requests, context)]
    return outcomes, member.calls


def read_values(results):
    return [json.loads(result.text)["y"] for result in results]


def test_records_share_a_call_and_keep_their_errors(tmp_path):
    preprocessed = []

    def repeat(record):
        if record["x"] % 1 == 0:  # no record of the sample is counted, which would be a state
            preprocessed.append(record["x"])
        return np.full((record["rows"], record.get("width", 2)), record["x"])

    transform, _ = load_saved(tmp_path, repeat, lambda outputs, _: {"y": float(outputs["m"].sum())})
    preprocessed = inspect.getclosurevars(transform._objects["preprocess"][0]).nonlocals["preprocessed"]
    preprocessed.clear()
    records = [
        {"rows": 1},
        *({"x": float(rows), "rows": rows} for rows in range(1, 6)),
        {"x": 6, "rows": 1, "width": 7},
    ]

    (error, *results), calls = run_group(transform, records)

    assert isinstance(error, InvalidItemError)
    assert read_values(results) == [2, 8, 18, 32, 50, 42]
    assert calls == [15]
    assert preprocessed == [1, 2, 3, 4, 5, 6]


def test_state_on_a_branch_that_the_sample_lacks_belongs_to_its_record(saved):
    assert not saved[0].layout.keeps_state
    at_load = inspect.getclosurevars(saved[0]._last_function).nonlocals["kept"]["x"]
    values = [at_load, 7.0, at_load, 9.0]
    results, _ = run_group(saved[0], [{"x": x, "rows": 1, "reads_state": True} for x in values])
    assert read_values(results) == values


@pytest.mark.parametrize("value", ["text", None, 2**60 + 1, [1.0, 2.0]])
def test_result_that_no_tensor_holds_is_logged_whole_or_an_error(saved, value):
    record = {"x": 1.0, "rows": 1, "y": value}
    (result,), _ = run_group(saved[0], [record], replace(JSON_ROUTE, wanted=frozenset([WHOLE_RESULT])))
    assert json.loads(result.text) == json.loads(view_results(result.tensors)[WHOLE_RESULT].item()) == {"y": value}
    assert json.loads(view_inputs(record, saved[0].context.items.inputs)[RECORD_SPEC.name].item()) == record
    (error,), _ = run_group(saved[0], [record], replace(JSON_ROUTE, writes_json=False))
    assert isinstance(error, UnfitResultError)


def test_original_of_a_replaced_member_is_not_used(saved):
    transform, spec = saved
    records = [{"x": 1.0, "rows": 1, "width": 7}]
    results, calls = run_group(transform, records)
    assert (read_values(results), calls) == ([7], [])

    (member,) = spec.members
    member = member.model_copy(update={"model": member.model.model_copy(update={"sha256": "0" * 64})})
    replaced = spec.model_copy(update={"members": (member,)})
    (error,), _ = run_group(transform, records, ensemble=replaced)
    assert "has been replaced" in str(error)
