"""Data files in any supported dialect parse to the same values, or are rejected."""

from __future__ import annotations

import codecs
import csv
import io
import json
import math
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from PIL import Image

from ensemble_runtime.config import Datatype
from ensemble_runtime.data.tables.columns import map_columns
from ensemble_runtime.data.tables.csv.reader import read_table
from ensemble_runtime.data.tables.decoding import decode_text
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.files import TextFormat, read_rows, save_outputs
from ensemblectl.data.images import ImageFolder, list_images
from ensemblectl.util.choices import PixelRange

FRAME = pd.DataFrame({"age": [31, 45], "weight": [70.5, None], "city": ["Köln", "Bern"]})


def server(*inputs: TensorMetadata) -> ServedModel:
    return ServedModel("http://127.0.0.1:1", "people", inputs, 64, None)


def inputs(*tensors: TensorMetadata) -> tuple[TensorMetadata, ...]:
    return tensors


def vector(name: str, *shape: int, datatype: Datatype = Datatype.FP32) -> TensorMetadata:
    return TensorMetadata(name, datatype, shape)


def format_locale(value: float, decimal: str, group: str) -> str:
    """Format a number with a locale's decimal mark and thousands separator."""
    text = f"{value:,}" if group else str(value)
    return text.translate({ord(","): group, ord("."): decimal})


numbers = st.integers(-(10**9), 10**9) | st.integers(-(10**9), 10**9).map(lambda n: n / 100)
tables = st.integers(1, 4).flatmap(
    lambda width: st.lists(st.lists(numbers, min_size=width, max_size=width), min_size=1, max_size=6)
)


@given(
    rows=tables,
    decimal_group=st.sampled_from([(".", ""), (".", ","), (",", ""), (",", "."), (",", "\u202f"), (".", "'")]),
    delimiter=st.sampled_from(",;\t|"),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"]),
    newline=st.sampled_from(["\n", "\r\n", "\r"]),
    stated=st.booleans(),
)
def test_any_csv_dialect_parses_correctly_or_is_rejected(
    rows: list[list[float]], decimal_group: tuple[str, str], delimiter: str, encoding: str, newline: str, stated: bool
) -> None:
    assume(stated or delimiter != "," or decimal_group[1] != ".")  # where commas separate, a point is decimal
    written = io.StringIO()
    writer = csv.writer(written, delimiter=delimiter, lineterminator=newline)
    writer.writerow([f"größe {i}" for i in range(len(rows[0]))])
    writer.writerows([[format_locale(value, *decimal_group) for value in row] for row in rows])
    text = decode_text(written.getvalue().encode(encoding), "rows.csv")
    try:
        columns = read_table(text, "rows.csv", decimal_group[0] if stated else None)
    except DataError as error:
        assert "--decimal" in str(error) or "sep=" in str(error)
        assert not (stated and "--decimal" in str(error))
        return
    assert list(columns) == [f"größe {i}" for i in range(len(rows[0]))]
    np.testing.assert_array_equal(np.stack(list(columns.values()), axis=1), np.array(rows, float))


@given(text=st.text(alphabet='0123456789.,;\t"\n-eE ab|', max_size=60) | st.text(max_size=40))
def test_arbitrary_text_parses_or_raises_data_error(text: str) -> None:
    try:
        columns = read_table(text, "rows.csv")
    except DataError as error:
        assert str(error).startswith("rows.csv: ")
        assert "\n" not in str(error).removeprefix("rows.csv: ").strip()
    else:
        assert len({len(column) for column in columns.values()}) <= 1


@given(
    value=st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3),
        lambda inner: (
            st.lists(inner, max_size=3)
            | st.dictionaries(st.sampled_from(["data", "columns", "inputs", "name", "x", "0", "1"]), inner, max_size=3)
        ),
        max_leaves=8,
    )
)
def test_arbitrary_json_parses_or_raises_data_error(value: Any, tmp_path_factory: pytest.TempPathFactory) -> None:
    file = tmp_path_factory.getbasetemp() / "any.json"
    file.write_text(json.dumps(value))
    try:
        found = read_rows(file)
    except DataError as error:
        assert str(error).startswith(str(file))
    else:
        assert all(isinstance(array, np.ndarray) for array in found.values())


@pytest.mark.parametrize("orient", ["records", "split", "columns", "table", "index"])
def test_pandas_json_orients_are_read(tmp_path: Path, orient: Any) -> None:
    FRAME.to_json(tmp_path / "rows.json", orient=orient)
    check(read_rows(tmp_path / "rows.json"))


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.csv", "rows.tsv", "rows.parquet", "rows"])
def test_pandas_file_formats_are_read(tmp_path: Path, name: str) -> None:
    file = tmp_path / name
    match file.suffix:
        case ".jsonl":
            FRAME.to_json(file, orient="records", lines=True)
        case ".parquet":
            FRAME.to_parquet(file)
        case suffix:  # includes the index, which must be dropped
            FRAME.to_csv(file, sep="\t" if suffix == ".tsv" else ",")
    check(read_rows(file))


def check(found: Any) -> None:
    assert found["age"].tolist() == [31, 45]
    assert found["weight"][0] == 70.5 and math.isnan(found["weight"][1])
    assert found["city"].tolist() == ["Köln", "Bern"]
    assert "index" in found or len(found) == 3  # orient `table` names it


def test_inference_request_body_is_read(tmp_path: Path) -> None:
    body = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [2, 2], "data": [1, 2, 3, None]}]}
    (tmp_path / "body.json").write_text(json.dumps(body))
    found = read_rows(tmp_path / "body.json")
    np.testing.assert_array_equal(found["x"], np.array([[1, 2], [3, np.nan]], np.float32))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.json", '{"p": 1, "q": 2.5}\n{"p": 3, "q": 4}'),  # JSON Lines with a .json suffix
        ("a.jsonl", '{"p": 1, "q": 2.5}\r{"p": 3, "q": 4}\r'),
        ("a.jsonl", '[\n  {"p": 1, "q": 2.5},\n  {"p": 3, "q": 4}\n]'),
        ("a.jsonl", '[{"p": 1, "q": 2.5}, {"p": 3, "q": 4}]'),
        ("a.json", '[{"p": "1", "q": "2.5"}, {"p": "3", "q": "4"}]'),
        ("a.csv", "p,q\n１,２．５\n3,4\n"),
    ],
)
def test_format_variants_parse_to_the_same_rows(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text, newline="")
    found = read_rows(tmp_path / name)
    assert isinstance(found, dict)
    assert {name: values.tolist() for name, values in found.items()} == {"p": [1, 3], "q": [2.5, 4]}


def test_one_line_of_json_lines_is_one_row(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"p": 1}\n')
    found = read_rows(tmp_path / "a.jsonl")
    assert isinstance(found, dict) and found["p"].tolist() == [1]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", b"", "a.jsonl: "),
        ("a.csv", "größe\n1\n".encode("cp1252"), "--encoding cp1252"),
        ("a.csv", b'a,b\n"1,234",2\n', "'1,234' in line 2 may contain a decimal mark"),
        ("a.csv", b"a;b\n1.234;2\n", "'1.234' in line 2 may contain a decimal mark"),
        ("a.csv", b"a;b\n1,5;2.5\n", "'1,5' in line 2 and '2.5' in line 2 have different decimal marks"),
        ("a.csv", b"a,b\n1,2\n3\n", "line 3 has 1 cells, the header has 2"),
        ("a.csv", b"5.1,3.5\n4.9,3.0\n", "line 1 is all numbers"),
        ("a.csv", b"a,a\n1,2\n", "two columns are named 'a'"),
        ("a.xlsx", b"PK", "as CSV"),
        ("a.pkl", b"\x80", "never loaded"),
        ("a.parquet", b"PAR1", "not Parquet"),
        ("a.json", b'{"0": {"1": 2}}', "orient='records'"),
    ],
)
def test_ambiguous_or_malformed_file_gives_one_line_error(
    tmp_path: Path, name: str, content: bytes, message: str
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError) as error:
        read_rows(tmp_path / name)
    assert message in str(error.value) and "\n" not in str(error.value)


def test_encoding_and_decimal_options_are_applied(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes("größe;b\n1.234;2\n".encode("cp1252"))
    assert read_rows(tmp_path / "a.csv", TextFormat("cp1252", ","))["größe"].tolist() == [1234]
    assert read_rows(tmp_path / "a.csv", TextFormat("cp1252", "."))["größe"].tolist() == [1.234]


def test_columns_become_inputs() -> None:
    columns = {"id": np.array(["a", "b"]), "p": np.array([1, 2]), "q": np.array([3.0, 4.0])}
    np.testing.assert_array_equal(map_columns(inputs(vector("x", 2)), columns)["x"], [[1, 3], [2, 4]])
    np.testing.assert_array_equal(map_columns(inputs(vector("x", 2)), columns, ["q", "p"])["x"], [[3, 1], [4, 2]])
    two = map_columns(inputs(vector("p", 1), vector("q", 1, datatype=Datatype.INT64)), columns)
    assert (two["p"].tolist(), two["q"].tolist(), two["q"].dtype.kind) == ([[1], [2]], [[3], [4]], "i")
    numbered = {f"x_{i}": np.array([i]) for i in (10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0, 11)} | {"label": np.array([9])}
    assert map_columns(inputs(vector("x", 3, 4)), numbered)["x"].tolist() == [
        [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11]]
    ]


def test_column_with_one_invalid_cell_is_rejected_not_skipped() -> None:
    columns = {"p": np.array(["1.5", "#DIV/0!"]), "q": np.array([3.0, 4.0]), "smoker": np.array([True, False])}
    with pytest.raises(DataError, match=r"column 'p' holds .*'#DIV/0!' in row 1.*--columns"):
        map_columns(inputs(vector("x", 2)), columns)
    assert map_columns(inputs(vector("x", 2)), columns, ["q", "smoker"])["x"].tolist() == [[3, 1], [4, 0]]


def test_column_names_match_inputs_case_insensitively() -> None:
    found = map_columns(
        inputs(vector("Age", 1), vector("x", 2)), {"X_1": np.array([2]), "X_0": np.array([1]), "AGE": np.array([3])}
    )
    assert (found["Age"].tolist(), found["x"].tolist()) == ([[3]], [[1, 2]])


@pytest.mark.parametrize(
    ("tensor", "chosen", "message"),
    [
        (vector("x", 1), [], "(p, q), expected 1 for input 'x'; remove the extra columns, or pass --columns"),
        (vector("x", 3), [], "(p, q), expected 3"),
        (vector("x", 2), ["p", "id"], "column 'id': got 'a' in row 0"),
        (vector("x", 2), ["p", "z"], "--columns: there is no 'z'; the data has id, p, q"),
        (vector("x", 2, datatype=Datatype.INT32), [], "column 'q' has no value in row 1"),
    ],
)
def test_column_mismatch_error_names_the_columns(tensor: TensorMetadata, chosen: list[str], message: str) -> None:
    columns = {"id": np.array(["a", "b"]), "p": np.array([1, 2]), "q": np.array([3.0, np.nan])}
    with pytest.raises(DataError) as error:
        map_columns(inputs(tensor), columns, chosen)
    assert message in str(error.value)


@pytest.fixture
def photos(tmp_path: Path) -> ImageFolder:
    folder = tmp_path / "photos"
    (folder / "cats").mkdir(parents=True)
    for i, name in enumerate(["2.png", "cats/1.png", "10.png"]):
        Image.new("RGB", (3, 2), (i, 0, 255)).save(folder / name)
    (folder / "notes.txt").write_text("no image")
    found = list_images(folder)
    assert found.names == ["2.png", "10.png", "cats/1.png"]
    return found


def test_images_are_converted_to_input_layout_and_range(photos: ImageFolder) -> None:
    whole = photos.rows(server(vector("x", 2, 3, 3, datatype=Datatype.UINT8)), None, resize=False)["x"]
    assert whole.shape == (3, 2, 3, 3) and whole[:, 0, 0].tolist() == [[0, 0, 255], [2, 0, 255], [1, 0, 255]]
    floats = photos.rows(server(vector("x", 3, 4, 4)), PixelRange.SHARES, resize=True)["x"]
    assert floats.shape == (3, 3, 4, 4) and floats[1, 2].max() == 1
    normal = photos.rows(server(vector("x", 3, -1, -1)), PixelRange.IMAGENET, resize=False)["x"]
    np.testing.assert_allclose(normal[0, :, 0, 0], [-0.485 / 0.229, -0.456 / 0.224, (1 - 0.406) / 0.225], rtol=1e-5)


def test_variable_size_images_stay_ragged_and_keep_aspect_ratio(photos: ImageFolder) -> None:
    Image.new("RGB", (40, 20)).save(photos.folder / "2.png")
    any_size = replace(vector("x", -1, -1, 3, datatype=Datatype.UINT8), max_length=10)
    assert [row.shape for row in photos.rows(server(any_size), None, resize=True)["x"]] == [
        (5, 10, 3),
        (2, 3, 3),
        (2, 3, 3),
    ]
    with pytest.raises(DataError, match=r"40 x 20 pixels, expected at most 10 .* --resize"):
        photos.rows(server(any_size), None, resize=False)


@pytest.mark.parametrize(
    ("tensor", "message"),
    [
        (vector("x", 3, 2, 3), "--pixels 0-1"),
        (vector("x", 3, 8, 8, datatype=Datatype.UINT8), "3 x 2 pixels, expected 8 x 8"),
        (vector("x", 7, datatype=Datatype.UINT8), "'x' of shape [7] cannot hold an image"),
    ],
)
def test_images_that_do_not_match_the_input_are_rejected(
    photos: ImageFolder, tensor: TensorMetadata, message: str
) -> None:
    with pytest.raises(DataError) as error:
        photos.rows(server(tensor), None, resize=False)
    assert message in str(error.value)


@pytest.mark.parametrize("name", ["a.csv", "a.tsv", "a.parquet", "a.json", "a.jsonl", "a.npz"])
def test_saved_outputs_round_trip(tmp_path: Path, name: str) -> None:
    outputs = {"p": np.array([[0.1, 0.9], [1 / 3, 2 / 3]], np.float32), "label": np.array([1, 0])}
    save_outputs(tmp_path / name, outputs)
    found = map_columns(inputs(vector("p", 2), vector("label", 1)), read_rows(tmp_path / name))
    np.testing.assert_array_equal(found["p"].astype(np.float32), outputs["p"])
    assert found["label"].ravel().tolist() == [1, 0]


def test_non_finite_values_are_saved_as_json_null(tmp_path: Path) -> None:
    outputs = {"p": np.array([[0.5, np.nan], [np.inf, 1.0]])}
    for name in ("a.json", "a.jsonl"):
        save_outputs(tmp_path / name, outputs)
        assert "NaN" not in (tmp_path / name).read_text() and "Infinity" not in (tmp_path / name).read_text()
    assert json.loads((tmp_path / "a.json").read_text()) == {"p": [[0.5, None], [None, 1.0]]}


def test_saved_image_rows_include_file_names(tmp_path: Path) -> None:
    save_outputs(tmp_path / "a.csv", {"p": np.array([[0.5, 0.5]])}, ["cat.png"])
    assert (tmp_path / "a.csv").read_text() == "file,p_0,p_1\ncat.png,0.5,0.5\n"


@pytest.mark.lengthy
@pytest.mark.parametrize("form", ["csv", "npy", "json"])
def test_predict_reads_stdin_and_saves_csv(fake: Any, tmp_path: Path, form: str) -> None:
    rows = np.arange(8, dtype=np.float32).reshape(2, 4)
    written = io.BytesIO()
    match form:
        case "csv":
            written.write(codecs.BOM_UTF8 + pd.DataFrame(rows, columns=list("abcd")).to_csv(sep=";").encode())
        case "npy":
            np.save(written, rows)
        case "json":
            written.write(json.dumps(rows.tolist()).encode())
    command = [sys.executable, "-m", "ensemblectl", "predict", fake.url, "--data", "-"]
    done = subprocess.run(
        [*command, "--save", tmp_path / "a.csv"], input=written.getvalue(), capture_output=True, timeout=100
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "a.csv").read_text() == "y\n6.0\n22.0\n"
