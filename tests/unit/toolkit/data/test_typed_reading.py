"""Columns keep their values and types from every source, and only the needed ones are converted."""

from __future__ import annotations

import gzip
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.data.tables.batches import read_columns
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.ui.form import read_first_row
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.files import find_sources, read_rows, read_typed_rows
from ensemblectl.data.inputs import DataOptions, read_inputs
from ensemblectl.data.memory import open_rows
from ensemblectl.data.readers import opening

FRAME = pd.DataFrame(
    {
        "size": [1.5, None],
        "count": pd.array([2**60 + 1, None], "Int64"),
        "flag": pd.array([True, None], "boolean"),
        "city": pd.Categorical(["none", None]),
        "day": [date(2024, 1, 31), None],
        "time": pd.to_datetime(["2024-01-31 09:30:00+01:00", None]),
        "meta": [{"k": 1}, {"k": 2}],
    }
)
NUMBERS = TensorMetadata("x", Datatype.FP32, (2,), columns=("size", "flag"))
TEXT_TYPES = (ColumnType.INTEGER, ColumnType.CATEGORY, ColumnType.DATE, ColumnType.TIMESTAMP)
TEXTS = TensorMetadata("t", Datatype.BYTES, (4,), columns=("count", "city", "day", "time"), column_types=TEXT_TYPES)


def convert(rows: Any, *inputs: TensorMetadata) -> Any:
    reader = open_rows(rows, inputs[0].name)
    schema = TableSchema(inputs)
    return schema.to_inputs(read_columns(reader, schema.select(reader)))


def write_frame(file: Path, frame: pd.DataFrame = FRAME) -> Path:
    if file.suffix == ".parquet":
        frame.to_parquet(file)
    else:
        frame.to_csv(file, index=False)
    return file


@pytest.mark.parametrize("source", ["a.parquet", "a.csv", "a.csv.gz", "a.csv.bz2", "pandas", "series", "arrow"])
def test_typed_columns_give_the_same_inputs_from_every_source(tmp_path: Path, source: str) -> None:
    if "." in source:
        model = ServedModel("", "m", (NUMBERS, TEXTS), 64, None)
        inputs, _ = read_inputs(find_sources(write_frame(tmp_path / source)), model, DataOptions())
    else:
        mixed = FRAME.assign(unused=[1, "text"])  # Arrow has no type for this column
        inputs = convert({"pandas": mixed, "series": dict(mixed), "arrow": pa.table(FRAME)}[source], NUMBERS, TEXTS)
    np.testing.assert_array_equal(inputs["x"], [[1.5, 1], [np.nan, np.nan]])
    assert inputs["t"].tolist() == [[str(2**60 + 1), "none", "2024-01-31", "2024-01-31T09:30:00+01:00"], [""] * 4]


@pytest.mark.parametrize(("name", "city", "meta"), [("a.parquet", "Category", None), ("a.csv", "String", "String")])
def test_sample_has_the_type_of_each_column(tmp_path: Path, name: str, city: str, meta: str | None) -> None:
    columns = read_typed_rows(write_frame(tmp_path / name, FRAME.assign(city=pd.Categorical(["Bern", None]))))
    types = [column.type for column in columns.values()]
    assert types == ["Float", "Integer", "Boolean", city, "Date", "Timestamp", meta]
    assert columns["count"].values.tolist() == [2**60 + 1, None]


MARKERS = [None, np.nan, np.float32("nan"), pd.NA, pd.NaT, np.datetime64("NaT"), np.ma.masked, Decimal("NaN")]


@pytest.mark.parametrize("marker", MARKERS, ids=repr)
def test_every_marker_of_a_missing_value_is_recognized(marker: Any) -> None:
    number = TensorMetadata("x", Datatype.FP32, (1,))
    text = TensorMetadata("x", Datatype.BYTES, (1,))
    for tensor, present, missing in ((number, 1.5, np.nan), (number, True, np.nan), (text, "a", "")):
        values = np.fromiter([present, marker], object)
        for rows in (values, values[:, None], list(values), {"x": values}, pd.DataFrame({"x": values}, dtype=object)):
            np.testing.assert_array_equal(convert(rows, tensor)["x"], [[present], [missing]])


@pytest.mark.parametrize("dtype", [np.float32, np.int64, np.bool_])
def test_masked_values_are_missing(dtype: Any) -> None:
    rows = np.ma.masked_array(np.ones((2, 2), dtype), [[False, True], [False, False]])
    for form in (rows, list(rows), {"size": rows[:, 0], "flag": rows[:, 1]}):
        np.testing.assert_array_equal(convert(form, NUMBERS)["x"], [[1, np.nan], [1, 1]])


def test_csv_has_the_missing_values_of_pandas(tmp_path: Path) -> None:
    markers = sorted(pd._libs.parsers.STR_NA_VALUES | {"NaT", "--"})
    (tmp_path / "a.csv").write_text("a,b\n0.5,1\n" + "".join(f"{marker},1\n" for marker in markers))
    assert np.isnan(read_rows(tmp_path / "a.csv")["a"][1:]).all()


def test_images_of_different_sizes_stay_separate_arrays() -> None:
    images = [np.zeros((2, 3), np.uint8), np.zeros((4, 3), np.uint8)]
    for rows in (images, np.fromiter(images, object)):
        converted = convert(rows, TensorMetadata("x", Datatype.UINT8, (-1, 3)))["x"]
        assert [(row.shape, row.dtype) for row in converted] == [((2, 3), np.uint8), ((4, 3), np.uint8)]


def test_web_ui_converts_only_the_needed_columns() -> None:
    spec = TensorSpec(name="x", datatype=Datatype.FP32, shape=(2,), columns=("size", "flag"))
    row = read_first_row(b'size,flag,list\n1.5,True,"1,5"\n2.5,,"2,5"\n', [spec])
    assert row == {"inputs": {"x": [1.5, 1]}, "warnings": ["ignored columns: list"]}


def test_decompressed_size_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(opening, "_MAX_DECOMPRESSED_BYTES", 1000)
    (tmp_path / "a.csv.gz").write_bytes(gzip.compress(b"a\n" + b"1\n" * 1000))
    with pytest.raises(DataError, match="split the file"):
        read_rows(tmp_path / "a.csv.gz")


def test_sample_reports_numbers_and_dates_that_stay_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a.csv").write_text("size,day,city\n1,01/02/2024,Bern\n#DIV/0!,03/04/2024,Rome\n")
    assert {column.type for column in read_typed_rows(tmp_path / "a.csv").values()} == {"String"}
    size, day = capsys.readouterr().err.splitlines()
    assert "#DIV/0!" in size and "ISO 8601" in day
