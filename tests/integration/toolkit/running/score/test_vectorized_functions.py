"""`ensemblectl score` with a saved `predict` that takes DataFrames."""

from __future__ import annotations

import json
import os
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from typer.testing import CliRunner

import ensemblectl
from ensemblectl.cli.main import app
from ensemblectl.running.score import functions, record_stream

FIRST_ID = 2**53 + 1
REJECTED, CRASHING = -1.0, -2.0


def make_orders(count):
    return pd.DataFrame(
        {
            "order": FIRST_ID + np.arange(count),
            "amount": np.arange(count) + 0.5,
            "zip": [f"0{row % 9}234" for row in range(count)],
            "shop": pd.Categorical(["north", "south"] * (count // 2)),
        }
    )


def price(frame):
    return pd.DataFrame(
        {"order": frame.order, "rate": 1 / frame.amount, "zip": frame.zip.astype(str), "code": frame.shop.cat.codes}
    )


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vectorized")

    def predict(frame):
        if "ORDER_LEDGER" in os.environ:
            with Path(os.environ["ORDER_LEDGER"]).open("a") as file:
                file.write(json.dumps({"orders": frame.order.tolist(), "columns": list(frame.columns)}) + "\n")
        if (frame.amount == REJECTED).any():
            raise ValueError("a negative amount")
        if (frame.amount == CRASHING).any():
            os._exit(3)
        return price(frame)

    return ensemblectl.save(
        folder / "saved", predict=predict, data=make_orders(10), batched=True, verify=False
    ).manifest


@pytest.fixture
def score(saved, tmp_path, monkeypatch):
    """Return a function that scores a table, and returns the summary and the function's calls with its orders."""
    ledger = tmp_path / "ledger.jsonl"
    monkeypatch.setenv("ORDER_LEDGER", str(ledger))
    monkeypatch.chdir(tmp_path)

    def run(frame, *options, file="orders.csv", manifest=saved, code=0):
        frame = frame.assign(note="further")
        frame.to_csv(file, index=False) if file.endswith(".csv") else frame.to_parquet(file)
        result = CliRunner().invoke(
            app, ["score", str(manifest), "--data", file, "--out", "out", "-o", "json", *options]
        )
        assert result.exit_code == code, (result.output, result.exception)
        calls = map(json.loads, ledger.read_text().splitlines())
        return json.loads(result.stdout), [call["orders"] for call in calls if "note" in call["columns"]]

    return run


def read_bad_rows():
    return pd.read_json("out/_errors.jsonl", lines=True).row.tolist()


@pytest.mark.parametrize("file", ["orders.csv", "orders.parquet"])
def test_function_gets_each_row_once_in_growing_frames(score, file):
    orders = make_orders(3000)
    orders.loc[7, "amount"] = 0.0

    summary, calls = score(orders, file=file)

    pd.testing.assert_frame_equal(pd.read_parquet("out").drop(columns="row"), price(orders), check_dtype=False)
    assert pd.read_parquet("out").order.tolist() == orders.order.tolist()
    assert sorted(order for call in calls for order in call) == orders.order.tolist()
    assert max(map(len, calls)) > len(calls[0])
    assert summary["plannedRowsPerSecond"] is None


def test_bad_rows_of_a_pure_function_fail_alone(score):
    orders = make_orders(40)
    orders.loc[[5, 30], "amount"] = [REJECTED, CRASHING]

    score(orders, "--format", "jsonl", code=3)

    assert read_bad_rows() == [5, 30]
    lines = list(map(json.loads, Path("out/part-000000.jsonl").read_text().splitlines()))
    assert [line["order"] for line in lines] == orders.order.drop([5, 30]).tolist()


def test_function_with_side_effects_is_not_bisected(score, saved):
    document = yaml.safe_load(saved.read_text())
    document["spec"]["transforms"][0]["options"]["sideEffects"] = True
    manifest = saved.with_name("effects.yaml")
    manifest.write_text(yaml.safe_dump(document))
    orders = make_orders(40)
    orders.loc[5, "amount"] = REJECTED

    _, calls = score(orders, manifest=manifest, code=3)

    assert [order for call in calls for order in call] == orders.order.tolist()
    assert read_bad_rows() == list(range(len(calls[0])))


@pytest.mark.parametrize("format", ["parquet", "csv", "jsonl"])
def test_text_that_may_be_missing_has_no_quotes(score, format):
    orders = make_orders(4).assign(zip=["01234", None, 'the "old" town', "Zürich"])

    score(orders, "--format", format, file="orders.parquet")

    readers = {
        "parquet": pd.read_parquet,
        "csv": partial(pd.read_csv, dtype={"zip": str}),
        "jsonl": partial(pd.read_json, lines=True, dtype={"zip": str}),
    }
    pd.testing.assert_series_equal(readers[format](f"out/part-000000.{format}").zip, price(orders).zip)


def test_nan_in_a_result_leaves_its_other_values(score):
    orders = make_orders(10)
    orders.loc[3, "amount"] = np.nan

    score(orders)

    pd.testing.assert_frame_equal(pd.read_parquet("out").drop(columns="row"), price(orders), check_dtype=False)


def test_expensive_function_continues_on_a_server(score, monkeypatch):
    monkeypatch.setattr(record_stream, "_DIRECT_SECONDS", 0)
    monkeypatch.setattr(record_stream, "_CHEAP_ROW_SECONDS", 0)
    orders = make_orders(1000)
    orders.loc[900, "amount"] = 0.0

    summary, calls = score(orders)

    pd.testing.assert_frame_equal(pd.read_parquet("out").drop(columns="row"), price(orders), check_dtype=False)
    assert sorted(order for call in calls for order in call) == orders.order.tolist()
    assert summary["plannedRowsPerSecond"] > 0


def test_batches_that_meet_in_a_worker_are_not_repeated(score, monkeypatch):
    monkeypatch.setattr(record_stream, "_DIRECT_SECONDS", 0)
    monkeypatch.setattr(record_stream, "_CHEAP_ROW_SECONDS", 0)
    monkeypatch.setattr(record_stream.BatchSizer, "record", lambda *_: None)
    monkeypatch.setattr(functions, "_MIN_THREADS", 32)
    orders = make_orders(2000)

    _, calls = score(orders)

    assert sorted(order for call in calls for order in call) == orders.order.tolist()
