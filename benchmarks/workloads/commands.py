"""The CPU time of `init --data`, `verify` and `export` for five small folds, compared with another commit.

In the environment, BASE names the commit; 5f9acb54 by default. Both sides use the libraries of this interpreter.
"""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import lightgbm
import timm
import torch
from sklearn.datasets import load_breast_cancer
from sklearn.model_selection import KFold

from benchmarks.harness.common import Effort, Report, main, progress, ratio, verdict
from ensemble_runtime.util.process import adopt_orphans

BASE = os.environ.get("BASE", "5f9acb54")
ROOT = Path(__file__).parents[2]
FOLDS = 5
TREES = 20
ARCHITECTURE = "resnet10t"
TARGET_SHARE = 0.5


@dataclass(frozen=True)
class Step:
    """A command of a user's session."""

    name: str
    arguments: str
    has_empty_cache: bool = False
    output: str = os.devnull


VERIFY = "verify ensemble.yaml --data rows.csv --labels target --strict"
STEPS = (
    Step("`init --data`", "init trees --data rows.csv --labels target --strict", True, "ensemble.yaml"),
    Step("`verify` after it", VERIFY),
    Step("`verify` with an empty cache", VERIFY, True),
    Step("`export`", f"export networks --arch timm:{ARCHITECTURE} --to cache/exported"),
)


@dataclass(frozen=True)
class Cost:
    cpu_seconds: float
    wall_seconds: float


def write_folds(folder: Path) -> None:
    """Write a table, LightGBM folds that are trained on it, and checkpoints with random weights."""
    table = load_breast_cancer(as_frame=True).frame
    table.columns = table.columns.str.replace(" ", "_")
    table.to_csv(folder / "rows.csv", index=False)
    (folder / "trees").mkdir()
    (folder / "networks").mkdir()
    for fold, (indices, _) in enumerate(KFold(FOLDS).split(table)):
        rows = table.iloc[indices]
        dataset = lightgbm.Dataset(rows.drop(columns="target"), rows["target"])
        booster = lightgbm.train({"objective": "binary", "verbose": -1, "num_threads": 1}, dataset, TREES)
        booster.save_model(folder / "trees" / f"fold{fold}.txt")

        torch.manual_seed(fold)
        network = timm.create_model(ARCHITECTURE, num_classes=10)
        torch.save(network.state_dict(), folder / "networks" / f"fold{fold}.pth")


def install_commit(commit: str, site: Path) -> Path:
    """Install a commit into a folder, with its own entry points, its bytecode and its tree kernel."""
    commit = subprocess.check_output(["git", "rev-parse", commit], cwd=ROOT, text=True).strip()  # uv rejects HEAD
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--no-deps", "--no-build-isolation"]
    subprocess.run([*install, "--compile-bytecode", "--target", site, f"git+{ROOT.as_uri()}@{commit}"], check=True)
    compile_kernel = [sys.executable, "-P", "-m", "ensemble_runtime.engines.trees.compiler"]
    subprocess.run(compile_kernel, env=os.environ | {"PYTHONPATH": str(site)}, check=True)
    return site


def read_children_seconds() -> float:
    """Wait for all descendants, including the orphans, and return their CPU seconds."""
    with suppress(ChildProcessError):
        while True:
            os.wait()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure_step(step: Step, site: Path, folder: Path) -> Cost:
    cache = folder / "cache"
    if step.has_empty_cache:
        shutil.rmtree(cache, ignore_errors=True)
    command = [site / "bin" / "ensemblectl", *step.arguments.split()]
    environment = os.environ | {"PYTHONPATH": str(site), "XDG_CACHE_HOME": str(cache)}

    cpu_before = read_children_seconds()
    started = time.perf_counter()
    finished = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    cost = Cost(read_children_seconds() - cpu_before, time.perf_counter() - started)

    if finished.returncode:
        raise RuntimeError(f"{step.name} failed: {finished.stderr}")
    (folder / step.output).write_text(finished.stdout)
    return cost


def format_row(step: Step, base: list[Cost], ours: list[Cost]) -> list[str]:
    cpu = [[cost.cpu_seconds for cost in side] for side in (base, ours)]
    wall = [[cost.wall_seconds for cost in side] for side in (base, ours)]
    share = ratio(cpu[1], cpu[0])
    medians = [f"{median(seconds):.1f}" for seconds in (*cpu, *wall)]
    return [step.name, *medians, f"{share:.2f} ({verdict(share, TARGET_SHARE, at_most=True)})"]


def benchmark(effort: Effort) -> Report:
    adopt_orphans()
    costs: dict[tuple[str, Step], list[Cost]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        write_folds(folder)
        sites = {commit: install_commit(commit, folder / commit) for commit in (BASE, "HEAD")}
        for _ in range(effort.rounds):
            for commit, site in sites.items():
                for step in STEPS:
                    cost = measure_step(step, site, folder)
                    progress(f"{commit[:8]}, {step.name}: {cost.cpu_seconds:.1f} CPU seconds")
                    costs[commit, step].append(cost)

    method = (
        f"The seconds of a command with all of its processes, as medians of {effort.rounds} alternating rounds. "
        f"`init` and `verify` get {FOLDS} LightGBM folds of {TREES} trees, and the 569 rows of the Wisconsin breast "
        f"cancer data. `export` gets {FOLDS} checkpoints of timm's {ARCHITECTURE} with random weights. "
        "Both commits are installed with bytecode, and use their default engines."
    )
    header = ["Command", f"CPU, {BASE}", "CPU, HEAD", f"Wall, {BASE}", "Wall, HEAD", "Share of the CPU time"]
    return Report(method, header, [format_row(step, costs[BASE, step], costs["HEAD", step]) for step in STEPS])


if __name__ == "__main__":
    main(benchmark)
