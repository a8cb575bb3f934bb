"""CPU time of the tree kernel for each instruction set, compared with the walk of the commit BASE (default: 0.5.0)."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.servers import export_commit
from benchmarks.workloads import records_models
from ensemble_runtime.backends.registry import get_backend
from ensemble_runtime.backends.trees.model import Forest, identity
from ensemble_runtime.engines.trees.compiler import list_instruction_sets

BASE = os.environ.get("BASE", "5f9acb54")
TIMER = Path(__file__).with_name("tree_kernel_timer.py")
COLUMNS = 40
BATCH_SIZES = (1, 16, 256)
ROWS = 1024
TARGET = 2


def merge_folds(library: str) -> Forest:
    """Return the folds as one forest with a score for each, as model fusion does."""
    folds = [
        get_backend(library).parse(path, 1).read_forest() for path in records_models.provide_folds(library, COLUMNS)
    ]
    trees = []
    for index, fold in enumerate(folds):
        trees += [replace(tree, target=index) for tree in fold.trees]
    return replace(folds[0], trees=trees, base=np.zeros(len(folds)), link=identity)


def encode_records() -> np.ndarray:
    """Return unseen rows, with the codes of their categories."""
    table = records_models.generate_table(COLUMNS)[0][-ROWS:]
    codes = {name: table[name].cat.codes for name in table.select_dtypes("category")}
    return table.assign(**codes).to_numpy(np.float32)


def ask_timer(timer: subprocess.Popen[bytes], request: object) -> np.ndarray:
    """Send a request to a process of `TIMER`, and return its response."""
    pickle.dump(request, timer.stdin)
    timer.stdin.flush()
    return pickle.load(timer.stdout)


def compare_kernels(library: str, timers: dict[str, subprocess.Popen[bytes]], effort: Effort) -> list[list[str]]:
    """Return a row of the table for each kernel, after checking that their scores are equal."""
    case = merge_folds(library), encode_records()
    expected, *others = (ask_timer(timer, case) for timer in timers.values())
    for scores in others:
        np.testing.assert_allclose(scores, expected, rtol=0, atol=1e-12)

    rows = {name: [library, name] for name in timers}
    for size in BATCH_SIZES:
        sides = {name: partial(ask_timer, timer, (size, effort.seconds)) for name, timer in timers.items()}
        times = alternate(sides, effort.rounds)
        for name in timers:
            rows[name].append(f"{median(times[name]):.1f}")
    for name in timers:
        gain = ratio(times[BASE], times[name])
        rows[name].append(f"{gain:.2f}" + ("" if name == BASE else f" ({verdict(gain, TARGET)})"))
    return list(rows.values())


def measure_kernels(effort: Effort) -> Report:
    """Measure the LightGBM and XGBoost folds of the benchmark `records`."""
    with ExitStack() as stack:
        source = export_commit(BASE, Path(stack.enter_context(tempfile.TemporaryDirectory())))

        def start_timer(*arguments: str, **variables: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-P", TIMER, *arguments]
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | variables
            )
            return stack.enter_context(process)

        timers = {BASE: start_timer(PYTHONPATH=str(source / "runtime"))}
        timers |= {each.name: start_timer(each.name) for each in list_instruction_sets()}
        rows = [*compare_kernels("LightGBM", timers, effort), *compare_kernels("XGBoost", timers, effort)]

    method = (
        f"CPU µs per row in one thread, from the feature matrix to the scores of {records_models.FOLDS} folds of "
        f"{records_models.TREES} trees, on 32 numeric columns with 3% nulls and 8 categories. The baseline instruction "
        f"set is SSE2 on x86-64. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s."
    )
    header = ("folds", "kernel", *(f"batch size {size}" for size in BATCH_SIZES), f"speedup at {BATCH_SIZES[-1]}")
    return Report(method, header, rows)


if __name__ == "__main__":
    main(measure_kernels, seconds=0.1, rounds=9)
