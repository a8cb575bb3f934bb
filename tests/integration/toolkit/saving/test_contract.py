"""What `save` rejects, stores and reports. These tests call the stored functions without a server."""

from __future__ import annotations

import importlib
import json
import random
import subprocess
import sys
import threading
import zipfile

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.programs.functions.pickled.archive import read_archive
from ensemblectl.util import messages
from support.saving import read_spec

TABLE = pd.DataFrame({"x": [1.0, 2.0, 4.0, 8.0], "color": ["red", "blue", "red", "green"]})
MODEL = LinearRegression().fit([[0.0], [1.0]], [0.0, 2.0])
SCALING_MODULE = """
import functools

UNUSED = bytes(10**7)

@functools.lru_cache(maxsize=1)
def get_scale():
    return 10

def scale(x):
    from .lazy import OFFSET
    return x * get_scale() + OFFSET
"""
LOAD_FUNCTIONS = """
import json, sys, zipfile
from ensemble_runtime.programs.functions.pickled.archive import read_archive
_, objects = read_archive(zipfile.Path(sys.argv[1]), 1)
print(json.dumps([objects["preprocess"][0]({"x": 3.0}).tolist(), "sklearn" in sys.modules]))
"""


def to_row(item):
    return np.array([[item["x"]]])


def to_rows(frame):
    return frame[["x"]].to_numpy()


def take_first(outputs, _):
    return outputs["m"]


def save(folder, function=to_row, combine=take_first, model=MODEL, **options):
    options = {"data": TABLE, "verify": False, **options}
    return ensemblectl.save(folder / "saved", {"m": (model, function)}, combine, **options)


def sum_columns(rows):
    return np.asarray(rows, float).sum(axis=1)


@pytest.mark.parametrize(
    ("function", "combine"),
    [
        (lambda frame: frame[["x"]].fillna(frame.x.mean()), take_first),
        (lambda frame: pd.get_dummies(frame), take_first),
        (lambda frame: frame[["x"]] - frame.x.min(), take_first),
        (lambda frame: frame[["x"]].shift(fill_value=0), take_first),
        (lambda frame: frame.color.astype("category").cat.codes.to_frame("code"), take_first),
        (lambda frame: frame.color.map(frame.color.value_counts()).to_frame(), take_first),
        (to_rows, lambda outputs, _: pd.Series(outputs["m"]).rank()),
    ],
    ids=["mean", "dummies", "minimum", "shift", "codes", "counts", "rank"],
)
def test_batched_functions_that_depend_on_other_rows_are_rejected(tmp_path, function, combine):
    with pytest.raises(EnsembleError, match="depends on the other rows"):
        save(tmp_path, function, combine, sum_columns, batched=True)
    assert not (tmp_path / "saved").exists()


@pytest.mark.parametrize(
    "options",
    [
        {"function": lambda item: to_row(item) * random.choice([1, -1])},
        {"function": lambda frame: to_rows(frame) * random.random(), "batched": True},
        {"combine": lambda outputs, _: outputs["m"] + random.random()},
    ],
)
def test_random_function_is_saved_with_the_calls_of_its_member(tmp_path, options):
    report = save(tmp_path, **options)
    assert "is random" in report.side_effect
    assert (report.state, report.formats) == (None, {"m": "SKLearn"})


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"model": lambda rows: rows + random.random()}, "member 'm' is random"),
        ({"function": lambda frame: to_rows(frame)[:1], "batched": True}, "one row for each"),
        ({"function": lambda item: item["y"]}, "fails on `data`: KeyError"),
        ({"function": lambda item: np.ones((2, 1)), "combine": None}, "pass `postprocess`"),
        ({"rule": "Median"}, "replace `combine`"),
        ({"combine": None, "rule": "Average"}, "rule: got 'Average'"),
        ({"combine": None, "weights": [1, 2]}, "weights: expected one for each"),
        ({"model": "model.pt"}, "expected a loaded model"),
        ({"data": np.ones((2, 2))}, "expected a pandas DataFrame or a list of records"),
        ({"data": []}, "at least one record"),
        ({"data": [{"x": 1.0, "photo": __file__}]}, "make each a pathlib.Path"),
        ({"data": [{"x": 1.0}, {"x": pd.Timestamp(0)}]}, "mixes the types"),
        ({"data": [{"x": 1.0, "pages": [{"scan": __file__}]}]}, "make each a pathlib.Path"),
        ({"data": [{"x": 1.0, "order": {"lock": threading.Lock()}}]}, "'order'.lock holds a lock"),
        ({"combine": lambda outputs, _: {"model": MODEL}}, "got a LinearRegression"),
    ],
)
def test_error_names_the_cause(tmp_path, options, cause):
    with pytest.raises(EnsembleError, match=cause):
        save(tmp_path, **options)


def test_object_that_cannot_be_pickled_is_named(tmp_path):
    reader = (line for line in ())

    def read(item):
        return next(reader, to_row(item))

    with pytest.raises(EnsembleError, match="`reader` cannot be pickled"):
        save(tmp_path, read)


def test_report_is_shown_without_a_logging_configuration(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(messages.logger, "handlers", [])
    report = save(tmp_path, model=sum_columns)
    assert "not accelerated" in str(report)
    assert str(report) in capsys.readouterr().err


def test_large_captured_object_is_named(tmp_path):
    training_rows = np.ones(2**20)
    report = save(tmp_path, lambda item: to_row(item) - training_rows.mean())
    assert [warning for warning in report.warnings if "`training_rows` (8 MiB)" in warning]


def test_guess_between_none_and_nan_is_reported_only_for_a_frame(tmp_path):
    def measure_colors(frame):
        return np.array([[len(str(color))] for color in frame["color"]])

    report = save(tmp_path, measure_colors, data=TABLE.astype({"color": object}), batched=True)
    assert [warning for warning in report.warnings if "color" in warning and "NaN" in warning]

    report = save(tmp_path, lambda item: np.array([[len(str(item["color"]))]]))
    assert not [warning for warning in report.warnings if "NaN" in warning]


def test_failed_save_leaves_an_earlier_folder_intact_and_other_files_stay(tmp_path):
    def read_files():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    save(tmp_path)
    (tmp_path / "saved" / "notes.txt").write_text("mine")
    earlier = read_files()
    reader = (line for line in ())
    with pytest.raises(EnsembleError):  # it fails after the members have been written
        save(tmp_path, combine=lambda outputs, _: outputs["m"] + next(reader, 0))
    assert read_files() == earlier

    save(tmp_path, model=sum_columns)
    assert [path.name for path in (tmp_path / "saved" / "members").iterdir()] == ["m.zip"]
    assert (tmp_path / "saved" / "notes.txt").read_text() == "mine"


def test_folder_with_a_handwritten_manifest_is_not_replaced(tmp_path):
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved" / "ensemble.yaml").write_text("mine")
    with pytest.raises(EnsembleError, match="is not from `save`"):
        save(tmp_path)


def test_functions_include_the_users_modules_but_not_the_members(tmp_path, monkeypatch):
    package = tmp_path / "project" / "my_features"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("")
    (package / "lazy.py").write_text("OFFSET = 1\n")
    (package / "scaling.py").write_text(SCALING_MODULE)
    monkeypatch.syspath_prepend(package.parent)
    scaling = importlib.import_module("my_features.scaling")
    model = LinearRegression().fit([[0.0], [1.0]], [0.0, 2.0])
    model.weights = np.ones(2**20)

    report = save(tmp_path, lambda item: scaling.scale(to_row(item)) * model.n_features_in_, model=model)

    archive = tmp_path / "saved" / "functions.zip"
    assert archive.stat().st_size < 2**16
    output = subprocess.check_output([sys.executable, "-P", "-c", LOAD_FUNCTIONS, archive], cwd=tmp_path)
    assert json.loads(output) == [[[31.0]], False]
    pins = read_spec(report.manifest)["transforms"][0]["files"]["functions"]["trainedWith"]
    assert f"numpy=={np.__version__}" in pins
    assert f"python==3.{sys.version_info.minor}" in pins


def test_another_version_of_python_is_a_clear_error(tmp_path):
    save(tmp_path)
    with zipfile.ZipFile(tmp_path / "saved" / "functions.zip") as archive:
        archive.extractall(tmp_path / "extracted")
    header = tmp_path / "extracted" / "header.json"
    header.write_text(header.read_text().replace(f"python==3.{sys.version_info.minor}", "python==3.8"))
    with pytest.raises(ModelInvalidError, match=r"saved with Python 3\.8"):
        read_archive(tmp_path / "extracted", 1)
