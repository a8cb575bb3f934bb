"""`ensemblectl verify` and `init --data`, with a real server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import joblib
import lightgbm
import numpy as np
import onnx
import pandas as pd
import pytest
import yaml
from sklearn.linear_model import LogisticRegression
from typer.testing import CliRunner

from ensemble_runtime.checks.samples import Samples, read_samples, write_samples
from ensemble_runtime.errors import DataError, EnsembleError, StartupError
from ensemblectl import Ensemble
from ensemblectl.checking.verify.members import start_server
from ensemblectl.checking.verify.stored import samples as sample_recording
from ensemblectl.cli.main import app
from ensemblectl.util.manifests.files import read_manifest
from support.file_server import serve_folder
from support.fixed_profiles import add_fixed_profiles

pytestmark = pytest.mark.extended

MISMATCH_EXIT_CODE = 79
UNVERIFIED_EXIT_CODE = 80
TABLE = pd.DataFrame(np.random.default_rng(0).normal(size=(300, 3)).round(2), columns=["age", "debt", "rent"])


def run(*arguments: object):
    """Run a command, and return its exit code, stdout and stderr."""
    result = CliRunner().invoke(app, list(map(str, arguments)))
    if isinstance(result.exception, EnsembleError):
        return result.exception.exit_code, result.stdout, result.stderr + str(result.exception)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exc_info
    return result.exit_code, result.stdout, result.stderr


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A model without feature names, rows, the user's predictions, and the manifest from `init --data`."""
    folder = tmp_path_factory.mktemp("verify")
    model = lightgbm.LGBMClassifier(n_estimators=5, n_jobs=1, verbose=-1)
    model.fit(TABLE.to_numpy(), TABLE["age"] > TABLE["debt"])
    model.booster_.save_model(folder / "lgb.txt")
    TABLE.to_csv(folder / "rows.csv", index=False)
    pd.DataFrame({"p": model.booster_.predict(TABLE.to_numpy())}).to_csv(folder / "mine.csv")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        code, manifest, messages = run("init", "lgb.txt", "--data", "rows.csv", "--strict")
        assert code == 0, messages
        (folder / "ensemble.yaml").write_text(manifest)
        (folder / "init.log").write_text(messages)
        yield folder


def test_init_verifies_only_with_data(folder: Path) -> None:
    assert "1 of 1 members match" in (folder / "init.log").read_text()
    _, _, messages = run("init", "lgb.txt")
    assert sum("nothing was verified" in line for line in messages.splitlines()) == 1


def test_written_samples_are_pinned_and_served(folder: Path) -> None:
    manifest = folder / "written.yaml"
    original = (folder / "ensemble.yaml").read_text() + "# my comment\n"
    manifest.write_text(original)

    code, report, messages = run(
        "verify", manifest, "--data", "rows.csv", "--expected", "mine.csv", "--write", "-o", "json"
    )

    assert code == 0, messages
    document = json.loads(report)
    assert [document["result"], document["members"][0]["result"]] == ["match", "match"]
    assert document["expected"][0]["largestDifference"] < 1e-6
    assert "rows of your data" in messages
    assert set(original.splitlines()) <= set(manifest.read_text().splitlines())
    samples = read_samples(folder / "written.samples.npz")
    assert [batch.rows for batch in samples.batches] == [32]
    assert read_manifest(manifest).ensemble.spec.verification.uri.endswith("/written.samples.npz")


@pytest.mark.slow
def test_large_outputs_are_written_as_subsets_that_replicas_check(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    graph = """<ir_version: 8, opset_import: ["": 17]> g (float[n,2,40,40,40] x) => (float[n,2,40,40,40] y) {
        y = Sin(x)
    }"""
    onnx.save(onnx.parser.parse_model(graph), folder / "fold.onnx")
    np.save(folder / "patch.npy", np.random.default_rng(0).random((1, 2, 40, 40, 40), "f4"))
    tensor = {"datatype": "FP32", "shape": [2, 40, 40, 40]}
    model = {"uri": "file://./fold.onnx", "format": "ONNX"}
    spec = {
        "inputs": [{"name": "x", **tensor}],
        "outputs": [{"name": "y", "kind": "Regression", **tensor}],
        "members": [{"name": "fold", "model": model, "batchSizes": [1]}],
        "combination": {"rule": "Mean"},
        "serving": {"queueRows": 2},
    }
    manifest = folder / "patches.yaml"
    manifest.write_text(yaml.safe_dump(yaml.safe_load((folder / "ensemble.yaml").read_text()) | {"spec": spec}))
    monkeypatch.setattr(sample_recording, "MAX_WHOLE_BYTES", 0)

    code, _, messages = run("verify", manifest, "--data", "patch.npy", "--write")

    assert code == 0, messages
    path = folder / "patches.samples.npz"
    samples = read_samples(path)
    (batch,) = samples.batches
    assert batch.full_shapes == {"y": (2, 40, 40, 40)}
    Ensemble.load(manifest).close()

    pinned = read_manifest(manifest).ensemble.spec.verification.sha256
    batch.outputs["fold"]["y"][0, -1] += 0.1
    manifest.write_text(manifest.read_text().replace(pinned, write_samples(path, samples)))
    with pytest.raises(EnsembleError, match=f"code {MISMATCH_EXIT_CODE}"):
        Ensemble.load(manifest)


def test_python_api_checks_the_written_samples(folder: Path, capfd: pytest.CaptureFixture[str]) -> None:
    manifest = folder / "checked.yaml"
    manifest.write_text((folder / "ensemble.yaml").read_text())
    assert run("verify", manifest, "--data", "rows.csv", "--write")[0] == 0
    path = folder / "checked.samples.npz"
    samples = read_samples(path)

    def store(changed: Samples) -> None:
        pinned = read_manifest(manifest).ensemble.spec.verification.sha256
        manifest.write_text(manifest.read_text().replace(pinned, write_samples(path, changed)))

    Ensemble.load(manifest).close()
    assert "unverified" not in capfd.readouterr().err

    store(replace(samples, members={"lgb": replace(samples.members["lgb"], model="0" * 64)}))
    Ensemble.load(manifest).close()
    assert "member 'lgb' is unverified" in capfd.readouterr().err

    (batch,) = samples.batches
    reversed_rows = {name: values[::-1] for name, values in batch.inputs.items()}
    store(replace(samples, batches=[replace(batch, inputs=reversed_rows)]))
    with pytest.raises(EnsembleError) as raised:
        Ensemble.load(manifest)
    assert raised.value.exit_code == MISMATCH_EXIT_CODE
    assert "member 'lgb' on " in capfd.readouterr().err


def test_swapped_column_is_a_mismatch_and_nothing_is_written(folder: Path) -> None:
    manifest = folder / "swapped.yaml"
    swapped = (folder / "ensemble.yaml").read_text().replace("[age, debt, rent]", "[debt, age, rent]")
    manifest.write_text(swapped)

    code, report, _ = run("verify", manifest, "--data", "rows.csv", "--write")

    assert code == MISMATCH_EXIT_CODE
    assert "MISMATCH" in report
    assert "orders the columns age, debt differently" in report
    assert "the class changes in rows" in report
    assert manifest.read_text() == swapped
    assert not list(folder.glob("*swapped.samples*"))


@pytest.mark.parametrize("strict", [False, True])
def test_mismatch_in_init_is_a_warning_or_an_error(folder: Path, monkeypatch: pytest.MonkeyPatch, strict: bool) -> None:
    """The server's reader has a fault, which the reference does not share."""
    from ensemblectl.checking.verify import rows

    validate = rows.validate_inputs

    def lose_first_column(*arguments):
        inputs, count = validate(*arguments)
        return {name: values * [np.nan, 1, 1] for name, values in inputs.items()}, count

    monkeypatch.setattr(rows, "validate_inputs", lose_first_column)

    code, manifest, messages = run("init", "lgb.txt", "--data", "rows.csv", *["--strict"] * strict)

    assert code == (MISMATCH_EXIT_CODE if strict else 0)
    assert bool(manifest) is not strict
    assert "wrong predictions: lgb" in messages.lower()
    assert "column 'age'" in messages


def test_running_ensemble_is_compared_with_a_file_or_another_ensemble(folder: Path) -> None:
    pd.read_csv("mine.csv")[::-1].to_csv("reversed.csv", index=False)
    pd.read_csv("mine.csv")[:10].to_csv("short.csv", index=False)
    with start_server(read_manifest(folder / "ensemble.yaml")) as server:
        command = ["verify", server.model.base, "--data", "rows.csv", "--max-rows", 50]
        codes = [
            run(*command, "--expected", x)[0] for x in ("mine.csv", server.model.base, "reversed.csv", "short.csv")
        ]
    assert codes == [0, 0, MISMATCH_EXIT_CODE, DataError.exit_code]
    assert run(*command)[0] == 2


def test_rejected_rows_of_a_remote_model_are_reported_and_the_others_compared(folder: Path) -> None:
    joblib.dump(LogisticRegression().fit(TABLE, TABLE["age"] > 0), "linear.joblib")
    rows = TABLE[:20].astype(object)
    rows.loc[3, "age"] = None
    rows.loc[7, "debt"] = "much"
    rows.to_csv("bad.csv", index=False)
    with serve_folder(folder) as url:
        _, manifest, _ = run("init", f"{url}linear.joblib", "--allow-pickle")
        Path("remote.yaml").write_text(manifest)
        add_fixed_profiles(Path("remote.yaml"))
        code, report, messages = run("verify", "remote.yaml", "--data", "bad.csv", "--strict", "-o", "json")

    assert code == 0, messages
    document = json.loads(report)
    assert document["summary"] == {"match": 1, "mismatch": 0, "unverified": 0, "comparedRows": 18}
    errors = {entry["row"]: entry["error"] for entry in document["rejectedRows"]}
    assert errors.keys() == {3, 7}
    assert errors[3].startswith("400 ") and "NaN" in errors[3]
    assert "'debt'" in errors[7]


def test_strict_init_fails_if_the_server_does_not_start(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(manifest, sample):
        raise StartupError("the runtime ended")

    monkeypatch.setattr("ensemblectl.checking.verify.run.start_server", fail)

    code, manifest, messages = run("init", "lgb.txt", "--data", "rows.csv", "--strict")

    assert (code, manifest) == (UNVERIFIED_EXIT_CODE, "")
    assert "the runtime ended" in messages
