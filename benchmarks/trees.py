"""Throughput of LightGBM and XGBoost folds, compared with their library and with ONNX Runtime behind mosec."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import median

import numpy as np
from common import Effort, Report, alternate, cores, main, progress, ratio, verdict
from load import Load, Target, infer, wrk
from peer import install_mosec
from planned import fresh_profiles
from servers import Server, ask, free_port
from serving import runtime

from ensemble_operator.data.sample import SampleFile
from ensemble_operator.local.planning import prepare_planning
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner.solve import make_plan
from ensemble_runtime.backends.base import default_cpu_device, signature_specs
from ensemble_runtime.backends.registry import get_backend, read_signature
from ensemble_runtime.config import Listen, Member, ModelSource
from ensemble_runtime.engines.base import ModelTarget
from ensemble_runtime.engines.registry import optimize_model
from ensemble_runtime.engines.trees.nodes import flatten_forest
from ensemble_runtime.engines.trees.onnx import convert_to_onnx

FOLDS, TREES, LEAVES, DEPTH, FEATURES, TRAINING_ROWS = 5, 500, 63, 6, 50, 5000
ROWS, CONNECTIONS, WARM = 256, 8, 0.5
TARGETS = {"LightGBM": 2.3, "XGBoost": 1.0}
OURS, LIBRARY, ONNX, BARE = "ensemblectl", "library behind mosec", "ONNX Runtime behind mosec", "bare engine"
REQUEST = np.random.default_rng(1).standard_normal((ROWS, FEATURES), np.float32)


def train(library: str, folder: Path, fold: int) -> Path:
    """Train a fold, and save it in its library's format and as ONNX."""
    random = np.random.default_rng(0)
    x = random.standard_normal((TRAINING_ROWS, FEATURES), np.float32)
    left, right = np.split(x, 2, axis=1)
    y = np.sin(left).sum(axis=1) + (left * right).sum(axis=1) / 2 + random.standard_normal(len(x)) > 0
    x, y = (values[np.arange(len(y)) % FOLDS != fold] for values in (x, y))
    settings = {"learning_rate": 0.03, "colsample_bytree": 0.2, "seed": fold, "nthread": 1}
    if library == "LightGBM":
        import lightgbm

        settings |= {"objective": "binary", "num_leaves": LEAVES, "min_data_in_leaf": 5, "verbose": -1}
        lightgbm.train(settings, lightgbm.Dataset(x, y), TREES).save_model(path := folder / f"fold{fold}.txt")
    else:
        import xgboost

        settings |= {"objective": "binary:logistic", "max_depth": DEPTH, "base_score": 0.5}
        xgboost.train(settings, xgboost.DMatrix(x, y), TREES).save_model(path := folder / f"fold{fold}.ubj")
    path.with_suffix(".onnx").write_bytes(convert_to_onnx(flatten_forest(open_target(library, path))))
    return path


def open_target(library: str, path: Path) -> ModelTarget:
    """Load a file with its backend."""
    member = Member(name=path.stem, model=ModelSource(uri=path.as_uri(), format=library))
    arguments = *signature_specs(read_signature(path, library)), default_cpu_device()
    return ModelTarget(member, get_backend(library).load(member, path, *arguments), path, *arguments)


_engines = {}
"""The folds that this process has loaded, by their paths."""


def run_bare(library: str, paths: Sequence[Path], seconds: float) -> float:
    """Return the rows/s of one process that runs all folds on their selected engines."""
    for path in paths:
        if path not in _engines:
            x = open_target(library, path)
            _engines[path] = optimize_model(x.model, x.member, path, x.inputs, x.outputs, x.device)
    start, count = time.perf_counter(), 0
    while (spent := time.perf_counter() - start) < seconds or not count:
        np.mean([_engines[path].predict([REQUEST])[0] for path in paths], axis=0)
        count += 1
    return ROWS * count / spent


@contextmanager
def serve_with_mosec(installation: Mapping[str, str], paths: Sequence[Path]) -> Iterator[Target]:
    """Serve the folds with one process per core, each with all folds."""
    port, program = free_port(), Path(__file__).with_name("trees_mosec.py")
    settings = {"MODELS": os.pathsep.join(map(str, paths)), "FEATURES": str(FEATURES), "PROCESSES": str(len(cores()))}
    options = ["--address", "127.0.0.1", "--port", str(port), "--log-level", "error"]
    with closing(Server([str(program), *options], {**installation, **settings})) as server:
        target = Target(f"http://127.0.0.1:{port}/predict", {}, REQUEST.tobytes())
        server.first_answer(target, 60)
        yield target


@contextmanager
def serve_ensemble(paths: Sequence[Path]) -> Iterator[tuple[Target, float]]:
    """Serve the manifest that `init` writes, profiled on the request; yield that and the predicted rows/s."""
    manifest = paths[0].with_name("ensemble.yaml")
    command = [sys.executable, "-m", "ensemble_operator.cli.main", "init", *paths, "--name", "folds"]
    manifest.write_bytes(subprocess.run(command, cwd=manifest.parent, capture_output=True, check=True).stdout)
    np.save(sample := manifest.with_name("rows.npy"), REQUEST)
    prepared = prepare_planning(manifest, [], data=SampleFile(sample))
    plan = make_plan(prepared.problem)
    with runtime(build_local_config(prepared.ensemble, prepared.digests, plan, Listen())) as (base, _):
        yield infer(base, "folds", REQUEST, name="input"), plan.rate


def compare(
    library: str, folder: Path, installation: Mapping[str, str], pools: Sequence[ProcessPoolExecutor], effort: Effort
) -> list[list[str]]:
    """Measure all sides on the folds of one library, and return the rows of the table."""
    progress(f"training {library}")
    jobs = [pools[fold % len(pools)].submit(train, library, folder, fold) for fold in range(FOLDS)]
    paths = [job.result() for job in jobs]
    loads: dict[str, list[Load]] = {OURS: [], LIBRARY: [], ONNX: []}

    def measure_bare(seconds: float) -> float:
        return sum(job.result() for job in [pool.submit(run_bare, library, paths, seconds) for pool in pools])

    def measure(side: str) -> float:
        loads[side].append(wrk(targets[side], CONNECTIONS, effort.seconds, WARM))
        time.sleep(loads[side][-1].p99_ms / 1000)  # the server finishes the requests that wrk has left
        return ROWS * loads[side][-1].per_second

    with ExitStack() as stack:
        ours, predicted = stack.enter_context(serve_ensemble(paths))
        targets = {
            OURS: ours,
            LIBRARY: stack.enter_context(serve_with_mosec(installation, paths)),
            ONNX: stack.enter_context(serve_with_mosec(installation, [path.with_suffix(".onnx") for path in paths])),
        }
        expected = np.frombuffer(ask(targets[LIBRARY], 60), np.float32)
        np.testing.assert_allclose(np.frombuffer(ask(ours, 60)[-8 * ROWS :], np.float32)[1::2], expected, atol=1e-5)
        np.testing.assert_allclose(np.frombuffer(ask(targets[ONNX], 60), np.float32), expected, atol=1e-5)
        measure_bare(0)
        sides = {side: partial(measure, side) for side in targets} | {BARE: partial(measure_bare, effort.seconds)}
        rates = alternate(sides, effort.rounds)
    rows = []
    for side, own in rates.items():
        gain = ratio(own, rates[LIBRARY])
        judged = f"{gain:.2f}" + (f" ({verdict(gain, TARGETS[library])})" if side == OURS else "")
        p99 = f"{median(load.p99_ms for load in loads[side]):.0f}" if side in loads else ""
        rows.append([library, side, f"{median(own):,.0f}", judged, p99, f"{predicted:,.0f}" if side == OURS else ""])
    return rows


def trees(effort: Effort) -> Report:
    """Measure both libraries."""
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    with ExitStack() as stack:
        folder, installation = stack.enter_context(fresh_profiles()), stack.enter_context(install_mosec())
        context = multiprocessing.get_context("spawn")
        pools = [
            stack.enter_context(ProcessPoolExecutor(1, context, os.sched_setaffinity, (0, [core]))) for core in cores()
        ]
        rows = []
        for library in TARGETS:
            (folder / library).mkdir()
            rows += compare(library, folder / library, installation, pools, effort)
    return Report(
        f"{FOLDS} folds of {TREES} trees on {FEATURES} features: LightGBM {version('lightgbm')} with {LEAVES} leaves, "
        f"and XGBoost with depth {DEPTH}. {ROWS} distinct rows per request, {CONNECTIONS} connections, wrk on the same "
        "cores. ensemblectl serves the native files with the manifest that `init` writes. mosec has one process per "
        "core with all folds, and raw numbers as bodies. The bare engine is one pinned process per core without a "
        f"server. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s.",
        ["folds", "server", "rows/s", "ratio to the library behind mosec", "p99, ms", "predicted rows/s"],
        rows,
    )


if __name__ == "__main__":
    main(trees, seconds=2)
