"""The archive has what the functions need, and no more; and equal models give equal files."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
import zipfile
from os import environ
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import sklearn
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.pickled.archive import read_archive
from ensemble_runtime.programs.functions.pickled.member import SavedCallable
from ensemblectl.saving.checking import remedies
from ensemblectl.saving.checking.check import ServerCheckError
from ensemblectl.saving.errors import SaveError
from support.saving import read_spec

DATA = pd.DataFrame(np.random.default_rng(0).random((20, 2)), columns=["a", "b"])
MODEL = Ridge().fit(DATA, DATA.a)

SAVE_WITH_SETTINGS = """
import decimal, multiprocessing
import pandas as pd, sklearn, ensemblectl
from scipy.special import expit
from sklearn.preprocessing import Binarizer

sklearn.set_config(transform_output="pandas")
pd.set_option("mode.chained_assignment", "raise")
decimal.getcontext().prec = 3

def combine(outputs, record):
    table = Binarizer().fit_transform([[1.0]])
    text = f"{type(table).__name__} {pd.get_option('mode.chained_assignment')} {decimal.Decimal(1) / 3}"
    return {"score": expit(0.0), "text": text}

ensemblectl.save("saved", {"m": lambda frame: frame.to_numpy()}, combine, data=[{"x": 0.5}], verify=False)
"""
CALL_IN_A_THREAD = """
import json, zipfile
from concurrent.futures import ThreadPoolExecutor
from ensemble_runtime.programs.functions.pickled.archive import read_archive

_, objects = read_archive(zipfile.Path("saved/functions.zip"), 1)
print(json.dumps(ThreadPoolExecutor().submit(objects["combine"], None, None).result()))
"""
CODE = """
import enum

class Unit(enum.Enum):
    METER = 1

class Rules:
    words = {"one", "two", "three", "four", "five"}
    empty = [np.zeros(0), np.zeros(0)]
    def __call__(self, frame):
        return frame.a.to_numpy()[:] * len(self.words) * Unit.METER.value * ("x" in {"x", "y", "z", "w"})

members = {"rules": Rules()}
"""
TABULAR_MEMBERS = """
import catboost, lightgbm, xgboost
from sklearn.ensemble import RandomForestRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer

forest = RandomForestRegressor(3, random_state=0)
members = {
    "forest": make_pipeline(FunctionTransformer(lambda frame: frame * 2), forest).fit(data, data.a),
    "lightgbm": lightgbm.LGBMRegressor(n_estimators=2, n_jobs=1, verbose=-1).fit(data, data.a),
    "xgboost": xgboost.XGBRegressor(n_estimators=2, n_jobs=1).fit(data, data.a),
    "catboost": catboost.CatBoostRegressor(2, thread_count=1, verbose=0).fit(data, data.a),
    "rules": Rules(),
}
"""
NETWORKS = """
import os
os.environ["KERAS_BACKEND"] = "torch"
import keras, torch
keras.utils.set_random_seed(0)

class Net(torch.nn.Module):
    def __init__(self, last):
        super().__init__()
        self.linear = torch.nn.Linear(2, 2)
        self.last = last
    def forward(self, x):
        return self.last(self.linear(x))

members = {
    "traced": Net(torch.relu),
    "exported": Net(lambda x: x * int(x.shape[1])),
    "program": Net(torch.special.bessel_j0),
    "scripted": Net(torch.jit.trace(Net(torch.special.bessel_j0), torch.ones(1, 2))),
    "eager": Net(lambda x: torch.from_numpy(np.sort(x.numpy()))),
    "keras": keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)]),
}
"""
SAVE_MEMBERS = """
import numpy as np, pandas as pd, ensemblectl
data = pd.DataFrame(np.random.default_rng(0).random((50, 2)), columns=["a", "b"])
{members}
for folder in {folders}:
    ensemblectl.save(folder, members, lambda outputs, _: sum(outputs.values()), data=data, batched=True, verify=False)
"""


def save(tmp_path, combine, *, verify=False, include=()):
    return ensemblectl.save(
        tmp_path / "saved", {"m": MODEL}, combine, data=DATA, batched=True, verify=verify, include=include
    )


def run_script(folder, text, **variables):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(text)
    return subprocess.check_output([sys.executable, "train.py"], cwd=folder, env=os.environ | variables)


def test_ufuncs_and_library_settings_reach_every_thread_of_another_process(tmp_path):
    run_script(tmp_path, SAVE_WITH_SETTINGS)
    assert json.loads(run_script(tmp_path, CALL_IN_A_THREAD)) == {"score": 0.5, "text": "DataFrame raise 0.333"}


def test_pipeline_keeps_the_global_output_setting_and_its_format(tmp_path):
    with sklearn.config_context(transform_output="pandas"):
        model = make_pipeline(SimpleImputer(), make_column_transformer((StandardScaler(), ["a"])), Ridge())
        report = ensemblectl.save(tmp_path, {"m": model.fit(DATA, DATA.a)}, data=DATA)
    assert report.formats == {"m": "SKLearn"}
    assert report.largest_difference < 1e-6
    assert isinstance(model[0].transform(DATA), np.ndarray)


def test_environment_is_read_where_the_function_runs(tmp_path, monkeypatch):
    monkeypatch.setenv("UNRELATED", "not for the folder")
    monkeypatch.setenv("SCALE", "2")
    lookup = environ.get
    report = save(tmp_path, lambda outputs, _: outputs["m"] * float(environ["SCALE"]) * float(lookup("SCALE")))

    archive = tmp_path / "saved" / "functions.zip"
    assert b"not for the folder" not in archive.read_bytes()
    assert read_spec(report.manifest)["transforms"][0]["options"]["variables"] == {"SCALE": "2"}
    monkeypatch.setenv("SCALE", "3")
    with zipfile.ZipFile(archive) as opened:
        _, objects = read_archive(zipfile.Path(opened), 1)
    assert objects["combine"]({"m": 1}, None) == 9


def test_two_versions_in_one_process_keep_their_own_classes_and_modules(tmp_path, monkeypatch):
    class Member:
        def __call__(self, rows):
            import my_offsets

            return rows * self.scale + my_offsets.OFFSET

    (tmp_path / "my_offsets.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    offsets = importlib.import_module("my_offsets")
    versions = {1: SavedCallable(), 2: SavedCallable()}
    for number in versions:
        Member.scale = number
        offsets.OFFSET = 10 * number
        members = {"m": (Member(), lambda record: record["x"][None])}
        report = ensemblectl.save(tmp_path / f"v{number}", members, data=[{"x": np.ones(2)}], verify=False)
    for number, version in versions.items():
        with zipfile.ZipFile(tmp_path / f"v{number}" / "members" / "m.zip") as archive:
            version.load(SimpleNamespace(folder=zipfile.Path(archive), threads=1, device="cpu"))

    rows = {read_spec(report.manifest)["inputs"][0]["name"]: np.ones((1, 2))}
    for number, version in versions.items():
        (output,) = version.predict(rows).values()
        assert output.tolist() == [[11 * number] * 2]


def test_captured_credentials_are_rejected_by_name_unless_they_are_included(tmp_path, monkeypatch):
    monkeypatch.setenv("TRACKER_TOKEN", "invented-1")
    header = "Token " + environ["TRACKER_TOKEN"]
    options = {"db": {"password": "invented-2"}, "pad_token": "<|endoftext|>", "sort_key": "customer_id"}

    class Settings:
        scale = 2
        token = "invented-3"

    def combine(outputs, _, api_key="invented-4"):
        return outputs["m"] * Settings.scale * len([header, options, api_key, "postgres://me:invented-5@db"])

    with pytest.raises(SaveError) as raised:
        save(tmp_path, combine)

    names = ["a literal in combine", "api_key", "header", "password", "token"]
    assert str(raised.value).partition(":")[0] == ", ".join(names)
    assert "invented" not in str(raised.value)
    assert not (tmp_path / "saved").exists()
    assert save(tmp_path, combine, include=names).manifest.exists()


def test_files_are_reported_except_those_of_the_records(tmp_path):
    for name in ("rates", "record.txt"):
        (tmp_path / name).write_text("2")
    table = str(tmp_path / "table.parquet")
    DATA.to_parquet(table)

    def read(record):
        from pyarrow import parquet  # it opens the file without Python

        rate = float((tmp_path / "rates").read_text()) * len(parquet.read_table(table))
        return np.array([[rate * len(record["file"].read_bytes())]])

    data = [{"file": tmp_path / "record.txt"}]
    report = ensemblectl.save(tmp_path / "saved", {"m": (np.sqrt, read)}, data=data, verify=False)

    (warning,) = [warning for warning in report.warnings if "placement.volumes" in warning]
    assert f": {table};" in warning
    assert report.paths == [f"not stored, and needed by each server: {tmp_path / 'rates'}"]


def test_constant_slices_are_saved(tmp_path):
    """Python 3.14 compiles them into constants, also within tuples and nested functions."""

    def combine(outputs, _):
        pairs = np.stack([outputs["m"], -outputs["m"]], axis=-1)
        return (lambda values: values[..., 1:])(pairs[::1])[..., 0]

    assert save(tmp_path, combine, verify=True).largest_difference < 1e-12


def test_failed_verification_names_the_file_and_the_remedy(tmp_path, monkeypatch):
    def fail(*_):
        raise ServerCheckError("no start")

    monkeypatch.setattr(remedies, "verify_in_new_process", fail)
    monkeypatch.chdir(tmp_path)
    Path("rate").write_text("2")
    with pytest.raises(EnsembleError, match=r"no start; .*/rate; .* outside the function"):
        save(tmp_path, lambda outputs, _: outputs["m"] * float(Path("rate").read_text()), verify=True)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("members", "formats"),
    [
        pytest.param(CODE, {"Python"}, id="code"),
        pytest.param(
            CODE + TABULAR_MEMBERS,
            {"SKLearn", "LightGBM", "XGBoost", "CatBoost", "Python"},
            id="tabular",
            marks=pytest.mark.slow,
        ),
        pytest.param(NETWORKS, {"ONNX", "TorchExport", "TorchScript"}, id="networks", marks=pytest.mark.slow),
    ],
)
def test_equal_members_keep_their_digests_in_any_process_and_folder(tmp_path, members, formats):
    def read_digests(folder):
        spec = read_spec(tmp_path / folder / "ensemble.yaml")
        assert {member["model"]["format"] for member in spec["members"]} >= formats
        digests = {member["name"]: member["model"]["sha256"] for member in spec["members"]}
        return digests | {"functions": spec["transforms"][0]["files"]["functions"]["sha256"]}

    run_script(tmp_path / "a", SAVE_MEMBERS.format(members=members, folders=["first", "again"]), PYTHONHASHSEED="1")
    run_script(tmp_path / "b", SAVE_MEMBERS.format(members=members, folders=["first"]), PYTHONHASHSEED="2")

    assert read_digests("b/first") == read_digests("a/first")
    assert read_digests("a/again") == read_digests("a/first")
