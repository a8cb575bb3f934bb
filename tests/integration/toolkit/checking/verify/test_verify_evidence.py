"""What `init`, `verify` and `up` claim and print, with real servers."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import catboost
import numpy as np
import onnx
import pandas as pd
import pytest
import yaml
from typer.testing import CliRunner, Result

from ensemble_runtime.errors import UnverifiedError, VerificationError
from ensemblectl.checking.verify import json_records, members
from ensemblectl.checking.verify.references.check import check_members
from ensemblectl.cli.main import app
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import pin_plan
from support.main_job import serve
from support.progress_lines import drop_progress
from support.testbed.processes import wait_for

MANIFEST = Path("ensemble.yaml")
MAX_LINES = 10
CLIPS = """
import numpy as np
from ensemble_runtime.plugins import InvalidItemError, Split, Transform

class Clips(Transform):
    def split(self, item, wanted):
        if item["sound"].size % 4:
            raise InvalidItemError("truncated")
        return Scores(item["sound"].astype("f4").reshape(-1, 4))

class Scores(Split):
    def __init__(self, clips):
        self.clips, self.count, self.scores = clips, len(clips), np.zeros_like(clips)
    def parts(self):
        return ({"x": clip} for clip in self.clips)
    def add(self, index, outputs):
        self.scores[index] = outputs["y"]
    def finish(self):
        return {"y": self.scores}
"""


@pytest.fixture(autouse=True)
def _work_in_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This process has imported the libraries already. The servers are still real processes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(members, "run_runtime_command", lambda _, request: check_members(request, tmp_path / "cache"))


def run(*arguments: object, error: type | None = None) -> Result:
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert type(result.exception) is (error or type(None)), (result.exception, result.output)
    return result


def init(*arguments: str) -> Path:
    MANIFEST.write_text(run("init", *arguments, "--no-verify").stdout)
    return pin_plan(MANIFEST, 16)


def save_graph(body: str, file: str = "net.onnx") -> None:
    header = '<ir_version: 8, opset_import: ["": 17]> net (float[n, 4] x) => (float[n, 4] y)'
    onnx.save(onnx.parser.parse_model(f"{header} {{ {body} }}"), file)


@pytest.mark.extended
def test_fifteen_members_need_at_most_ten_lines() -> None:
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(20, 4)), columns=["age", "debt", "rent", "income"])
    table.to_csv("rows.csv", index=False)
    for fold in range(15):
        save_graph(f"factor = Constant<value = float {{{fold}}}>() y = Mul(x, factor)", f"fold{fold}.onnx")
    np.save("mine.npy", 7 * table.to_numpy())

    generated = run("init", "fold*.onnx", "--task", "regression", "--data", "rows.csv", "--strict")
    MANIFEST.write_text(generated.stdout)
    pinned = pin_plan(MANIFEST, 16)
    verified = run("verify", pinned, "--data", "rows.csv", "--expected", "mine.npy")
    log = Path("up.log")
    with log.open("w") as file, serve(Path(sys.executable).with_name("ensemblectl"), pinned, stdout=file, stderr=file):
        wait_for(lambda: "curl" in log.read_text(), "the ready message", 60)
    served = drop_progress(log.read_text())

    for text in (generated.stderr, verified.stderr + verified.stdout, served):
        assert len(drop_progress(text).splitlines()) <= MAX_LINES, text
        assert "synthetic" not in text
    assert "the code around them was not checked" in generated.stderr.splitlines()[-1]
    assert verified.stdout.splitlines()[-1].startswith("the ensemble is verified")
    assert "verify --expected" not in verified.output
    assert "is ready at" in served.splitlines()[0]


def test_reference_runs_rows_alone_and_a_guess_fails_until_it_is_confirmed() -> None:
    save_graph("top = ReduceMax(x) y = Sub(x, top)")
    np.save("x.npy", np.random.default_rng(0).normal(size=(6, 4)).astype(np.float32))
    pinned = init("net.onnx")
    comments = [line for line in MANIFEST.read_text().splitlines(keepends=True) if line.startswith("#")]
    pinned.write_text("".join(comments) + pinned.read_text())

    result = run("verify", pinned, "--data", "x.npy", "--strict", "-o", "json", error=UnverifiedError)

    assert json.loads(result.stdout)["members"][0]["result"] == "match"
    assert "output 'y'" in json.loads(result.stdout)["guesses"][0]


def test_rows_that_only_the_library_rejects_fail_and_so_do_other_results_for_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    table = pd.DataFrame({"age": np.arange(30.0), "job": ["cook", "nurse", None] * 10})
    options = {"iterations": 5, "verbose": 0, "thread_count": 1, "allow_writing_files": False}
    model = catboost.CatBoostRegressor(cat_features=["job"], **options).fit(table.fillna("unknown job"), table.age)
    model.save_model("model.cbm")
    table.assign(age=table.age.mask(table.age == 4)).to_csv("rows.csv", index=False)
    pinned = init("model.cbm", "--data", "rows.csv")

    result = run("verify", pinned, "--data", "rows.csv", "--strict", "-o", "json", error=UnverifiedError)

    assert "library rejects (2, 5, 8" in str(result.exception)
    assert json.loads(result.stdout)["records"]["result"] == "match"

    send = json_records.post_json

    def send_with_fault(base: str, path: str, document: Any) -> Any:
        return send(base, path, {"instances": [record | {"age": 0} for record in document["instances"]]})

    monkeypatch.setattr(json_records, "post_json", send_with_fault)
    assert "(JSON records): differs" in run("verify", pinned, "--data", "rows.csv", error=VerificationError).stdout


def test_results_of_varying_size_are_read_from_what_predict_saves() -> None:
    save_graph("y = Neg(x)")
    Path("clips.py").write_text(CLIPS)
    ensemble = yaml.safe_load(run("init", "net.onnx", "--task", "regression").stdout)
    options = {
        "className": "Clips",
        "inputs": [{"name": "sound", "datatype": "BYTES", "shape": [], "mediaTypes": ["audio/ogg"]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [-1, 4], "maxLength": 100}],
    }
    files = {"code": {"uri": "file://./clips.py"}}
    ensemble["spec"]["transforms"] = [{"type": "Python", "allowCode": True, "files": files, "options": options}]
    MANIFEST.write_text(yaml.safe_dump(ensemble))
    Path("sounds").mkdir()
    Path("sounds/a.ogg").write_bytes(bytes(range(8)))
    Path("sounds/b.ogg").write_bytes(bytes(range(240)))
    Path("rows.csv").write_text("sound\nsounds/a.ogg\nsounds/b.ogg\n")
    saved = {"sounds": ["results"], "sounds/a.ogg": ["a.npy"], "rows.csv": ["y.csv", "y.jsonl", "y.parquet"]}

    with members.start_server(read_manifest(MANIFEST)) as server:
        url = server.model.base
        for data, destinations in saved.items():
            for destination in destinations:
                run("predict", url, "--data", data, "--save", destination)
                assert "is verified" in run("verify", url, "--data", data, "--expected", destination).stdout
        Path("sounds/0.ogg").write_bytes(b"odd")  # the server rejects it, so it has no result
        assert "2 of 3 rows" in run("verify", url, "--data", "sounds", "--expected", "results").stdout
        scores = np.load("results/b.npy")
        scores[7, 1] += 5
        np.save("results/b.npy", scores)
        assert (
            "(b.ogg)" in run("verify", url, "--data", "sounds", "--expected", "results", error=VerificationError).stdout
        )
