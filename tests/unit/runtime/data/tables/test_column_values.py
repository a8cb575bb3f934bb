"""Typed columns: the elements that each value becomes, and the values that are rejected."""

from datetime import date, datetime
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pytest

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.combining.combination import check_inputs
from ensemble_runtime.data.tables.column_values import ColumnValueError
from ensemble_runtime.data.tables.columns import map_columns


def make_input(datatype: str, *types: str, **fields: Any) -> TensorSpec:
    columns = ["a", "b", "c"][: len(types)]
    document = {"name": "x", "datatype": datatype, "shape": [len(types)], "columns": columns, "columnTypes": types}
    return TensorSpec.model_validate(document | fields)


def convert(datatype: str, column_type: str, values: Any, **fields: Any) -> list[Any]:
    column = values if isinstance(values, np.ndarray) else np.fromiter(values, object)
    return map_columns([make_input(datatype, column_type, **fields)], {"a": column})["x"][:, 0].tolist()


@pytest.mark.parametrize(
    ("column_type", "values", "expected"),
    [
        ("String", ["NA", "null", " a ", b"b", 7], ["NA", "null", " a ", "b", "7"]),
        ("Integer", [2**63 + 1, "+007", 3.0, "12.0", Decimal(5)], [str(2**63 + 1), "7", "3", "12", "5"]),
        ("Integer", np.ma.masked_array([2**60 + 1, 0], [False, True]), [str(2**60 + 1), ""]),
        ("Boolean", [True, "FALSE", 1, 0.0], ["true", "false", "true", "false"]),
        ("Category", ["007", 7, 7.0, 1.5, True], ["007", "7", "7", "1.5", "true"]),
        ("Float", [1, "1e-3", 0.1], ["1.0", "0.001", "0.1"]),
        ("Date", [date(2024, 2, 29), "2024-02-29 00:00:00", datetime(2024, 2, 29)], ["2024-02-29"] * 3),
        ("Date", np.array(["2024-02-29", "NaT"], "datetime64[ns]"), ["2024-02-29", ""]),
        ("Timestamp", ["2024-02-29", "2024-02-29 00:00", "2024-02-29T00:00:00.000"], ["2024-02-29T00:00:00"] * 3),
        ("Timestamp", np.array([1], "datetime64[ns]"), ["1970-01-01T00:00:00.000000001"]),
        ("Timestamp", ["2024-07-01T09:30:00.50Z"], ["2024-07-01T09:30:00.5+00:00"]),
        (
            "Timestamp",
            [pd.Timestamp("2024-07-01 09:30:00.000000001", tz="Europe/Oslo"), "2024-07-01 09:30:00,000000001+02"],
            ["2024-07-01T09:30:00.000000001+02:00"] * 2,
        ),
    ],
)
def test_each_value_has_one_spelling(column_type: str, values: Any, expected: list[str]) -> None:
    assert convert("BYTES", column_type, values) == expected


@pytest.mark.parametrize("column_type", ["Float", "Integer", "Boolean", "Category"])
def test_every_marker_of_a_missing_value_is_null(column_type: str) -> None:
    markers = [None, np.nan, np.float32("nan"), pd.NA, pd.NaT, np.datetime64("NaT", "s"), np.ma.masked, ""]
    assert convert("BYTES", column_type, markers) == [""] * len(markers)
    assert np.isnan(convert("FP64", column_type, markers)).all()


def test_a_masked_number_is_null_whatever_it_hides() -> None:
    column = np.ma.masked_array([1, 2**60], [False, True])
    np.testing.assert_array_equal(convert("FP64", "Boolean", column), [1, np.nan])
    with pytest.raises(ColumnValueError, match="null in row 1"):
        convert("INT64", "Integer", column)


def test_numbers_stay_exact() -> None:
    assert convert("FP64", "Category", np.array([2**53 - 1, 1 - 2**53])) == [2**53 - 1, 1 - 2**53]
    assert convert("INT64", "Integer", [2**63 - 1, 2.0, True]) == [2**63 - 1, 2, 1]
    assert convert("BOOL", "Boolean", [1, False]) == [True, False]


@pytest.mark.parametrize(
    ("datatype", "column_type", "values"),
    [
        ("FP64", "Float", np.array(["1.5", "oops"])),
        ("FP64", "Float", [1.5, "1.5"]),
        ("FP64", "Float", [1.5, [1]]),
        ("FP64", "Float", [1.5, 10**400]),
        ("FP64", "Float", np.array(["NaT", "2024-01-01"], "datetime64[ns]")),
        ("FP32", "Float", np.array([1, 1e39])),
        ("FP64", "Integer", np.array([1, 1.5])),
        ("FP64", "Integer", np.array([1, 2**53 + 1])),
        ("FP64", "Integer", np.array([1, -(2**63)])),
        ("FP64", "Category", [None, 2**53 + 1]),
        ("FP32", "Category", np.array([1, 2**24 + 1])),
        ("FP64", "Boolean", np.array([1, 2])),
        ("INT64", "Integer", [1, None]),
        ("INT64", "Integer", np.array([1, 2.0**63])),
        ("UINT8", "Integer", np.array([1, -1])),
        ("BYTES", "Integer", ["1", "1.5"]),
        ("BYTES", "Integer", [1, 2.0**54]),
        ("BYTES", "Integer", ["1", "NA"]),
        ("BYTES", "Boolean", ["true", "yes"]),
        ("BYTES", "Float", ["1", "1e999"]),
        ("BYTES", "String", ["a", 7.5]),
        ("BYTES", "Category", ["a", {}]),
        ("BYTES", "String", ["a", "a\0"]),
        ("BYTES", "String", ["a", "\ud800"]),
        ("BYTES", "Date", ["2024-02-29", "2023-02-29"]),
        ("BYTES", "Date", ["2024-02-29", "01/02/2024"]),
        ("BYTES", "Date", ["2024-02-29", "2024-02-29T00:00:01"]),
        ("BYTES", "Timestamp", ["2024-02-29", 1709164800]),
        ("BYTES", "Timestamp", ["2024-02-29", "2024-02-29T09:30.5"]),
    ],
)
def test_a_wrong_value_is_rejected_with_its_row_and_column(datatype: str, column_type: str, values: Any) -> None:
    with pytest.raises(ColumnValueError, match=r"column 'a'.* in row 1") as caught:
        convert(datatype, column_type, values)
    assert (caught.value.column, caught.value.row) == ("a", 1)
    assert "row" not in caught.value.reason


def test_a_long_text_is_rejected_with_its_row() -> None:
    with pytest.raises(ColumnValueError, match=r"row 1.*maxBytes"):
        convert("BYTES", "String", ["abc", "abü"], maxBytes=3)


def test_a_whole_array_is_converted_by_its_last_axis() -> None:
    tensor = make_input("FP64", "Float", "Integer", shape=[2, 2])
    with pytest.raises(ColumnValueError) as caught:
        map_columns([tensor], {"x": np.array([[[0.5, 1], [0.5, 2]], [[0.5, 3], [0.5, 4.5]]])})
    assert (caught.value.column, caught.value.row) == ("b", 1)


def test_inputs_without_types_take_masked_columns() -> None:
    column = {"a": np.ma.masked_array([7, 0], [False, True])}
    np.testing.assert_array_equal(
        map_columns([make_input("FP32", "Float", columnTypes=None)], column)["x"], [[7], [np.nan]]
    )
    assert map_columns([make_input("BYTES", "String", columnTypes=None)], column)["x"].tolist() == [["7"], [""]]


@pytest.mark.parametrize(
    ("tensor", "problem"),
    [
        (make_input("FP64", "Float", "Integer", columnTypes=["Float"]), "got 1 types"),
        (make_input("FP64", "Float", columns=None), "got 1 types"),
        (make_input("FP64", "Float", "Date"), "column 'b'"),
        (make_input("INT64", "String"), "column 'a'"),
    ],
)
def test_the_manifest_rejects_types_that_do_not_fit(tensor: TensorSpec, problem: str) -> None:
    ((path, message),) = check_inputs([tensor])
    assert path == ("inputs", 0, "columnTypes")
    assert problem in message
