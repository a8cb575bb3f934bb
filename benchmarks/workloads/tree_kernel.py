"""CPU time of the tree kernel for each instruction set."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, alternate, main, ratio
from benchmarks.workloads import records_models
from ensemble_runtime.models.backends.registry import get_backend
from ensemble_runtime.models.backends.trees.model import Forest, identity
from ensemble_runtime.models.engines.trees.compiled import CompiledForest
from ensemble_runtime.models.engines.trees.compiler import list_instruction_sets
from ensemble_runtime.models.engines.trees.nodes import Nodes

BASELINE = "baseline"
COLUMNS = 40
BATCH_SIZES = (1, 16, 256)
ROWS = 1024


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


def time_rows(kernel: CompiledForest, matrix: np.ndarray, size: int, seconds: float) -> float:
    """Return the CPU microseconds per row, with different rows in successive batches."""
    started = time.thread_time()
    rows = 0
    while (spent := time.thread_time() - started) < seconds:
        first = rows % len(matrix)
        kernel.add_up(matrix[first : first + size])
        rows += size
    return 1e6 * spent / rows


def compare_kernels(library: str, effort: Effort) -> list[list[str]]:
    """Return a row of the table for each kernel, after checking that their scores are equal."""
    matrix = encode_records()
    nodes = Nodes(merge_folds(library), COLUMNS, matrix.dtype)
    kernels = {each.name: CompiledForest(nodes, each) for each in list_instruction_sets()}
    expected, *others = (kernel.add_up(matrix) for kernel in kernels.values())
    for scores in others:
        np.testing.assert_allclose(scores, expected, rtol=0, atol=1e-12)

    rows = {name: [library, name] for name in kernels}
    for size in BATCH_SIZES:
        sides = {name: partial(time_rows, kernel, matrix, size, effort.seconds) for name, kernel in kernels.items()}
        times = alternate(sides, effort.rounds)
        for name in kernels:
            rows[name].append(f"{median(times[name]):.1f}")
    for name in kernels:
        rows[name].append(f"{ratio(times[BASELINE], times[name]):.2f}")
    return list(rows.values())


def measure_kernels(effort: Effort) -> Report:
    """Measure the LightGBM and XGBoost folds of the benchmark `records`."""
    rows = [*compare_kernels("LightGBM", effort), *compare_kernels("XGBoost", effort)]
    method = (
        f"CPU µs per row in one thread, from the feature matrix to the scores of {records_models.FOLDS} folds of "
        f"{records_models.TREES} trees, on 32 numeric columns with 3% nulls and 8 categories. The baseline instruction "
        f"set is SSE2 on x86-64. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s."
    )
    header = ("folds", "kernel", *(f"batch size {size}" for size in BATCH_SIZES), f"speedup at {BATCH_SIZES[-1]}")
    return Report(method, header, rows)


if __name__ == "__main__":
    main(measure_kernels, seconds=0.1, rounds=9)
