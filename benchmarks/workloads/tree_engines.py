"""CPU time per row of each tree engine, on the folds of the benchmarks `records` and `trees`."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import yaml

from benchmarks.harness.common import Effort, Report, alternate, main
from benchmarks.workloads import records_models, trees
from ensemble_runtime.backends.base import Model, default_cpu_device
from ensemble_runtime.backends.registry import get_backend
from ensemble_runtime.config import Member, ModelSource, TensorSpec
from ensemble_runtime.devices.resources import retain_freed_memory
from ensemble_runtime.engines.base import ModelTarget
from ensemble_runtime.engines.fusion.group import FusionGroup
from ensemble_runtime.engines.registry import load_engine
from ensemble_runtime.members.fusion import SequentialModel

BATCH_SIZES = (1, 16, 256)
ROWS = 1024
COLUMNS = 40
MEMBER_ENGINES = ("trees.cpu.onnxruntime", "trees.cpu.numba")
FUSION_ENGINES = ("trees.fusion.shared", "trees.fusion.numba")


def load_group(library: str, paths: Sequence[Path]) -> FusionGroup:
    """Load the folds with their library, and with the inputs and outputs that `init` writes."""
    command = [sys.executable, "-m", "ensemblectl", "init", paths[0], "--name", "folds"]
    spec = yaml.safe_load(subprocess.run(command, capture_output=True, check=True).stdout)["spec"]
    inputs = tuple(map(TensorSpec.model_validate, spec["inputs"]))
    outputs = tuple(map(TensorSpec.model_validate, spec["outputs"]))
    device = default_cpu_device()
    members = []
    models = []
    for path in paths:
        members.append(Member(name=path.stem, model=ModelSource(uri=path.as_uri(), format=library)))
        models.append(get_backend(library).load(members[-1], path, inputs, outputs, device))
    return FusionGroup(members, models, paths, inputs, outputs, device)


def build_engines(group: FusionGroup) -> dict[str, Model]:
    """Return a model of all folds for each engine. The fusion engines build on the last of the members' engines."""
    models: dict[str, Model] = {"the library": SequentialModel(group.models)}
    folds = zip(group.members, group.models, group.paths, strict=True)
    targets = [ModelTarget(*fold, group.inputs, group.outputs, group.device) for fold in folds]
    for engine in map(load_engine, MEMBER_ENGINES):
        if engine.applies(targets[0]):
            group = replace(group, models=[engine.build(target) for target in targets])
            models[engine.name] = SequentialModel(group.models)
    for engine in map(load_engine, FUSION_ENGINES):
        if engine.applies(group):
            models[engine.name] = engine.build(group)
    return models


def time_rows(model: Model, inputs: Sequence[np.ndarray], size: int, seconds: float) -> float:
    """Return the CPU microseconds per row, with different rows in successive batches."""
    started = time.process_time()
    rows = 0
    while (spent := time.process_time() - started) < seconds:
        first = rows % ROWS
        model.predict([values[first : first + size] for values in inputs])
        rows += size
    return 1e6 * spent / rows


def compare_engines(name: str, group: FusionGroup, inputs: Sequence[np.ndarray], effort: Effort) -> list[list[str]]:
    """Return a row of the table for each engine."""
    models = build_engines(group)
    rows = {engine: [name, engine] for engine in models}
    for size in BATCH_SIZES:
        timers = {engine: partial(time_rows, model, inputs, size, effort.seconds) for engine, model in models.items()}
        for engine, samples in alternate(timers, effort.rounds).items():
            rows[engine].append(f"{min(samples):,.0f}")
    return list(rows.values())


def measure_engines(effort: Effort) -> Report:
    """Measure all folds."""
    os.environ["OMP_NUM_THREADS"] = "1"
    retain_freed_memory()  # as in serving
    rows = []
    records = pd.read_csv(records_models.provide_folder(COLUMNS) / "records.csv")
    for library in ("LightGBM", "XGBoost", "CatBoost"):
        group = load_group(library, records_models.provide_folds(library, COLUMNS))
        inputs = [records[list(spec.columns)].to_numpy().astype(spec.numpy, order="C") for spec in group.inputs]
        rows += compare_engines(f"{library}, records", group, inputs, effort)

    numbers = np.random.default_rng(1).standard_normal((ROWS, trees.FEATURES), np.float32)
    for library in ("LightGBM", "XGBoost"):
        with tempfile.TemporaryDirectory() as folder:
            paths = [trees.train(library, Path(folder), fold) for fold in range(trees.FOLDS)]
            rows += compare_engines(f"{library}, trees", load_group(library, paths), [numbers], effort)

    method = (
        "CPU µs per row for all five folds of the benchmarks `records` and `trees`, from the input tensors to the "
        "members' outputs, in one thread and without a server. With `trees.fusion.shared`, LightGBM and XGBoost run on "
        f"`trees.cpu.numba`. The best of {effort.rounds} alternating runs of {effort.seconds:g} s."
    )
    return Report(method, ("folds", "engine", *(f"batch size {size}" for size in BATCH_SIZES)), rows)


if __name__ == "__main__":
    main(measure_engines, seconds=0.05, rounds=5)
