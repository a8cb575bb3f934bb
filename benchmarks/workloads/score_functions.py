"""The CPU time of `ensemblectl score` with a saved function, beside the script that a user would write."""

from __future__ import annotations

import ctypes
import os
import resource
import shutil
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median

import joblib
import numpy as np
import pandas as pd
from sklearn.ensemble import GradientBoostingRegressor, RandomForestRegressor
from sklearn.linear_model import Ridge

from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.planned import fresh_profiles

COLUMNS = [f"x{index}" for index in range(12)]
FRAME_ROWS, SINGLE_ROWS = 300_000, 10_000
SET_CHILD_SUBREAPER = 36

FUNCTIONS = """
import joblib, pandas as pd

models = joblib.load("models.joblib")
columns = [f"x{index}" for index in range(12)]

def predict_frame(frame):
    values = frame[columns].to_numpy()
    score = (models["ridge"].predict(values) + models["boosting"].predict(values)) / 2
    return pd.DataFrame({"score": score, "high": score > 1})

def predict_record(record):
    values = [[record[name] for name in columns]]
    score = float(models["ridge"].predict(values)[0] + models["forest"].predict(values)[0]) / 2
    return {"score": score, "high": score > 1}
"""
SAVE = """
import ensemblectl

data = pd.read_csv("record.csv").head(50)
members = {name: models[name] for name in ("ridge", "boosting")}
ensemblectl.save("frame", predict=predict_frame, members=members, data=data, batched=True, verify=False)
members = {name: models[name] for name in ("ridge", "forest")}
ensemblectl.save("record", predict=predict_record, members=members, data=data.to_dict("records"), verify=False)
"""
SCRIPTS = {
    "frame": 'predict_frame(pd.read_csv("frame.csv")).to_parquet("script.parquet")',
    "record": """
records = pd.read_csv("record.csv").to_dict("records")
pd.DataFrame(map(predict_record, records)).to_parquet("script.parquet")
""",
}


def measure_cpu_seconds(folder: Path, *arguments: str) -> float:
    """Run Python, and return the CPU time of it and all its descendants."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, *arguments], cwd=folder, stdout=subprocess.DEVNULL, check=True)
    with suppress(ChildProcessError):
        while True:
            os.wait()
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def prepare(folder: Path) -> None:
    """Write the tables and the models, and save both functions."""
    frame = pd.DataFrame(np.random.default_rng(0).normal(size=(FRAME_ROWS, len(COLUMNS))).round(4), columns=COLUMNS)
    frame.to_csv(folder / "frame.csv", index=False)
    frame.head(SINGLE_ROWS).to_csv(folder / "record.csv", index=False)
    values = frame.head(1000).to_numpy()
    target = values[:, 0] * values[:, 1] + values[:, 2]
    models = {
        "ridge": Ridge(),
        "boosting": GradientBoostingRegressor(n_estimators=30, random_state=0),
        "forest": RandomForestRegressor(30, max_depth=8, random_state=0),
    }
    joblib.dump({name: model.fit(values, target) for name, model in models.items()}, folder / "models.joblib")
    (folder / "save.py").write_text(FUNCTIONS + SAVE)
    measure_cpu_seconds(folder, "save.py")


def run_score(folder: Path, name: str) -> float:
    """Return the CPU seconds of a whole run."""
    shutil.rmtree(folder / "out", ignore_errors=True)
    arguments = ("score", f"{name}/ensemble.yaml", "--data", f"{name}.csv", "--out", "out")
    return measure_cpu_seconds(folder, "-m", "ensemblectl", *arguments)


def compare(folder: Path, name: str, title: str, target: float, effort: Effort) -> list[str]:
    """Return a row of the report, after a check that both sides have written the same scores."""
    script = partial(measure_cpu_seconds, folder, "-c", FUNCTIONS + SCRIPTS[name])
    seconds = alternate({"score": partial(run_score, folder, name), "script": script}, effort.rounds)
    expected = pd.read_parquet(folder / "script.parquet").score
    np.testing.assert_allclose(pd.read_parquet(folder / "out").score, expected, atol=1e-4)
    share = ratio(seconds["score"], seconds["script"])
    medians = [f"{median(seconds[side]):.1f}" for side in ("score", "script")]
    return [title, *medians, f"{share:.2f} ({verdict(share, target, at_most=True)})"]


def benchmark(effort: Effort) -> Report:
    """Run both workloads."""
    ctypes.CDLL(None).prctl(SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # the time of orphaned processes then counts too
    with fresh_profiles() as folder:
        prepare(folder)
        rows = [
            compare(folder, "frame", f"vectorized, {FRAME_ROWS:,} rows", 2, effort),
            compare(folder, "record", f"of one record, {SINGLE_ROWS:,} rows", 1, effort),
        ]
    method = (
        f"A CSV file with {len(COLUMNS)} numbers a row is scored into Parquet. The vectorized function averages a "
        "ridge model and 30 boosted trees, and the other one a ridge model and a forest of 30 trees. The script calls "
        "`read_csv`, the function and `to_parquet`. Each time is that of all processes from start to exit, and the "
        f"first round starts with an empty cache. Medians of {effort.rounds} alternating rounds."
    )
    return Report(method, ("function", "ensemblectl score, CPU s", "script, CPU s", "ratio"), rows)


if __name__ == "__main__":
    main(benchmark, rounds=3)
