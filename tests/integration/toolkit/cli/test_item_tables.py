"""Every command on tables whose rows mix files, tensors, numbers and texts, and on results that vary in length."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pandas as pd
import pyarrow.parquet as pq
import pytest
import requests
import yaml
from PIL import Image
from typer.testing import CliRunner

from ensemble_runtime.errors import DataError, EnsembleError
from ensemblectl import Ensemble
from ensemblectl.cli.main import app
from ensemblectl.running.local.serving import find_free_port
from support.browser import Browser, find_chromium

BAD_ROWS = 3
BAD_DATA = 65
HUGE = 2**24
ROWS = 20
NET = """
net (float[N, 2] x) => (float[N, 2] y) <float gain = {GAIN}>
{
    logits = Mul(x, gain)
    y = Softmax(logits)
}"""
PHOTO_NET = """
net (DETAILS float[N, 3, SIDE, SIDE] photo) => (float[N, 3] y)
{
    means = ReduceMean<axes = [2, 3], keepdims = 0>(photo)
    logits = Mul(means, FACTOR)
    y = Softmax(logits)
}"""
ECHO = '''
import json
import zlib
import numpy as np
from ensemble_runtime.plugins import OnePart, Transform


class Reply(OnePart):
    def finish(self):
        return {"prediction": self.outputs["y"].astype(np.float64), **self.results}


class Echo(Transform):
    """Returns what it has received, so that a test can compare that with the table."""

    def split(self, item, wanted):
        assert item["texts"].dtype == object
        texts = [None if text == "\\uffff".encode() else text.decode() for text in item["texts"]]
        reply = Reply({"x": np.array([item["numbers"][0] / 10, 1], np.float32)})
        reply.results = {
            "checksum": np.int64(zlib.crc32(item["photo"].tobytes())),
            "is_old": item["numbers"][0] > 10,
            "echo": np.array(json.dumps([item["values"][0].decode(), *texts])),
            "words": np.array((texts[0] or "").split(), object),
            "peaks": item["signal"].max(axis=1),
        }
        return reply
'''
ITEM_INPUTS = [
    {"name": "photo", "datatype": "BYTES", "shape": [], "mediaTypes": ["image/png", "application/octet-stream"]},
    {"name": "signal", "datatype": "FP32", "shape": [-1, 3], "maxLength": HUGE},
    {"name": "numbers", "datatype": "FP64", "shape": [1], "columns": ["age"], "columnTypes": ["Float"]},
    {"name": "values", "datatype": "BYTES", "shape": [1], "columns": ["day"], "columnTypes": ["Date"]},
    {
        "name": "texts",
        "datatype": "BYTES",
        "shape": [2],
        "columns": ["title", "body"],
        "columnTypes": ["Text", "Text"],
        "maxBytes": HUGE,
    },
]
ITEM_OUTPUTS = [
    {"name": "prediction", "datatype": "FP64", "shape": [2]},
    {"name": "checksum", "datatype": "INT64", "shape": []},
    {"name": "is_old", "datatype": "BOOL", "shape": []},
    {"name": "echo", "datatype": "BYTES", "shape": [], "maxBytes": HUGE},
    {"name": "words", "datatype": "BYTES", "shape": [-1], "maxBytes": HUGE, "maxLength": HUGE},
    {"name": "peaks", "datatype": "FP32", "shape": [-1], "maxLength": HUGE},
]
TITLES = ["two words", "", None, " cafe\u0301 ", "NA"]


def run(*arguments: object, code: int = 0) -> str:
    """Run a command, and return its stdout, or its message if it fails."""
    result = CliRunner().invoke(app, list(map(str, arguments)))
    if isinstance(result.exception, EnsembleError):
        assert result.exception.exit_code == code, result.exception
        return str(result.exception)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    assert result.exit_code == code, result.output
    return result.stdout


def save_graph(file: str, graph: str) -> None:
    onnx.save(onnx.parser.parse_model(f'<ir_version: 9, opset_import: ["" : 17]>{graph}'), file)


def make_content(row: int) -> bytes:
    return bytes([row, 0, 255]) * (row + 1)


def make_record(row: int) -> dict[str, Any]:
    return {
        "key": f"k{row}",
        "photo": f"files/{row}.ico",
        "signal": np.arange(3 * (1 + row % 3), dtype=np.float32).reshape(-1, 3).tolist(),
        "age": float(row),
        "day": "2024-01-31",
        "title": TITLES[row % len(TITLES)],
        "body": "long " * 20_000 if row == 1 else "short",
    }


RECORDS = [make_record(row) for row in range(ROWS)]


def assert_results(outputs: Any) -> None:
    """Compare the columns of the results with what the transform must have received."""
    assert list(outputs["checksum"]) == [zlib.crc32(make_content(row)) for row in range(ROWS)]
    assert list(outputs["is_old"]) == [record["age"] > 10 for record in RECORDS]
    assert list(map(json.loads, outputs["echo"])) == [[x["day"], x["title"], x["body"]] for x in RECORDS]
    assert list(map(list, outputs["words"])) == [(record["title"] or "").split() for record in RECORDS]
    assert list(map(list, outputs["peaks"])) == [list(map(max, record["signal"])) for record in RECORDS]


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The working directory. The tables and their files are in `data`."""
    folder = tmp_path_factory.mktemp("item-tables")
    (folder / "data/files").mkdir(parents=True)
    for row, record in enumerate(RECORDS):
        (folder / "data" / record["photo"]).write_bytes(make_content(row))
    frame = pd.DataFrame(RECORDS).assign(label=[int(row < 10) for row in range(ROWS)])
    frame.to_parquet(folder / "data/rows.parquet")
    frame.to_json(folder / "data/rows.jsonl", orient="records", lines=True, force_ascii=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        yield folder


@pytest.fixture(scope="module")
def manifest(folder: Path) -> Path:
    Path("echo.py").write_text(ECHO)
    save_graph("net.onnx", NET.replace("GAIN", "2.0"))
    options = {"className": "Echo", "inputs": ITEM_INPUTS, "outputs": ITEM_OUTPUTS}
    code = {"code": {"uri": "file://./echo.py"}}
    log = {"uri": (folder / "log").as_uri(), "sampleRatio": 1, "includeInputs": True, "flushSeconds": 1}
    spec = {
        "transforms": [{"type": "Python", "allowCode": True, "files": code, "options": options}],
        "members": [{"name": "net", "model": {"uri": "file://./net.onnx", "format": "ONNX"}, "batchSizes": [4]}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [2]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2], "kind": "MultiClass"}],
        "devices": {"kinds": ["CPU"], "max": 1},
        "serving": {"predictionLog": log},
    }
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "echo"}}
    path = Path("echo.yaml")
    path.write_text(yaml.safe_dump(head | {"spec": spec}))
    return path


@pytest.fixture(scope="module")
def url(manifest: Path) -> Iterator[str]:
    """The address of `up`, once it has suggested a table."""
    port = str(find_free_port("127.0.0.1"))
    log = Path("up.txt")
    command = [sys.executable, "-m", "ensemblectl", "up", str(manifest), "--port", port]
    with log.open("w") as stream, subprocess.Popen(command, stdout=stream, stderr=stream) as process:
        try:
            deadline = time.monotonic() + 120
            while "--data ROWS.csv  # with paths in photo" not in log.read_text():
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.05)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


@pytest.mark.parametrize("table", ["data/rows.parquet", "data/rows.jsonl"])
def test_predict_sends_each_cell_exactly_and_returns_every_result(url: str, table: str) -> None:
    assert_results(json.loads(run("predict", url, "--data", table, "-o", "json"))["outputs"])


def test_json_record_holds_a_file_beside_columns_and_never_a_path(url: str) -> None:
    (model,) = requests.get(f"{url}/v1/models", timeout=60).json()["models"]
    photo = Path("server-side.bin").absolute()
    photo.write_bytes(b"content")
    record = {"signal": [[1, 2, 3]], "age": 11, "day": None, "title": "", "body": "long " * 50_000}

    def post(file: object) -> requests.Response:
        body = {"instances": [{**record, "photo": file}]}
        return requests.post(f"{url}/v1/models/{model}:predict", json=body, timeout=60)

    (result,) = post({"b64": base64.b64encode(b"content").decode()}).json()["predictions"]
    assert result["checksum"] == zlib.crc32(b"content")
    assert json.loads(result["echo"]) == ["", "", record["body"]]
    assert post(str(photo)).status_code == 400


def test_predict_prints_and_saves_results_that_vary_in_length(url: str) -> None:
    command = ("predict", url, "--data", "data/rows.parquet")
    assert "2 5 8" in run(*command)

    run(*command, "--save", "out.parquet")
    assert_results(pd.read_parquet("out.parquet"))
    run(*command, "--save", "out.jsonl")
    assert_results(pd.read_json("out.jsonl", lines=True))
    run(*command, "--save", "out.csv")
    assert_results(pd.read_csv("out.csv", converters={"words": json.loads, "peaks": json.loads}))
    assert "use .parquet" in run(*command, "--save", "out.npz", code=BAD_DATA)


def test_files_without_their_columns_are_rejected(url: str) -> None:
    assert "with paths in photo" in run("predict", url, "--data", "data/files/0.ico", code=BAD_DATA)


def test_bench_sends_a_table(url: str) -> None:
    options = ("--seconds", "0.3", "--connections", "1", "-o", "json")
    assert json.loads(run("bench", url, "--data", "data/rows.parquet", *options))["requests"]


def test_score_lists_a_missing_file_and_resumes_within_a_table(manifest: Path) -> None:
    missing = RECORDS[0] | {"key": "lost", "photo": "files/lost.ico"}
    Path("data/gap.jsonl").write_text("\n".join(map(json.dumps, [*RECORDS[:17], missing, *RECORDS[17:]])))
    command = ("score", manifest, "--data", "data/gap.jsonl", "--id", "key", "--out", "scores", "-o", "json")
    summary = json.loads(run(*command, code=BAD_ROWS))
    (error,) = map(json.loads, Path(summary["errorFile"]).read_text().splitlines())
    assert error["row"] == 17
    assert "no file 'files/lost.ico'" in error["reason"]

    _, last_part = sorted(Path("scores").glob("*.parquet"))
    last_part.unlink()
    assert json.loads(run(*command, code=BAD_ROWS))["resumedRows"] == 16
    scores = pd.read_parquet("scores")
    assert scores["key"].tolist() == [record["key"] for record in RECORDS]
    assert_results(scores)


def test_python_api_accepts_records_columns_and_frames(manifest: Path) -> None:
    records = []
    for row, record in enumerate(RECORDS):
        path = Path("data", record["photo"])
        photo = [path, str(path), path.read_bytes()][row % 3]
        records.append(record | {"photo": photo, "signal": np.array(record["signal"])})
    frame = pd.DataFrame(records)
    with Ensemble.load(manifest) as ensemble:
        for rows in (records, frame, frame.to_dict("list")):
            assert_results(ensemble.predict(rows))
        with pytest.raises(DataError, match=r"no file 'lost\.ico' in row 1"):
            ensemble.predict([records[0], records[1] | {"photo": "lost.ico"}])


def test_evaluate_and_profile_read_a_table(manifest: Path) -> None:
    report = json.loads(run("evaluate", manifest, "--data", "data/rows.parquet", "--labels", "label", "-o", "json"))
    assert report["rows"] == ROWS
    assert f"{ROWS} items of --data" in run("profile", manifest, "--data", "data/rows.parquet", "-o", "yaml")


def test_log_stores_null_apart_from_the_empty_text(url: str, manifest: Path) -> None:
    record = RECORDS[0] | {"photo": {"b64": "AAEC"}, "title": "", "body": None}
    del record["key"]
    response = requests.post(f"{url}/v1/models/echo:predict", json={"id": "logged", "instances": [record]}, timeout=60)
    assert response.status_code == 200, response.text

    deadline = time.monotonic() + 60
    logged: list[dict[str, Any]] = []
    while not logged:
        assert time.monotonic() < deadline
        time.sleep(0.05)
        rows = [row for file in Path("log").glob("*.parquet") for row in pq.read_table(file).to_pylist()]
        logged = [row for row in rows if row["file_input_photo"] == b"\0\1\2"]
    assert logged[0]["input_texts"] == ["", None]

    Path("labels.csv").write_text(f"id,label\n{logged[0]['id']},1\n")
    report = json.loads(run("evaluate", manifest, "--log", "log", "--labels", "labels.csv", "-o", "json"))
    assert report["rows"] == 1


def test_openapi_describes_a_record(url: str) -> None:
    record = requests.get(f"{url}/openapi.json", timeout=60).json()["components"]["schemas"]["Record"]
    assert record["required"] == ["photo", "signal", "age", "day", "title", "body"]
    assert record["properties"]["title"]["type"] == ["string", "null"]


@pytest.mark.browser
def test_ui_sends_a_file_unchanged_beside_the_columns(url: str, tmp_path: Path) -> None:
    photo = tmp_path / "photo.bmp"
    Image.new("RGB", (8, 8), "red").save(photo)
    with Browser(find_chromium(), tmp_path) as browser:
        browser.open(f"{url}/")
        browser.shows("Traffic", "title Text")
        browser.choose("input[aria-label=photo]", photo)
        browser.type("textarea[name=day]", "2024-01-31")
        browser.type("textarea[name=body]", "some text")
        browser.run("""document.querySelector('select[aria-label="The type of title"]').value = 'null'""")
        browser.run("document.querySelector('button.main').click()")
        answer = browser.shows("Response time", where="#answer")
    assert str(zlib.crc32(photo.read_bytes())) in answer
    assert '["2024-01-31", null, "some text"]' in answer


def test_init_serves_photos_with_metadata_as_onnx_runtime_does() -> None:
    """One member takes only the photo, and at another size."""
    with_details = PHOTO_NET.replace("DETAILS", "float[N, 3] details,").replace("FACTOR", "details")
    save_graph("both.onnx", with_details.replace("SIDE", "8"))
    save_graph("plain.onnx", PHOTO_NET.replace("DETAILS", "").replace("FACTOR", "means").replace("SIDE", "12"))
    random = np.random.default_rng(0)
    details = random.normal(0, 3, (4, 3)).astype(np.float32)
    photos = [Image.fromarray(random.integers(0, 64 * row + 64, (20, 30, 3), np.uint8)) for row in range(4)]
    for row, photo in enumerate(photos):
        photo.save(f"data/{row}.png")
    table = pd.DataFrame(details, columns=["details_0", "details_1", "details_2"])
    table.assign(image=[f"{row}.png" for row in range(4)]).to_csv("data/photos.csv", index=False)

    def predict(file: str, side: int, **inputs: np.ndarray) -> np.ndarray:
        resized = np.stack([photo.resize((side, side), Image.Resampling.BILINEAR) for photo in photos])
        pixels = resized.transpose(0, 3, 1, 2).astype(np.float32) / 255
        return onnxruntime.InferenceSession(file).run(None, {"photo": pixels, **inputs})[0]

    np.save("expected.npy", (predict("both.onnx", 8, details=details) + predict("plain.onnx", 12)) / 2)
    Path("photos.yaml").write_text(run("init", "plain.onnx", "both.onnx", "--image", "any", "--normalize", "0-1"))
    command = ("verify", "photos.yaml", "--data", "data/photos.csv", "--expected", "expected.npy", "-o", "json")
    (comparison,) = json.loads(run(*command))["expected"]
    assert comparison["largestDifference"] < 1e-5
