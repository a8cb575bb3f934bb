"""`init`, `up` and `predict` on a blend of tree libraries and a network, against the libraries' own predictions."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import joblib
import numpy as np
import pytest
from skl2onnx import to_onnx
from sklearn import impute, neural_network, pipeline

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.data.files import TextFormat
from ensemblectl.importing.describe.models import describe
from ensemblectl.importing.init.discovery import find_model_files
from ensemblectl.importing.init.evidence import Hints, require_runnable
from ensemblectl.importing.init.inputs.sample_file import add_sample
from ensemblectl.importing.init.signature import infer_signature
from support.fixed_profiles import add_fixed_profiles
from support.testbed.processes import free_ports, wait_for
from support.trees import NUMBERS, make_table, make_target, predict, save, train

TABLE = make_table()
ENSEMBLECTL = [sys.executable, "-m", "ensemblectl"]


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    monkeypatch.setenv("COLUMNS", "400")


def ensemblectl(*arguments: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*ENSEMBLECTL, *map(str, arguments)], capture_output=True, text=True, timeout=250)


@contextmanager
def serve_manifest(text: str) -> Iterator[str]:
    Path("ensemble.yaml").write_text(text.replace("[1, 16, 64, 256]", "[64]"))
    add_fixed_profiles(Path("ensemble.yaml"))
    port, log = free_ports(1)[0], Path("up.log")
    with log.open("w") as file:
        server = subprocess.Popen([*ENSEMBLECTL, "up", "ensemble.yaml", "--port", str(port)], stderr=file, stdout=file)
    try:
        wait_for(lambda: server.poll() is not None or "ensemblectl predict" in log.read_text(), "the server", 250)
        assert server.poll() is None, log.read_text()
        yield f"http://127.0.0.1:{port}"
    finally:
        server.terminate()
        server.wait(60)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_blend_reads_csv_by_column_name(tmp_path: Path) -> None:
    orders = {
        "XGBoost": list(TABLE),
        "LightGBM": list(TABLE)[::-1],
        "CatBoost": ["debt", "zone", "age", "city", "fare paid"],
        "SKLearn": ["city", "age", "debt"],
    }
    table = TABLE.assign(city=TABLE["city"].cat.rename_categories(str.strip))
    models = {name: train(name, table) for name in orders}
    models["SKLearn"][0].transformers[0][2].remove("zone")
    files = [save(models[name].fit(table[order], make_target(TABLE)), tmp_path) for name, order in orders.items()]
    net = pipeline.make_pipeline(impute.SimpleImputer(), neural_network.MLPClassifier(4, max_iter=5))
    net.fit(numbers := table[NUMBERS].to_numpy("f4"), make_target(TABLE))
    Path("net.onnx").write_bytes(to_onnx(net, numbers[:1]).SerializeToString())
    table.assign(id=range(len(table)))[["id", *sorted(table)]].to_csv("rows.csv", index=False)

    written = ensemblectl("init", *files, "net.onnx", "--columns", f"net={','.join(NUMBERS)}")
    assert written.returncode == 0, written.stderr
    with serve_manifest(written.stdout) as url:
        predicted = ensemblectl("predict", url, "--data", "rows.csv", "--save", "found.npy")
    assert predicted.returncode == 0, predicted.stderr
    expected = [*(predict(models[name], table[order]) for name, order in orders.items()), net.predict_proba(numbers)]
    np.testing.assert_allclose(np.load("found.npy"), np.mean(expected, axis=0), atol=1e-6)


@pytest.mark.extended
def test_init_loads_pickle_only_with_opt_in() -> None:
    joblib.dump(train("LightGBM", TABLE), "model.pkl")
    denied = ensemblectl("init", "model.pkl")
    assert denied.returncode == 68 and "--allow-pickle" in denied.stderr
    (member,) = load_manifest(
        ensemblectl("init", "model.pkl", "--allow-pickle").stdout, folder="."
    ).ensemble.spec.members
    assert member.model.allow_pickle and member.device_kinds == ("CPU",)


def test_folder_search_tells_models_from_other_json_and_text(tmp_path: Path) -> None:
    models = {save(train(name, TABLE), tmp_path) for name in ("XGBoost", "LightGBM")}
    Path("metrics.json").write_text('{"learner": "xgboost"}')
    Path("labels.txt").write_text("tree\nbush\n")
    assert {file.path for file in find_model_files([str(tmp_path)])[0]} == models


def test_text_columns_of_a_plug_in_get_their_own_input(tmp_path: Path) -> None:
    request = DescriptionRequest(files=(str(save(train("LightGBM", TABLE), tmp_path)),))
    (model,) = map(require_runnable, describe(request, tmp_path / "cache"))
    table = model.inputs[0].model_copy(update={"features": (), "text_columns": {1: "Oslo", 4: ""}})
    _, texts = infer_signature([model.with_input(table)]).inputs
    assert texts.fields["columns"] == ("city", "zone") and texts.examples[0] == "Oslo"


def test_categorical_column_is_numeric_only_if_a_member_needs_that(tmp_path: Path) -> None:
    codes = TABLE.assign(city=TABLE["city"].cat.codes)
    files = [save(train(*pair), tmp_path) for pair in (("CatBoost", TABLE), ("XGBoost", codes), ("LightGBM", TABLE))]
    request = DescriptionRequest(files=tuple(map(str, files)))
    catboost, on_codes, on_text = map(require_runnable, describe(request, tmp_path / "cache"))
    assert infer_signature([catboost]).inputs[1].fields["columns"] == ("city", "zone")
    assert infer_signature([catboost, on_text]).inputs[1].fields["columns"] == ("city",)
    mixed = infer_signature([catboost, on_codes])
    assert len(mixed.inputs) == 1 and "column 'city' as integers" in mixed.decisions.guesses[0]
    with pytest.raises(ModelInvalidError, match="takes the column 'city' as text"):
        infer_signature([on_text, on_codes])
    TABLE.to_csv("rows.csv", index=False)
    sample = add_sample(Hints(), Path("rows.csv"), TextFormat(), None).table
    with pytest.raises(ModelInvalidError, match="takes the column 'city' as text"):
        infer_signature([catboost, on_codes], Hints(table=sample))
