"""A command imports each model library once, and none of its processes outlives it."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path

import joblib
import lightgbm
import numpy as np
import pandas as pd
import psutil
import pytest
import torch
import xgboost

from support.main_job import run

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
RECORDER = """
import os, sys

class Recorder:
    def find_spec(self, name, *_):
        if name in ("lightgbm.basic", "onnxruntime.capi", "sklearn.base", "torch.nn", "xgboost.core"):
            with open(os.environ["IMPORT_LOG"], "a") as log:
                print(name.partition(".")[0], file=log)

sys.meta_path.insert(0, Recorder())
"""
ROWS = pd.DataFrame(np.random.default_rng(0).random((100, 3)), columns=["a", "b", "c"])
SMALL = {"n_estimators": 3, "n_jobs": 1}


@pytest.fixture(autouse=True)
def _record_imports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("IMPORT_LOG", str(tmp_path / "imports.log"))
    Path("sitecustomize.py").write_text(RECORDER)
    Path("models").mkdir()
    ROWS.to_csv("rows.csv", index=False)


def count_imports(*arguments: str) -> Counter[str]:
    log = Path("imports.log").absolute()
    log.write_text("")
    Path(f"{arguments[0]}.out").write_text(run(ENSEMBLECTL, *arguments).stdout)
    others = psutil.process_iter(["environ"], ad_value={})
    assert not [process for process in others if (process.info["environ"] or {}).get("IMPORT_LOG") == str(log)]
    return Counter(log.read_text().split())


def test_lightgbm_folds_need_no_scikit_learn() -> None:
    for fold in range(3):
        lightgbm.LGBMRegressor(**SMALL).fit(ROWS, ROWS.a + fold / 10).booster_.save_model(f"models/{fold}.txt")

    assert count_imports("init", "models", "--data", "rows.csv", "--strict") == {"lightgbm": 1, "onnxruntime": 1}


def test_pickled_estimator_shares_its_library_with_a_booster_that_is_profiled_first() -> None:
    lightgbm.LGBMRegressor(**SMALL).fit(ROWS, ROWS.a).booster_.save_model("models/a.txt")
    joblib.dump(lightgbm.LGBMRegressor(**SMALL).fit(ROWS, ROWS.b), "models/b.joblib")
    joblib.dump(xgboost.XGBRegressor(**SMALL).fit(ROWS, ROWS.c), "models/c.joblib")
    once = dict.fromkeys(["lightgbm", "onnxruntime", "sklearn", "xgboost"], 1)

    assert count_imports("init", "models", "--allow-pickle") == once
    assert count_imports("verify", "init.out", "--data", "rows.csv", "--strict") == once


def test_each_fold_of_one_export_keeps_its_own_weights() -> None:
    import onnxruntime

    Path("net.py").write_text("import torch\ndef build():\n    return torch.nn.Linear(3, 1)\n")
    for fold in range(3):
        torch.save({"weight": torch.full((1, 3), fold + 1.0), "bias": torch.zeros(1)}, f"models/f{fold}.pth")

    imports = count_imports("export", "models", "--arch", "net.py:build", "--shape", "x=3", "--to", "exported")

    assert imports == {"onnxruntime": 1, "torch": 1}
    for fold in range(3):
        session = onnxruntime.InferenceSession(f"exported/f{fold}/model.onnx")
        assert session.run(None, {"x": np.ones((1, 3), "f4")})[0] == 3 * (fold + 1)
