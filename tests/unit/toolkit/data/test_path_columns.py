"""A table's column of paths becomes files, and its Text columns stay exact."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.data.tables.column_values import NULL_TEXT
from ensemble_runtime.data.tables.parsing import ignore_warning
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.files import read_file
from ensemblectl.clients.gateway.inference import split_rows
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.files import find_sources
from ensemblectl.data.inputs import DataOptions, read_inputs
from ensemblectl.data.items import list_items, to_file_inputs
from ensemblectl.data.memory import convert_rows

SOUND = TensorMetadata("sound", Datatype.BYTES, (), media_types=("image/png", "application/octet-stream"))
PHOTO = TensorMetadata("image", Datatype.UINT8, (-1, -1, 3), media_types=("image/png",))
AGE = TensorMetadata("age", Datatype.FP32, (1,))
SIGNAL = TensorMetadata("signal", Datatype.FP32, (-1,))
TEXTS = TensorMetadata("texts", Datatype.BYTES, (1,), columns=("note",), column_types=(ColumnType.TEXT,))
DECOMPOSED = " cafe\u0301 "


def describe(*inputs: TensorMetadata) -> ServedModel:
    return ServedModel("", "m", inputs, 64, None, transforms=("Python",))


def write(name: str, content: str) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(content)


def read(name: str, *inputs: TensorMetadata) -> Any:
    server = describe(*inputs)
    assert list_items([name], server, DataOptions()) is None
    return read_inputs(find_sources(Path(name)), server, DataOptions())[0]


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_path_starts_in_the_tables_folder_and_else_in_the_working_directory(tmp_path: Path) -> None:
    write("data/a.wav", "beside the table")
    write("a.wav", "hidden by that")
    write("007", "in the working directory")
    write("data/rows.csv", f"sound,age\na.wav,0.5\n007,1\n{tmp_path}/a.wav,2\n")

    inputs = read("data/rows.csv", SOUND, AGE)

    assert list(map(read_file, inputs["sound"])) == [
        b"beside the table",
        b"in the working directory",
        b"hidden by that",
    ]
    assert inputs["age"].tolist() == [[0.5], [1], [2]]


@pytest.mark.parametrize("tensor", [SOUND, PHOTO])
def test_each_table_of_a_folder_has_its_own_files(tensor: TensorMetadata) -> None:
    for day in ("1", "2"):
        write(f"data/{day}/rows.csv", f"{tensor.name}\n../../files-{day}/a.png\n")
        write(f"files-{day}/a.png", day)
    assert list(map(read_file, read("data", tensor)[tensor.name])) == [b"1", b"2"]


@pytest.mark.parametrize(("cell", "reason"), [("b.wav", "no file 'b.wav'"), (".", "no file '.'"), ("", "no value")])
def test_missing_file_is_reported_with_its_row(cell: str, reason: str) -> None:
    write("a.wav", "")
    write("rows.csv", f"sound,age\na.wav,1\n{cell},2\n")
    with pytest.raises(DataError, match=f"column 'sound': .*{reason} in row 1"):
        read("rows.csv", SOUND, AGE)


def test_table_for_photos_needs_the_column_of_their_input() -> None:
    write("rows.csv", "path\na.png\n")
    with pytest.raises(DataError, match="missing columns: image"):
        read("rows.csv", PHOTO)


@pytest.mark.parametrize("name", ["a.csv", "a.ico", "a"])
def test_input_for_any_file_gets_each_file_unchanged(name: str) -> None:
    write(f"files/{name}", "x,y\n1,2\n")
    items = list_items(["files"], describe(SOUND), DataOptions())
    assert items is not None
    assert list(map(read_file, to_file_inputs(items, describe(SOUND))["sound"])) == [b"x,y\n1,2\n"]


@pytest.mark.parametrize("source", ["a.parquet", "a.json", "a.jsonl", "records", "frame"])
def test_exact_formats_keep_the_empty_text_apart_from_null(source: str) -> None:
    records = [{"note": note} for note in ("", None, "NA", DECOMPOSED)]
    pd.DataFrame(records).to_parquet("a.parquet")
    write("a.json", json.dumps(records, ensure_ascii=False))
    write("a.jsonl", "\n".join(json.dumps(record, ensure_ascii=False) for record in records))
    if "." in source:
        inputs = read(source, TEXTS)
    else:
        inputs = convert_rows(records if source == "records" else pd.DataFrame(records), [TEXTS], ignore_warning)
    assert inputs["texts"].ravel().tolist() == ["", NULL_TEXT, "NA", DECOMPOSED]


def test_csv_has_the_nulls_of_pandas() -> None:
    write("a.csv", f"age,note\n1,\n2,NA\n3,007\n4,{DECOMPOSED}\n")
    expected = pd.read_csv("a.csv")["note"].fillna(NULL_TEXT).tolist()
    assert read("a.csv", AGE, TEXTS)["texts"].ravel().tolist() == expected


def test_text_column_may_be_named_like_another_input() -> None:
    numbers = TensorMetadata("note", Datatype.FP64, (1,), columns=("age",), column_types=(ColumnType.FLOAT,))
    write("a.csv", "age,note\n1,007\n")
    assert read("a.csv", numbers, TEXTS)["texts"].tolist() == [["007"]]


def test_long_rows_may_differ_in_shape_between_batches() -> None:
    lengths = [2**18, 2]
    write("a.jsonl", "\n".join(json.dumps({"signal": [0.5] * length}) for length in lengths))
    assert list(map(len, read("a.jsonl", SIGNAL)["signal"])) == lengths


def test_requests_are_split_by_the_actual_size_of_their_texts() -> None:
    server = replace(describe(replace(TEXTS, max_bytes=2**24)), max_body_bytes=2**20)
    long_text = "é" * 300_000
    texts = np.array([["a"], [long_text], ["b"], [long_text], ["c"]], object)
    assert split_rows(server, {"texts": texts}, 5, 64, 1) == [slice(0, 3), slice(3, 5)]
