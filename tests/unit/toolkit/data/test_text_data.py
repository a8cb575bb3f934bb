"""Columns for text inputs are read verbatim, while other columns are parsed as numbers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.data.tables.columns import map_columns, text_columns_for
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import validate_inputs
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.files import read_rows, save_outputs
from ensemblectl.data.labels import encode_text_output, to_text_targets

TEXT = TensorMetadata("text", Datatype.BYTES, (1,))
CODE, WEIGHT = TensorMetadata("code", Datatype.BYTES, (1,)), TensorMetadata("weight", Datatype.FP32, (1,))
PAIR = TensorMetadata("text", Datatype.BYTES, (2,))


def read(file: Path, *inputs: TensorMetadata, columns: tuple[str, ...] = ()) -> dict[str, list[Any]]:
    server = ServedModel("http://h:1", "m", inputs, 64, None)
    arrays, _ = validate_inputs(server, map_columns(inputs, read_rows(file, is_text=text_columns_for(inputs)), columns))
    return {name: array.tolist() for name, array in arrays.items()}


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", "id,text\n1,007\n2,a − b\n3,\n"),
        ("a.csv", "n,review\n1,007\n2,a − b\n3,\n"),
        ("a.tsv", "n\tTEXT\n1\t007\n2\ta − b\n3\t\n"),
        ("a.jsonl", '{"text": "007"}\n{"text": "a − b"}\n{"text": null}\n'),
        ("a.json", '{"text": ["007", "a − b", ""]}'),
        ("a.json", '[["007"], ["a − b"], [""]]'),
        ("a.json", '["007", "a − b", null]'),
        ("a.json", '{"columns": ["text"], "data": [["007"], ["a − b"], [""]]}'),
        (
            "a.json",
            '{"inputs": [{"name": "text", "datatype": "BYTES", "shape": [3, 1], "data": ["007", "a − b", ""]}]}',
        ),
    ],
)
def test_text_columns_are_read_verbatim(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_text(content)
    assert read(tmp_path / name, TEXT) == {"text": [["007"], ["a − b"], [""]]}


def test_text_columns_do_not_affect_decimal_mark(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("code;weight\n1.234;1,5\n5,6;2,25\n")
    assert read(tmp_path / "a.csv", CODE, WEIGHT) == {"code": [["1.234"], ["5,6"]], "weight": [[1.5], [2.25]]}


@pytest.mark.parametrize("name", ["a.csv", "a.tsv", "a.parquet", "a.json", "a.jsonl", "a.npz"])
def test_saved_text_round_trips(tmp_path: Path, name: str) -> None:
    save_outputs(tmp_path / name, {"text": np.array([["01", "größe"], ["b", "c"]]), "weight": np.array([[0.5], [1]])})
    assert read(tmp_path / name, PAIR, WEIGHT) == {"text": [["01", "größe"], ["b", "c"]], "weight": [[0.5], [1.0]]}


@pytest.mark.parametrize(
    ("inputs", "columns", "message"),
    [
        ((TEXT,), (), "2 text columns (title, body), expected 1"),
        ((TEXT,), ("lost",), "--columns: there is no 'lost'"),
        ((TensorMetadata("text", Datatype.BYTES, (3,)),), (), "2 text columns (title, body), expected 3"),
    ],
)
def test_ambiguous_text_columns_are_rejected(
    tmp_path: Path, inputs: tuple[TensorMetadata, ...], columns: tuple[str, ...], message: str
) -> None:
    (tmp_path / "a.csv").write_text("id,title,body\n1,a,b\n2,c,d\n")
    assert read(tmp_path / "a.csv", PAIR) == {"text": [["a", "b"], ["c", "d"]]}
    assert read(tmp_path / "a.csv", TEXT, columns=("body",)) == {"text": [["b"], ["d"]]}
    with pytest.raises(DataError) as error:
        read(tmp_path / "a.csv", *inputs, columns=columns)
    assert message in str(error.value)


def test_numeric_array_is_rejected_for_text_input(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", np.arange(3))
    with pytest.raises(DataError, match="data 'text': got int64, expected text"):
        read(tmp_path / "a.npy", TEXT)


def test_ragged_text_lists_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps([["a", "b"], ["c"]]))
    with pytest.raises(DataError, match="expected 2 for input 'text'"):
        read(tmp_path / "a.json", PAIR)


def test_text_labels_are_encoded_in_sorted_order() -> None:
    output = TensorSpec(name="label", datatype=Datatype.BYTES, shape=(), max_bytes=9)
    predictions = np.array(["dog", "cat"])
    arrays = {
        "answers": predictions,
        "members": np.array([["dog", "ant"]]),
        "truth": to_text_targets(np.array([7, 8]), (2,)),
    }
    spec, found, texts = encode_text_output(output, arrays)
    assert [texts[index] for index in found["members"][0]] == ["dog", "ant"]
    assert spec.datatype is Datatype.INT64 and spec.max_bytes is None
    assert {name: array.tolist() for name, array in found.items()} == {
        "answers": [4, 3],
        "members": [[4, 2]],
        "truth": [0, 1],
    }
