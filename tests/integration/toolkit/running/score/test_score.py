"""`ensemblectl score` and the Python API, with real models and processes."""

from __future__ import annotations

import asyncio
import gc
import json
import pickle
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pandas as pd
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import uvloop
import yaml
from onnx import TensorProto, helper, numpy_helper
from PIL import Image
from scipy.special import softmax
from typer.testing import CliRunner

from ensemble_runtime.errors import EnsembleError
from ensemblectl import Ensemble
from ensemblectl.cli import main
from ensemblectl.cli.commands import score as command
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.data.files import TextFormat
from ensemblectl.data.inputs import DataOptions
from ensemblectl.running.local.private_server import OfflineServer, read_offline_manifest
from ensemblectl.running.score import run as scoring_run
from ensemblectl.running.score.options import ScoreOptions
from ensemblectl.running.score.writer import PartWriter
from ensemblectl.util.choices import PixelRange, ScoreFormat

COLUMNS = ["a", "b", "c", "d"]
WEIGHTS = np.random.default_rng(0).normal(size=(3, 4, 3)).astype(np.float32)
ROWS = np.random.default_rng(1).normal(size=(3000, 4)).astype(np.float32)
MAX_VALUE = 100
"""The members fail on a row that holds a larger value."""
read_once = cache(read_offline_manifest)


def expect(rows: np.ndarray, members: int = 2) -> np.ndarray:
    return np.mean([softmax(rows @ weights, axis=1) for weights in WEIGHTS[:members]], axis=0)


def write_member(path: Path, weights: np.ndarray) -> None:
    """Write softmax(x @ weights), with a lookup that fails if a value exceeds `MAX_VALUE`."""
    nodes = [
        helper.make_node("Greater", ["x", "limit"], ["large"]),
        helper.make_node("Cast", ["large"], ["index"], to=TensorProto.INT64),
        helper.make_node("Gather", ["one", "index"], ["ones"]),
        helper.make_node("Mul", ["x", "ones"], ["checked"]),
        helper.make_node("MatMul", ["checked", "w"], ["z"]),
        helper.make_node("Softmax", ["z"], ["y"], axis=-1),
    ]
    x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", size]) for n, size in (("x", 4), ("y", 3)))
    constants = {"w": weights, "limit": np.array(MAX_VALUE, np.float32), "one": np.ones(1, np.float32)}
    graph = helper.make_graph(nodes, "m", [x], [y], [numpy_helper.from_array(v, k) for k, v in constants.items()])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


def write_manifest(folder: Path, members: int = 2, shadow: bool = False, **changes: Any) -> Path:
    for i in range(members):
        write_member(folder / f"m{i}.onnx", WEIGHTS[i])
    models = [{"uri": f"file://./m{i}.onnx", "format": "ONNX"} for i in range(members)]
    spec = {
        "members": [
            {"name": f"m{i}", "model": model, "batchSizes": [256], "fuse": False, "shadow": shadow and i == 1}
            for i, model in enumerate(models)
        ],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4], "columns": COLUMNS}],
        "outputs": [
            {"name": "y", "datatype": "FP32", "shape": [3], "kind": "MultiClass"},
            {"name": "label", "datatype": "INT64", "shape": [], "kind": "Label", "of": "y"},
        ],
        "devices": {"kinds": ["CPU"], "max": 1},
    }
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "small"}}
    (folder / "ensemble.yaml").write_text(yaml.safe_dump(head | {"spec": spec | changes}))
    return folder / "ensemble.yaml"


@pytest.fixture(scope="module")
def manifest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("score")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        yield write_manifest(folder)


@pytest.fixture(scope="module")
def server(manifest: Path) -> Iterator[OfflineServer]:
    """One runtime for most tests. The thread that starts it ends at once."""
    with ThreadPoolExecutor(1) as pool:
        started = pool.submit(OfflineServer, read_once(manifest, cascade=True), []).result()
    with closing(started):
        yield started


@pytest.fixture
def score(server: OfflineServer, manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that runs the command in `tmp_path` on the shared runtime, and returns its summary."""

    def run(*arguments: str, code: int = 0, model: Any = server.model) -> dict[str, Any]:
        shared = type("Shared", (), vars(server) | {"model": model, "close": lambda _: None})()
        monkeypatch.setattr(scoring_run, "OfflineServer", lambda *_, **__: shared)
        arguments = ("score", str(manifest), "--out", "out", "-o", "json", *arguments)
        result = CliRunner().invoke(main.app, arguments, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return json.loads(result.stdout) | {"stderr": result.stderr}

    monkeypatch.setattr(scoring_run, "read_offline_manifest", read_once)
    monkeypatch.chdir(tmp_path)
    return run


def read_errors() -> dict[Any, str]:
    errors = map(json.loads, Path("out/_errors.jsonl").read_text().splitlines())
    return {error["file"] if error["row"] is None else error["row"]: error["reason"] for error in errors}


def test_parquet_output_equals_server_and_keeps_ids(score: Any, server: OfflineServer) -> None:
    frame = pd.DataFrame(ROWS, columns=COLUMNS)[COLUMNS[::-1]]
    frame = frame.assign(key=[f"{i:05}" for i in frame.index], day=pd.Timestamp("2024-01-02"), extra=[{"k": 1}] * 3000)
    frame.to_parquet("rows.parquet", row_group_size=700)

    summary = score("--data", "rows.parquet", "--id", "key", "--id", "day", "--members", "--disagreement")

    written = pd.read_parquet("out")
    options = {"return_members": True, "disagreement": True}
    served = predict(server.model, {"x": ROWS}, rows_per_request=256, parameters=options).outputs
    assert list(written) == ["key", "day", *served] and "y@m1" in served and "disagreement.variance" in served
    for name, values in served.items():
        np.testing.assert_allclose(np.stack(written[name]), values, atol=1e-6)
    np.testing.assert_allclose(served["y"], expect(ROWS), atol=1e-6)
    pd.testing.assert_frame_equal(written[["key", "day"]], pd.read_parquet("rows.parquet")[["key", "day"]])
    assert (summary["rows"], summary["badRows"]) == (3000, 0) and "ignored columns: extra" in summary["stderr"]


@pytest.mark.parametrize("suffix", ["npy", "npz", "jsonl", "json", "csv", "list.parquet"])
def test_files_without_ids_get_file_and_row(score: Any, suffix: str) -> None:
    Path("data").mkdir()
    for i, rows in enumerate(np.split(ROWS[:20], 2)):
        file, frame = f"data/{i}.{suffix}", pd.DataFrame(rows, columns=COLUMNS)
        if suffix in ("npy", "npz"):
            (np.save if suffix == "npy" else np.savez)(file, rows)
        elif suffix == "csv":
            frame.to_csv(file)
        elif suffix == "list.parquet":
            pq.write_table(pa.table({"x": list(rows)}), file)
        else:
            frame.to_json(file, orient="records", lines=suffix == "jsonl")

    score("--data", "data")

    written = pd.read_parquet("out")
    assert list(zip(written.file, written.row, strict=True)) == [(f"{i // 10}.{suffix}", i % 10) for i in range(20)]
    np.testing.assert_allclose(np.stack(written.y), expect(ROWS[:20]), atol=1e-6)


def test_bad_rows_are_listed_and_all_others_scored(score: Any) -> None:
    lines = [f"{i:03};" + ";".join(f"{x:.7f}".replace(".", ",") for x in row) for i, row in enumerate(ROWS[:150])]
    lines[3], lines[40], lines[41] = "003;1;unknown;1;1", "040;1;1;1;inf", "041;1;1;1;1000"
    lines[120], lines[130] = "120;1;1", "130;1;;1;1"
    Path("rows.csv").write_text("\n".join(["id;a;b;c;d", *lines]))

    with pytest.raises(EnsembleError, match="more than 3 rows are bad") as raised:
        score("--data", "rows.csv", "--id", "id", "--max-errors", "3")
    assert raised.value.exit_code == 65 and not list(Path("out").glob("*.parquet"))
    summary = score("--data", "rows.csv", "--id", "id", "--max-errors", "4", code=3)

    errors, written = read_errors(), pd.read_parquet("out").set_index("id")
    assert list(errors) == [3, 40, 41, 120] and (summary["rows"], summary["badRows"]) == (146, 4)
    assert "'unknown'" in errors[3] and "infinite" in errors[40] and "members failed" in errors[41]
    assert not any("row 0" in reason for reason in errors.values())
    assert pd.isna(written.label["130"]) and "NaN for 1 rows" in summary["stderr"]
    good = [i for i in range(150) if i not in (*errors, 130)]
    assert list(written.drop("130").index) == [f"{i:03}" for i in good]
    np.testing.assert_allclose(np.stack(written.drop("130").y), expect(ROWS[good]), atol=1e-5)
    assert score("--data", "rows.csv", "--id", "id", code=3)["resumedRows"] == 146


def test_corrupt_images_are_listed_by_name(score: Any) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (40, 2, 2), np.uint8)
    Path("photos").mkdir()
    for i, image in enumerate(pixels):
        Image.fromarray(image).save(f"photos/{i}.png")
    Path("photos/7.png").write_bytes(b"not an image")
    Path("photos/20.png").write_bytes(Path("photos/20.png").read_bytes()[:45])

    with pytest.raises(EnsembleError, match="--pixels"):
        score("--data", "photos")
    score("--data", "photos", "--pixels", "0-1", code=3)

    written, good = pd.read_parquet("out"), [i for i in range(40) if i not in (7, 20)]
    assert list(read_errors()) == ["7.png", "20.png"] and list(written.file) == [f"{i}.png" for i in good]
    np.testing.assert_allclose(np.stack(written.y), expect(pixels[good].reshape(-1, 4) / 255), atol=1e-6)


def test_numeric_id_is_not_taken_as_a_feature_by_position(score: Any, server: OfflineServer) -> None:
    unnamed = replace(server.model, inputs=(replace(server.model.inputs[0], columns=()),))
    pd.DataFrame(ROWS[:5], columns=list("pqrs")).reset_index().to_parquet("rows.parquet")

    summary = score("--data", "rows.parquet", "--id", "index", model=unnamed)

    np.testing.assert_allclose(np.stack(pd.read_parquet("out").y), expect(ROWS[:5]), atol=1e-6)
    assert "by position: p, q, r, s" in summary["stderr"]


@pytest.mark.parametrize(
    ("change", "arguments", "message"),
    [
        (lambda frame: frame.drop(columns="c"), (), "missing columns: c"),
        (lambda frame: frame, ("--id", "key"), "there is no 'key'"),
        (lambda frame: frame.assign(y=1), ("--id", "y"), "name of an output"),
        (lambda frame: frame.assign(a=np.inf), (), "no row could be scored: .* infinite"),
    ],
)
def test_unusable_data_fails_the_run(score: Any, change: Any, arguments: tuple[str, ...], message: str) -> None:
    change(pd.DataFrame(ROWS[:5], columns=COLUMNS)).to_parquet("rows.parquet")
    with pytest.raises(EnsembleError, match=message):
        score("--data", "rows.parquet", *arguments)
    assert not Path("out/_SUCCESS").exists()


def test_other_options_cannot_resume_a_run(score: Any) -> None:
    np.save("rows.npy", ROWS[:5])
    score("--data", "rows.npy")
    with pytest.raises(EnsembleError, match="different options"):
        score("--data", "rows.npy", "--members")


@pytest.mark.parametrize("format", [ScoreFormat.CSV, ScoreFormat.JSONL])
def test_text_part_joins_batches(tmp_path: Path, format: ScoreFormat) -> None:
    with (tmp_path / "part").open("wb") as file, PartWriter(file, format) as writer:
        writer.write({"id": pa.array([2**60 + 1])}, {"y": np.array([0.5])})
        writer.write({"id": pa.array([None], pa.int64())}, {"y": np.array([1.5])})
    csv, jsonl = f"id,y\n{2**60 + 1},0.5\n,1.5\n", f'{{"id": {2**60 + 1}, "y": 0.5}}\n{{"id": null, "y": 1.5}}\n'
    assert (tmp_path / "part").read_text() == (csv if format is ScoreFormat.CSV else jsonl)


def test_parquet_part_keeps_axes_of_outputs(tmp_path: Path) -> None:
    masks = np.arange(24).reshape(2, 3, 4).transpose(0, 2, 1)
    with (tmp_path / "part").open("wb") as file, PartWriter(file, ScoreFormat.PARQUET) as writer:
        writer.write({}, {"mask": masks, "name": np.array(["a", "bc"])})
        writer.write({}, {"mask": masks[:1, :2], "name": np.array(["def"])})
    expected = {"mask": [*masks.tolist(), masks[0, :2].tolist()], "name": ["a", "bc", "def"]}
    assert pq.read_table(tmp_path / "part").to_pydict() == expected


def test_options_survive_the_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    data = DataOptions(("a", "b c"), TextFormat("cp1252", ","), PixelRange.SHARES, resize=True)
    options, parsed = ScoreOptions(data, ("-k", "l"), True, True, ScoreFormat.CSV, 0), []
    monkeypatch.setattr(command, "score_locally", lambda *_, options, **__: parsed.append(options))
    CliRunner().invoke(main.app, ["score", "m.yaml", "--data", "d", "--out", "o", *options.to_args()])
    assert parsed == [options]


def test_identity_follows_model_content_but_not_location(manifest: Path, tmp_path: Path) -> None:
    def describe(file: Path) -> dict[str, str]:
        return scoring_run.describe_run(read_offline_manifest(file).ensemble.spec, ScoreOptions())

    original, moved = describe(manifest), write_manifest(tmp_path, serving={"timeoutMs": 5})
    assert describe(moved) == original
    write_member(tmp_path / "m1.onnx", WEIGHTS[2])
    changed = describe(moved)
    assert [key for key in original if changed[key] != original[key]] == ["models"]


def test_settings_that_depend_on_timing_are_removed(manifest: Path, tmp_path: Path) -> None:
    online = {"serving": {"quorum": {"minMembers": 1, "deadlineMs": 1}}, "objective": {"goal": "Latency", "rate": 1}}
    spec = read_offline_manifest(write_manifest(tmp_path, shadow=True, **online)).ensemble.spec
    assert spec.serving.quorum is None and spec.objective.goal == "Throughput" and len(spec.members) == 1


def test_predict_accepts_arrays_mappings_and_frames(server: OfflineServer) -> None:
    ensemble, frame = Ensemble(server), pd.DataFrame(ROWS, columns=COLUMNS, index=np.arange(3000)[::-1])
    frame = frame[COLUMNS[::-1]].astype({"a": "Float64"}).assign(name="text")
    forms = [ROWS, ROWS.tolist(), {"x": ROWS}, dict(zip(COLUMNS, ROWS.T, strict=True)), frame, pa.table(frame)]

    async def predict_within_event_loop(rows: Any) -> Any:
        return ensemble.predict(rows)

    with ThreadPoolExecutor(len(forms)) as pool:
        for outputs in pool.map(lambda rows: asyncio.run(predict_within_event_loop(rows)), forms):
            np.testing.assert_allclose(outputs["y"], expect(ROWS), atol=1e-6)
    assert {"y@m0", "disagreement.variance"} <= ensemble.predict(ROWS[:1], members=True, disagreement=True).keys()
    with pytest.warns(UserWarning, match="NaN"):
        assert ensemble.predict(np.full((1, 4), np.nan))["label"].tolist() == [-1]
    with pytest.raises(TypeError, match="load in the worker"):
        pickle.dumps(ensemble)


def test_predict_works_under_the_event_loop_policy_of_uvloop(server: OfflineServer) -> None:
    policy = asyncio.get_event_loop_policy()
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())  # as in a Ray worker
    try:
        np.testing.assert_allclose(Ensemble(server).predict(ROWS)["y"], expect(ROWS), atol=1e-6)
    finally:
        asyncio.set_event_loop_policy(policy)


@pytest.mark.parametrize("rows", [ROWS[0], ROWS[:, :3], ROWS[:0], 5, None, [[1], [1, 2]], {}, {"a": [1]}, ROWS + 1000])
def test_predict_rejects_bad_rows(server: OfflineServer, rows: Any) -> None:
    with pytest.raises(EnsembleError):
        Ensemble(server).predict(rows)


def list_children(process: psutil.Process) -> set[psutil.Process]:
    return set(process.children(recursive=True))


def assert_ended(processes: set[psutil.Process]) -> None:
    _, alive = psutil.wait_procs(processes, timeout=0.5)
    deadline = time.monotonic() + 30
    while alive := [x for x in alive if x.is_running() and x.status() != psutil.STATUS_ZOMBIE]:
        assert time.monotonic() < deadline, alive
        time.sleep(0.05)


@pytest.mark.extended
@pytest.mark.usefixtures("new_interpreters")
def test_cascade_applies_and_collected_ensemble_leaves_no_process(manifest: Path, tmp_path: Path) -> None:
    cascade = {"agreement": 0.9, "stages": [["m0"], ["m1"]], "thresholds": [0.8]}
    cascade["underLoad"] = {"agreement": 0.6, "thresholds": [0.01]}
    outputs, combination = [{"name": "y", "datatype": "FP32", "shape": [3]}], {"rule": "SoftVote", "cascade": cascade}
    file = write_manifest(tmp_path, combination=combination, outputs=outputs, serving={"queueRows": 64})
    before, ensemble = list_children(psutil.Process()), Ensemble.load(file)
    started, first = list_children(psutil.Process()) - before, expect(ROWS, 1)

    is_early = np.diff(np.sort(first)[:, -2:]) >= 0.8
    np.testing.assert_allclose(ensemble.predict(ROWS)["y"], np.where(is_early, first, expect(ROWS)), atol=1e-6)
    assert started and 0 < is_early.mean() < 1
    del ensemble
    gc.collect()
    assert_ended(started)


@pytest.mark.extended
def test_cheap_members_get_large_batches_and_closing_rejects_calls(manifest: Path, tmp_path: Path) -> None:
    file = write_manifest(tmp_path, members=1)
    file.write_text(file.read_text().replace("batchSizes:\n    - 256\n    ", ""))
    with Ensemble.load(file) as ensemble:
        np.testing.assert_allclose(ensemble.predict(ROWS)["y"], expect(ROWS, 1), atol=1e-6)
        assert min(size for *_, size in ensemble._server.plan.cells) == 1024
    with pytest.raises(EnsembleError, match="closed"):
        ensemble.predict(ROWS[:1])


@pytest.mark.slow
def test_rerun_after_kill_has_every_row_once(manifest: Path, tmp_path: Path) -> None:
    rows = np.tile(ROWS, (300, 1))
    pq.write_table(pa.table(dict(zip(COLUMNS, rows.T, strict=True))), tmp_path / "rows.parquet", row_group_size=10_000)
    arguments = [sys.executable, "-m", main.__name__, "score", manifest, "--data", "rows.parquet", "--out", "out"]
    process = psutil.Popen(arguments, cwd=tmp_path)
    while len(list(tmp_path.glob("out/*.parquet"))) < 2:
        assert process.poll() is None
        time.sleep(0.01)
    children = list_children(process)
    process.kill()
    assert_ended({process, *children})

    summary = json.loads(subprocess.check_output([*arguments, "-o", "json"], cwd=tmp_path))

    written = pq.read_table(tmp_path / "out")
    assert 0 < summary["resumedRows"] < summary["rows"] and np.array_equal(written["row"], np.arange(len(rows)))
    np.testing.assert_allclose(
        written["y"].combine_chunks().flatten().to_numpy().reshape(-1, 3), expect(rows), atol=1e-6
    )
