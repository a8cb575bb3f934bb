"""The records of saved functions are scored once, wherever a run stops, and their results are written unchanged."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from random import Random

import numpy as np
import pandas as pd
import pytest

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.csv import rows as csv_rows
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import InferenceResult
from ensemblectl.clients.gateway.record_results import JsonResults, join_results
from ensemblectl.clients.gateway.results import list_rows
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.ids import resolve_id_schema
from ensemblectl.running.score import streaming
from ensemblectl.running.score.dataset import list_dataset
from ensemblectl.running.score.functions import FunctionTraits, ScoredRows
from ensemblectl.running.score.options import ScoreOptions
from ensemblectl.running.score.parts import PartStore
from ensemblectl.running.score.record_stream import BatchSizer, RecordStream
from ensemblectl.util.choices import ScoreFormat
from support.seeds import read_seed

INPUT = TensorMetadata("numbers", Datatype.FP64, (1,), columns=("n",), column_types=(ColumnType.INTEGER,))
OUTPUTS = {"twice": ItemSpec(name="twice", datatype=Datatype.INT64, shape=())}
MODEL = ServedModel("", "saved", (INPUT,), 64, None, outputs=OUTPUTS, record_results="function")


class CountingRunner:
    """Stands in for a function of one record, which rejects a negative number."""

    threads = 3
    takes_columns = False

    def __init__(self, function=lambda number: {"twice": 2 * number}):
        self.calls = []
        self.on_record = lambda: None
        self._function = function

    def run(self, rows, count):
        return [self._run_record(slice(index, index + 1), record["n"]) for index, record in enumerate(rows)]

    def _run_record(self, part, number):
        self.calls.append(number)
        self.on_record()
        if number < 0:
            return ScoredRows(part, reason="negative")
        return ScoredRows(part, [JsonResults({}, {}, rows=[self._function(number)])])


@pytest.fixture(autouse=True)
def small_batches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(csv_rows, "_BATCH_CELLS", 30)
    monkeypatch.setattr(csv_rows, "_MIN_BATCH_ROWS", 1)


def run_once(runner, stop_after=None, on_progress=lambda _: None, **settings):
    options = ScoreOptions(**settings)
    dataset = list_dataset(["rows.csv"])
    store = PartStore.open("out", dataset, {}, f".{options.format}")
    ids = resolve_id_schema(options.ids, dataset.sources, options.data.text_format, print)
    stream = RecordStream(runner, MODEL, FunctionTraits(), dataset, store, options, ids)
    runner.on_record = lambda: stop_after is not None and len(runner.calls) >= stop_after and stream.stop()
    stream.run(on_progress)
    store.finish()
    return store


def write_numbers(numbers):
    """None becomes a malformed line."""
    lines = [f"{row:04},1,2,3\n" if number is None else f"{row:04},{number}\n" for row, number in enumerate(numbers)]
    Path("rows.csv").write_text("key,n\n" + "".join(lines))


def read_part(format):
    if format is ScoreFormat.PARQUET:
        return pd.read_parquet("out")
    if format is ScoreFormat.CSV:
        return pd.read_csv("out/part-000000.csv", dtype={"key": str})
    return pd.read_json("out/part-000000.jsonl", lines=True, dtype={"key": str})


@pytest.mark.parametrize("format", list(ScoreFormat))
@pytest.mark.parametrize("seed", range(3))
def test_stopped_runs_score_each_row_once(format, seed):
    random = Random(seed + (read_seed() or 0))
    numbers = [row if row < 120 else random.choice([row, row, row, -row, None]) for row in range(300)]
    write_numbers(numbers)
    runner = CountingRunner()

    runs = 1
    while run_once(
        runner, len(runner.calls) + random.randint(1, 30), format=format, ids=("key",), max_errors=300
    ).pending:
        runs += 1

    assert runs > 1
    assert Counter(runner.calls) == Counter(number for number in numbers if number is not None)
    good = [row for row, number in enumerate(numbers) if number == row]
    assert read_part(format).to_dict("list") == {
        "key": [f"{row:04}" for row in good],
        "twice": [2 * row for row in good],
    }
    assert pd.read_json("out/_errors.jsonl", lines=True).row.tolist() == sorted(set(range(300)) - set(good))
    assert not list(Path("out/_state").glob("*.segment"))


def test_run_with_too_many_bad_rows_keeps_the_finished_ones():
    numbers = [-row if row % 20 == 19 else row for row in range(400)]
    write_numbers(numbers)
    runner = CountingRunner()
    with pytest.raises(DataError, match="--max-errors"):
        run_once(runner, max_errors=1)
    PartStore.open("out", list_dataset(["rows.csv"]), {}).abandon()

    run_once(runner)
    assert Counter(runner.calls) == Counter(numbers)


def test_damaged_segment_is_computed_again():
    write_numbers(range(400))
    run_once(CountingRunner(), stop_after=10)
    segment = min(Path("out/_state").glob("000000.0.*.segment"))
    segment.write_bytes(segment.read_bytes()[:-1])

    run_once(CountingRunner())
    assert pd.read_parquet("out").twice.tolist() == list(range(0, 800, 2))


def test_slow_run_reports_its_progress_within_a_text_file(monkeypatch):
    monkeypatch.setattr(streaming, "_COUNT_SECONDS", 0)
    monkeypatch.setattr(streaming, "_SLOW_ROWS_PER_SECOND", float("inf"))
    write_numbers(range(100))
    reports = []
    run_once(CountingRunner(), on_progress=reports.append)
    assert reports == sorted(reports)
    assert len(set(reports)) > 5
    assert reports[-1] == Path("rows.csv").stat().st_size


def test_parquet_holds_a_null_and_reports_a_result_that_its_columns_would_change():
    results = [{"twice": 2**53 + 1}, {"twice": None}, {"twice": 0.5}, {"twice": 1, "why": "new"}]
    write_numbers(range(4))
    run_once(CountingRunner(results.__getitem__))

    assert pd.read_parquet("out", dtype_backend="pyarrow").twice.tolist() == [2**53 + 1, pd.NA]
    reasons = pd.read_json("out/_errors.jsonl", lines=True).reason
    assert [json.loads(reason[reason.index("{") :]) for reason in reasons] == results[2:]


def test_column_with_a_result_that_does_not_fit_keeps_all_values():
    tensors = InferenceResult({"twice": np.array([2**53 + 1])}, {})
    fitting = JsonResults({}, {}, rows=[{"twice": 4}])
    other = JsonResults({}, {}, rows=[{"twice": None, "why": "new"}])

    assert join_results([tensors, fitting], OUTPUTS).outputs["twice"].dtype == np.int64
    outputs = join_results([tensors, other], OUTPUTS).outputs
    assert {name: list_rows(values) for name, values in outputs.items()} == {
        "twice": [2**53 + 1, None],
        "why": [None, "new"],
    }


@pytest.mark.parametrize(
    ("is_vectorized", "call_seconds", "row_seconds", "expected"),
    [(False, 0, 2, range(1, 2)), (True, 0, 1e-6, range(10**5, 10**6)), (True, 3, 1e-6, range(1000, 10**7))],
)
def test_batches_follow_the_speed_of_the_function(is_vectorized, call_seconds, row_seconds, expected):
    sizer = BatchSizer(is_vectorized=is_vectorized)
    for _ in range(10):
        sizer.record(sizer.rows, call_seconds + sizer.rows * row_seconds)
    assert sizer.rows in expected


def test_header_in_another_case_has_the_keys_of_the_sample_and_totals_are_no_record():
    Path("rows.csv").write_text("Shop,N\n" + "".join(f"shop-{row},{row}\n" for row in range(40)) + "Total,780\n")
    runner = CountingRunner()
    run_once(runner, max_errors=1)
    assert sorted(runner.calls) == list(range(40))
