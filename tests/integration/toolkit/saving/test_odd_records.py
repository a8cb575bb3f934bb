"""One odd record does not change the results of the other records of its batch."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import ensemblectl

SALES = pd.DataFrame(
    {
        "day": ["2024-01-20", "2024-02-03", "2024-05-06"],
        "us_day": ["01/20/2024", "02/03/2024", "05/06/2024"],
        "shop": ["a", "b", "a"],
        "units": [1, 2, 3],
    }
)
LEVELS = {"a": 1, "b": 2}


def to_floats(rows):
    return np.asarray(rows, float).reshape(len(rows))


def read_month(frame):
    return pd.to_datetime(frame.day, errors="coerce").dt.month


def put_new_shops_last(frame):
    is_known = frame.shop.isin(LEVELS)
    return pd.concat([frame[is_known], frame[~is_known]]).units


def put_some_orders_last(frame):
    return pd.concat([frame[frame.units != 77], frame[frame.units == 77]]).units


def save(folder, function, combine=None):
    return ensemblectl.save(folder, {"m": (to_floats, function)}, combine, data=SALES, batched=True, verify=False)


def list_fallbacks(report):
    return [warning for warning in report.warnings if "DataFrames of one row" in warning]


@pytest.mark.parametrize(
    ("function", "combine", "column"),
    [
        (read_month, None, "day"),
        (lambda frame: pd.to_datetime(frame.us_day).dt.month, None, "us_day"),
        (lambda frame: frame.shop.map(LEVELS).astype(str) == "1", None, "shop"),
        (lambda frame: frame.shop.fillna("a").map(LEVELS).astype(str) == "1", None, "shop"),
        (put_new_shops_last, None, "shop"),
        (lambda frame: frame.units, lambda outputs, frame: outputs["m"] * read_month(frame), "day"),
    ],
    ids=["time", "day-first", "null", "new-string", "concat", "combine"],
)
def test_function_that_an_odd_record_disturbs_gets_single_rows(tmp_path, function, combine, column):
    (warning,) = list_fallbacks(save(tmp_path, function, combine))
    assert f"'{column}'" in warning


@pytest.mark.parametrize(
    "function",
    [
        lambda frame: pd.to_datetime(frame.day).dt.month,  # a batch that fails is divided
        lambda frame: pd.to_datetime(frame.day, format="ISO8601", errors="coerce").dt.month,
        lambda frame: frame.shop.map(LEVELS),
    ],
    ids=["raises", "format", "map"],
)
def test_other_functions_keep_their_batches(tmp_path, function):
    assert not list_fallbacks(save(tmp_path, function))


@pytest.mark.parametrize(
    ("function", "column"),
    [
        (read_month, "day"),
        (put_new_shops_last, "shop"),
        (lambda frame: frame.units.fillna(frame.units.mean()), "units"),
    ],
    ids=["time", "concat", "null"],
)
def test_predict_that_an_odd_record_disturbs_gets_single_records(tmp_path, function, column):
    def predict(frame):
        return function(frame).tolist()

    report = ensemblectl.save(tmp_path, predict=predict, data=SALES, batched=True, verify=False)
    (warning,) = [warning for warning in report.warnings if "one record at a time" in warning]
    assert f"'{column}'" in warning


def test_server_honours_a_permuted_index_and_takes_a_large_integer(tmp_path):
    def combine(outputs, frame):
        return put_some_orders_last(frame.assign(units=outputs["m"])) * 2

    report = save(tmp_path, put_some_orders_last, combine)
    assert not list_fallbacks(report)
    with ensemblectl.Ensemble.load(report.manifest) as ensemble:
        assert ensemble.predict(SALES.assign(units=[77, 5, 6]))["prediction"].tolist() == [154, 10, 12]
        large = SALES.assign(units=2**53 + 2)
        assert ensemble.predict(large)["prediction"].tolist() == [2**54 + 4] * 3
