"""The records of a group share the members' rows, but neither their errors nor their state."""

from __future__ import annotations

import json

import numpy as np
import pytest
from ensemble_runtime.workers.transform.record_executor import RecordExecutor
from ensemble_runtime.workers.transform.record_group import RecordGroup

import ensemblectl
from ensemble_runtime.gateway.telemetry.record_columns import view_inputs, view_results
from ensemble_runtime.tables.sent_records import SENT_RECORD, pack_record
from ensemble_runtime.transforms.base import InvalidItemError
from ensemble_runtime.transforms.records import WHOLE_RESULT, RunContext, UnfitResultError
from ensemble_runtime.transforms.registry import fetch_transform_files, load_chain
from ensemblectl.manifest_file import read_manifest

JSON_ROUTE = RunContext(frozenset([WHOLE_RESULT]))


class Switch:
    has_stopped_merging = False

    def stop_merging(self, tensor):
        self.has_stopped_merging = True


def add_columns(rows):
    return rows.sum(axis=1)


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


def run_group(executor, records, context=JSON_ROUTE, max_rows=64):
    """Return the outcome of each record, and the number of leases."""
    group = RecordGroup(executor, list(map(to_item, records)), context)
    group.advance()
    (output,) = executor.transform.context.parts.outputs
    leases = 0
    while group.unfinished:
        key, owners = group.find_next_rows(max_rows)
        rows = np.empty((len(owners), *key.shapes[0]))
        group.write_rows(key, [rows])
        group.add_outputs({f"{output.name}@m": add_columns(rows)})
        group.advance()
        leases += 1
    return [group.outcomes[position] for position in range(len(records))], leases


@pytest.mark.parametrize(("max_rows", "expected_leases"), [(64, 1), (4, 4), (1, 15)])
def test_records_share_leases_and_keep_their_errors(saved, max_rows, expected_leases):
    switch = Switch()
    records = [{"rows": 1}, *({"x": float(rows), "rows": rows} for rows in range(1, 6))]
    (error, *results), leases = run_group(RecordExecutor(saved[0], switch), records, max_rows=max_rows)
    assert isinstance(error, InvalidItemError)
    assert [result["y"] for result in results] == [2, 8, 18, 32, 50]
    assert leases == expected_leases
    assert not switch.has_stopped_merging


def test_guard_finds_state_on_a_branch_that_the_sample_lacks(saved):
    assert not saved[0].keeps_state
    switch = Switch()
    executor = RecordExecutor(saved[0], switch)
    records = [{"x": float(x), "rows": 1, "reads_state": True} for x in range(4)]
    run_group(executor, records)
    assert switch.has_stopped_merging
    results, _ = run_group(executor, records)
    assert [result["y"] for result in results] == [0, 1, 2, 3]


@pytest.mark.parametrize("value", ["text", None, 2**60 + 1, [1.0, 2.0]])
def test_result_that_no_tensor_holds_is_logged_whole_or_an_error(saved, value):
    executor = RecordExecutor(saved[0], Switch())
    record = {"x": 1.0, "rows": 1, "y": value}
    (result,), _ = run_group(executor, [record])
    assert json.loads(view_results(result)[WHOLE_RESULT].item()) == {"y": value}
    assert json.loads(view_inputs(to_item(record), saved[0].context.items.inputs)[SENT_RECORD].item()) == record
    (error,), _ = run_group(executor, [record], RunContext(frozenset()))
    assert isinstance(error, UnfitResultError)


def test_original_of_a_replaced_member_is_not_used(saved):
    transform, spec = saved
    executor = RecordExecutor(transform, Switch())
    records = [{"x": 1.0, "rows": 1, "width": 7}]
    assert run_group(executor, records) == ([{"y": 7}], 0)

    (member,) = spec.members
    member = member.model_copy(update={"model": member.model.model_copy(update={"sha256": "0" * 64})})
    replaced = spec.model_copy(update={"members": (member,)})
    (error,), _ = run_group(executor, records, RunContext(frozenset(), lambda: replaced))
    assert "has been replaced" in str(error)
