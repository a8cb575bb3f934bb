"""`ensemblectl predict`: matching columns by name, and printing and saving each kind of output."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.data.tables.columns import find_columns, map_columns
from ensemble_runtime.data.tables.csv.reader import read_table
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import validate_inputs
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.files import read_rows, save_outputs
from ensemblectl.running.predict.rendering import _format_heading, format_row
from ensemblectl.running.predict.run import FilePredictions, mask_labels_of_nan_rows

NAMED = TensorMetadata("x", Datatype.FP32, (3,), columns=("rooms", "floor_area", "age"))
BOXES = np.array([[[1, 2, 3, 4, 0.75, 1], [0] * 6], [[0] * 6] * 2], np.float32)


def output(kind: str | None, *shape: int, name: str = "y", **fields: Any) -> TensorSpec:
    return TensorSpec.model_validate({"name": name, "datatype": "FP32", "shape": shape, "kind": kind, **fields})


def read(tensor: TensorMetadata, text: str, *chosen: str) -> tuple[list[Any], list[str]]:
    warnings: list[str] = []
    return map_columns([tensor], read_table(text, "rows.csv"), chosen, warnings.append)["x"].tolist(), warnings


@given(st.permutations([("Rooms", 1), ("floor area", 2), ("age", 3), ("id", 4), ("x", 5)]))
def test_named_columns_match_in_any_order_and_ignore_others(columns: list[tuple[str, int]]) -> None:
    rows, warnings = read(NAMED, "\n".join(",".join(map(str, line)) for line in zip(*columns, strict=True)))
    assert rows == [[1, 2, 3]] and len(warnings) == 1 and "ignored" in warnings[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rooms,size,years\n1,2,3", "missing columns: floor_area, age;"),
        ("a,b,c\n1,2,3", "missing columns: rooms, floor_area, age;"),
        ("rooms,floor_area,age\n1,2,3\n1,2,-inf", "'age' is infinite in row 1"),
        ("rooms,floor_area,age\n1,2 sqm,3", "'floor_area': got '2 sqm' in row 0"),
    ],
)
def test_invalid_table_names_the_column(text: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        read(NAMED, text)


def test_inexact_names_must_be_unambiguous() -> None:
    assert find_columns(["a+", "Age", "b_c"], ["a-", "age", "AGE", "b c", "b.c"]) == {}


def test_position_is_reported_once_unless_the_user_chose_it() -> None:
    unnamed, table = TensorMetadata("x", Datatype.FP32, (3,)), "c,a,b\n1,2,3\n4,5,6"
    (warning,) = read(unnamed, table)[1]
    assert "by position: c, a, b" in warning
    assert read(unnamed, table, "a", "b", "c") == read(NAMED, table, "a", "b", "c") == ([[2, 3, 1], [5, 6, 4]], [])


def test_infinite_array_value_names_row_and_column() -> None:
    with pytest.raises(DataError, match="row 1, column 'age'"):
        validate_inputs(ServedModel("", "m", (NAMED,), 1, None), {"x": np.array([[1, 2, 3], [1, 2, np.inf]])})


@pytest.mark.parametrize("name", ["a.csv", "a.json", "a.jsonl", "a.parquet", "a.npz"])
@pytest.mark.parametrize("labels", [np.array([2, 1]), np.array(["7", "8"])])
def test_nan_row_has_no_label_and_is_counted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, labels: Any
) -> None:
    server = ServedModel("", "model", (), 1, None)
    save_outputs(tmp_path / name, mask_labels_of_nan_rows({"p": np.array([0.5, np.nan]), "label": labels}, server))
    assert "NaN for 1 of 2 rows" in capsys.readouterr().err
    first, second = read_rows(tmp_path / name)["label"].tolist()
    assert int(first) == int(labels[0]) and (second in (-1, "") if name == "a.npz" else second is None)


@pytest.mark.parametrize("name", ["a.csv", "a.tsv"])
def test_saved_table_contains_no_formulas(tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str) -> None:
    risky, harmless = ["=1+1", "@SUM(1)", "+A1", "-2+3", "\t=1", " =1", "\uff1d1"], ["plain", "-1", "a=b", "a\r=1"]
    texts = risky + harmless
    save_outputs(tmp_path / name, {"-text": np.array(texts), "y": np.full(len(texts), -1e-9)}, texts)
    with (tmp_path / name).open(newline="") as file:
        header, *rows = csv.reader(file, delimiter="," if name == "a.csv" else "\t")
    expected = [f"'{text}" for text in risky] + harmless
    assert (header, rows) == (["file", "'-text", "y"], [[text, text, "-1e-09"] for text in expected])
    assert "formulas" in capsys.readouterr().err


def test_detections_are_saved_as_one_line_per_box(tmp_path: Path) -> None:
    server = ServedModel("", "m", (), 1, None, None, {"y": ("cat", "dog")}, {"y": output("Detection", 2, 6)})
    for name, boxes in (("a.csv", BOXES), ("none.csv", BOXES[1:]), ("a.jsonl", BOXES)):
        FilePredictions(server, {"y": boxes}, ["a.png", "b.png"], {}).save(tmp_path / name)
    assert (
        tmp_path / "a.csv"
    ).read_text() == "file,row,x1,y1,x2,y2,score,class,name\na.png,0,1.0,2.0,3.0,4.0,0.75,1,dog\n"
    assert json.loads((tmp_path / "a.jsonl").read_text())["name"] == "dog"
    assert (tmp_path / "none.csv").read_text().count("\n") == 1


@pytest.mark.parametrize(
    ("spec", "row", "expected"),
    [
        (None, [0.25, 0.75], "0.25 0.75"),
        (output("MultiClass", 2), [0.25, 0.75], "cat 0.25, dog 0.75"),
        (output("Binary"), 0.25, "cat 0.75, dog 0.25"),
        (output("Binary", 2), [np.nan, np.nan], "nan nan"),
        (output("MultiLabel", 2), [0.75, 0.875], "cat 0.75, dog 0.875"),
        (output("Quantiles", 2, quantiles=[0.1, 0.9]), [1, 2], "q0.1 1, q0.9 2"),
        (output("MeanVariance", 2, spread="StdDev"), [1, 2], "mean 1, StdDev 2"),
        (output("Segmentation", 2, 1, 4), [[[1, 0, 0, 0]], [[0, 1, 1, 1]]], "2x1x4: dog 75.0%, cat 25.0%"),
        (output("Label", 2, 2, datatype="UINT8"), [[0, 0], [0, 1]], "2x2: cat 75.0%, dog 25.0%"),
        (output("Uncertainty", 1, 2), [[0, 1]], "1x2: mean 0.5, max 1"),
        (output("Detection", 2, 6), BOXES[0], "1 box, dog 0.75 (1 2 3 4)"),
    ],
)
def test_row_is_printed_by_kind(spec: TensorSpec | None, row: Any, expected: str) -> None:
    assert format_row(np.array([row], float), spec, ("cat", "dog")) == expected


@pytest.mark.parametrize("spec", [None, output("MultiClass", 1000), output("MultiLabel", 1000)])
def test_top_classes_are_printed_without_names(spec: TensorSpec | None) -> None:
    scores = np.zeros((1, 1000))
    scores[0, [999, 281, 40]] = 0.25, 0.625, 0.125
    assert format_row(scores, spec, ()) == "class 281 0.625, class 999 0.25, class 40 0.125"


def test_many_values_are_not_taken_for_classes() -> None:
    assert format_row(np.arange(12.0)[None], None, ()) == "0 1 2 3 4 5 6 7 8 9 ..."


def test_top_class_of_each_token_is_printed() -> None:
    scores = np.array([[[0.25, 0.75], [0.875, 0.125]]])
    assert format_row(scores, output("MultiClass", -1, 2), ("other", "person")) == "person, other"


def test_class_names_with_commas_stay_apart() -> None:
    scores = np.array([[0.75, 0.25]])
    assert format_row(scores, output("MultiClass", 2), ["palace", "bell cote, bell cot"]).startswith(
        "palace 0.75; bell"
    )


@pytest.mark.parametrize(("row", "heading"), [([0.75, 0.25], "logits (probabilities)"), ([3.0, -2.0], "logits")])
def test_heading_says_when_logits_have_become_probabilities(row: list[float], heading: str) -> None:
    assert _format_heading("logits", np.array([row])) == heading
