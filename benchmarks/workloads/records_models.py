"""The table and the tree folds of records.py. The models are trained once, and kept in the user's cache."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.harness.common import progress

FOLDS = 5
TREES = 300
TRAINING_ROWS = 10_000
RECORDS = 2000
NULL_SHARE = 0.03
CATEGORY_COUNTS = (4, 8, 12, 16, 20, 24, 28, 32)
SUFFIXES = {"LightGBM": ".txt", "XGBoost": ".ubj", "CatBoost": ".cbm"}
CONVERTER = "onnxmltools==1.16.0"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles" / "benchmarks"


def generate_table(columns: int) -> tuple[pd.DataFrame, np.ndarray]:
    """Return the training rows followed by the unseen ones, and their labels. A fifth of the columns are categories."""
    random = np.random.default_rng(0)
    rows = TRAINING_ROWS + RECORDS
    categorical = columns // 5
    score = random.standard_normal(rows)
    table = {}
    for index in range(columns - categorical):
        values = random.standard_normal(rows).round(4)
        score += random.standard_normal() * np.sin(2 * values)
        values[random.random(rows) < NULL_SHARE] = np.nan
        table[f"number_{index}"] = values
    for index in range(categorical):
        count = CATEGORY_COUNTS[index % len(CATEGORY_COUNTS)]
        codes = random.integers(count, size=rows)
        score += random.standard_normal(count)[codes] / 2
        names = [f"value_{code:02}" for code in range(count)]
        table[f"category_{index}"] = pd.Categorical.from_codes(codes, names)
    return pd.DataFrame(table), (score > np.median(score)).astype(int)


def provide_folder(columns: int) -> Path:
    """Return the folder of a table, with its unseen rows in records.csv and its categories in columns.json."""
    recipe = Path(__file__).read_text() + version("lightgbm") + version("catboost")
    folder = CACHE / f"records-{columns}-{hashlib.sha256(recipe.encode()).hexdigest()[:10]}"
    if (folder / "columns.json").exists():
        return folder

    folder.mkdir(parents=True, exist_ok=True)
    table, _ = generate_table(columns)
    table[TRAINING_ROWS:].to_csv(folder / "records.csv", index=False)
    description = {
        "numbers": list(table.select_dtypes("number")),
        "categories": {name: list(table[name].cat.categories) for name in table.select_dtypes("category")},
    }
    (folder / "columns.json").write_text(json.dumps(description))
    return folder


def provide_folds(library: str, columns: int) -> list[Path]:
    """Return the native files of a library's folds."""
    folder = provide_folder(columns)
    paths = [folder / f"{library.lower()}{fold}{SUFFIXES[library]}" for fold in range(FOLDS)]
    table, labels = generate_table(columns)
    for fold, path in enumerate(paths):
        if path.exists():
            continue
        progress(f"training {path.name} on {columns} columns")
        rows = np.flatnonzero(np.arange(TRAINING_ROWS) % FOLDS != fold)
        unfinished = path.with_stem("unfinished")
        train_fold(library, table.iloc[rows], labels[rows], unfinished)
        unfinished.rename(path)
    return paths


def train_fold(library: str, table: pd.DataFrame, labels: np.ndarray, path: Path) -> None:
    """Train a classifier with native categories and the library's default size of trees, and save it."""
    settings = {"n_estimators": TREES, "learning_rate": 0.05}
    if library == "LightGBM":
        from lightgbm import LGBMClassifier

        model = LGBMClassifier(**settings, n_jobs=1, verbose=-1).fit(table, labels).booster_
    elif library == "XGBoost":
        from xgboost import XGBClassifier

        model = XGBClassifier(**settings, n_jobs=1, enable_categorical=True).fit(table, labels)
    else:
        from catboost import CatBoostClassifier

        model = CatBoostClassifier(**settings, thread_count=1, verbose=False, allow_writing_files=False)
        model.fit(table, labels, cat_features=list(table.select_dtypes("category")))
    model.save_model(str(path))


def provide_onnx_folds(paths: Sequence[Path]) -> list[Path]:
    """Convert LightGBM folds with ONNX's own converter. The graphs' inputs are the codes of the categories."""
    converted = [path.with_suffix(".onnx") for path in paths]
    if all(path.exists() for path in converted):
        return converted

    with tempfile.TemporaryDirectory() as packages:
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--disable-pip-version-check"]
        subprocess.run([*install, "--target", packages, CONVERTER], check=True)
        sys.path.append(packages)
        import lightgbm
        from onnxmltools import convert_lightgbm
        from onnxmltools.convert.common.data_types import FloatTensorType

        for source, destination in zip(paths, converted, strict=True):
            progress(f"converting {source.name}")
            booster = lightgbm.Booster(model_file=source)
            inputs = [("features", FloatTensorType([None, booster.num_feature()]))]
            graph = convert_lightgbm(booster, initial_types=inputs, zipmap=False)
            destination.write_bytes(graph.SerializeToString())
    return converted
