"""Throughput of LightGBM and XGBoost folds, compared with their library and with ONNX Runtime behind mosec.

`--onedal` compares only requests of 256 rows for the LightGBM folds, with oneDAL behind mosec.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, alternate, cores, main, progress, ratio, verdict
from benchmarks.harness.load import Load, Target, infer, wrk
from benchmarks.harness.peer import ONEDAL, add_onedal, install_mosec
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import Server, ask, free_port, hide_thread_variables, start_up, wait_until_tuned
from benchmarks.workloads.real_workloads import run_cli
from ensemble_operator.planner.solve import make_plan
from ensemble_runtime.config import Member, ModelSource
from ensemble_runtime.models.backends.base import default_cpu_device, signature_specs
from ensemble_runtime.models.backends.registry import get_backend, read_signature
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.registry import optimize_model
from ensemble_runtime.models.engines.trees.nodes import flatten_forest
from ensemble_runtime.models.engines.trees.onnx import convert_to_onnx
from ensemblectl.data.sample import SampleFile
from ensemblectl.running.local.planning import prepare_planning

FOLDS, TREES, LEAVES, DEPTH, FEATURES, TRAINING_ROWS = 5, 500, 63, 6, 50, 5000
ROWS, CONNECTIONS, WARM = 256, 8, 0.5
TARGETS = {"LightGBM": 2.3, "XGBoost": 1.0}
ONEDAL_TARGET = 6
OURS, LIBRARY, ONNX, BARE = "ensemblectl", "library behind mosec", "ONNX Runtime behind mosec", "bare engine"
HEADER = (
    "folds", "rows per request", "connections", "server", "rows/s", "ratio to the library behind mosec",
    "ratio to the best peer", "p99, ms", "predicted rows/s",
)  # fmt: skip
REQUEST = np.random.default_rng(1).standard_normal((ROWS, FEATURES), np.float32)


@dataclass(frozen=True)
class Traffic:
    """The requests of one comparison."""

    rows: int
    connections: int
    peer_batch: int
    """The most requests that mosec computes together."""


BULK = Traffic(ROWS, CONNECTIONS, 1)
TRAFFIC = (BULK, Traffic(1, 64, 32), Traffic(1, 1, 1))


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
def serve_with_mosec(
    installation: Mapping[str, str], paths: Sequence[Path], rows: int = ROWS, batch: int = 1
) -> Iterator[Target]:
    """Serve the folds with one process per core, each with all folds. Only requests of one row can be batched."""
    port, program = free_port(), Path(__file__).with_name("trees_mosec.py")
    settings = {"MODELS": os.pathsep.join(map(str, paths)), "FEATURES": str(FEATURES), "PROCESSES": str(len(cores()))}
    options = ["--address", "127.0.0.1", "--port", str(port), "--log-level", "error"]
    with closing(Server([str(program), *options], {**installation, **settings, "BATCH": str(batch)})) as server:
        target = Target(f"http://127.0.0.1:{port}/predict", {}, REQUEST[:rows].tobytes())
        server.first_answer(target, 300)
        yield target


@contextmanager
def serve_ensemble(paths: Sequence[Path]) -> Iterator[tuple[str, float]]:
    """Serve the manifest that `init` writes, profiled on the request; yield its URL and the predicted rows/s."""
    manifest = paths[0].with_name("ensemble.yaml")
    manifest.write_text(run_cli("init", *map(str, paths), "--name", "folds", folder=manifest.parent))
    np.save(sample := manifest.with_name("rows.npy"), REQUEST)
    with hide_thread_variables():  # the profilers would inherit them
        prepared = prepare_planning(manifest, [], data=SampleFile(sample))
    plan = make_plan(prepared.problem)
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    with closing(start_up(manifest, port, "--data", str(sample))) as server:
        server.first_answer(infer(base, "folds", REQUEST, name="input"), 900)
        wait_until_tuned(base)
        yield base, plan.rate


def compare(
    library: str, folder: Path, installation: Mapping[str, str], pools: Sequence[ProcessPoolExecutor], effort: Effort
) -> list[list[str]]:
    """Measure all sides on the folds of one library, and return the rows of the table."""
    progress(f"training {library}")
    jobs = [pools[fold % len(pools)].submit(train, library, folder, fold) for fold in range(FOLDS)]
    paths = [job.result() for job in jobs]

    def measure_bare(seconds: float) -> float:
        return sum(job.result() for job in [pool.submit(run_bare, library, paths, seconds) for pool in pools])

    measure_bare(0)
    rows = []
    with serve_ensemble(paths) as (base, predicted):
        for traffic in TRAFFIC:
            with ExitStack() as stack:
                targets = {OURS: infer(base, "folds", REQUEST[: traffic.rows], name="input")}
                for side, files in ((LIBRARY, paths), (ONNX, [path.with_suffix(".onnx") for path in paths])):
                    server = serve_with_mosec(installation, files, traffic.rows, traffic.peer_batch)
                    targets[side] = stack.enter_context(server)
                check_responses(targets, traffic.rows)
                bare = {BARE: partial(measure_bare, effort.seconds)} if traffic.rows == ROWS else {}
                rows += measure_traffic(library, traffic, targets, bare, predicted, effort)
    return rows


def check_responses(targets: Mapping[str, Target], rows: int) -> None:
    """Check that all servers return the same probabilities."""
    ours = np.frombuffer(ask(targets[OURS], 60)[-8 * rows :], np.float32)[1::2]
    for side in targets.keys() - {OURS}:
        np.testing.assert_allclose(ours, np.frombuffer(ask(targets[side], 60), np.float32), atol=1e-5, err_msg=side)


def measure_server(target: Target, traffic: Traffic, effort: Effort, loads: list[Load]) -> float:
    """Return the rows/s of one run, and append the run to `loads`."""
    loads.append(wrk(target, traffic.connections, effort.seconds, WARM))
    time.sleep(loads[-1].p99_ms / 1000)  # the server finishes the requests that wrk has left
    return traffic.rows * loads[-1].per_second


def measure_traffic(
    library: str,
    traffic: Traffic,
    targets: Mapping[str, Target],
    bare: Mapping[str, Callable[[], float]],
    predicted: float,
    effort: Effort,
) -> list[list[str]]:
    """Measure the servers, and any bare engine, in alternating rounds; return the rows of the table."""
    loads: dict[str, list[Load]] = {side: [] for side in targets}
    sides = {side: partial(measure_server, targets[side], traffic, effort, loads[side]) for side in targets}
    rates = alternate(sides | dict(bare), effort.rounds)
    rows = []
    for side, own in rates.items():
        over_library = ratio(own, rates[LIBRARY])
        over_peers = min(over_library, ratio(own, rates[ONNX]))
        gains = [f"{over_library:.2f}", f"{over_peers:.2f}"]
        plan = ""
        if side == OURS:
            gains[1] += f" ({verdict(over_peers, 1.0)})"
        if side == OURS and traffic.rows == ROWS:
            gains[0] += f" ({verdict(over_library, TARGETS[library])})"
            plan = f"{predicted:,.0f}"
        p99 = f"{median(load.p99_ms for load in loads[side]):.1f}" if side in loads else ""
        rows.append(
            [library, str(traffic.rows), str(traffic.connections), side, f"{median(own):,.0f}", *gains, p99, plan]
        )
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
        f"and XGBoost with depth {DEPTH}. The rows of a request are distinct, and wrk runs on the same "
        "cores. ensemblectl serves the native files with the manifest that `init` writes. mosec has one process per "
        "core with all folds, and raw numbers as bodies; with many connections it batches single rows. The bare "
        "engine is one pinned process per core without a "
        f"server. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s.",
        HEADER,
        rows,
    )


def compare_with_onedal(effort: Effort) -> Report:
    """Measure requests of many rows for the LightGBM folds."""
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    peer = "oneDAL behind mosec"
    with ExitStack() as stack:
        folder = stack.enter_context(fresh_profiles())
        installation = stack.enter_context(add_onedal(stack.enter_context(install_mosec())))
        progress("training LightGBM")
        with ProcessPoolExecutor(len(cores()), multiprocessing.get_context("spawn")) as pool:
            paths = list(pool.map(partial(train, "LightGBM", folder), range(FOLDS)))
        base, _ = stack.enter_context(serve_ensemble(paths))
        targets = {
            OURS: infer(base, "folds", REQUEST, name="input"),
            peer: stack.enter_context(serve_with_mosec({**installation, "ONEDAL": "1"}, paths)),
        }
        check_responses(targets, ROWS)
        loads: dict[str, list[Load]] = {side: [] for side in targets}
        sides = {side: partial(measure_server, targets[side], BULK, effort, loads[side]) for side in targets}
        rates = alternate(sides, effort.rounds)

    gain = ratio(rates[OURS], rates[peer])
    gains = {OURS: f"{gain:.2f} ({verdict(gain, ONEDAL_TARGET)})", peer: "1.00"}
    rows = []
    for side in targets:
        p99 = median(load.p99_ms for load in loads[side])
        rows.append([side, f"{median(rates[side]):,.0f}", gains[side], f"{p99:.1f}"])
    return Report(
        f"{FOLDS} LightGBM folds of {TREES} trees with {LEAVES} leaves on {FEATURES} features, and binary requests of "
        f"{ROWS} rows over {CONNECTIONS} connections of wrk on the same cores. ensemblectl serves the native files "
        "with the manifest that `init` writes. mosec has one process per core with all folds, converted by daal4py "
        f"from `{ONEDAL[0]}`. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s.",
        ("server", "rows/s", "ratio", "p99, ms"),
        rows,
    )


if __name__ == "__main__":
    if "--onedal" in sys.argv:
        sys.argv.remove("--onedal")
        main(compare_with_onedal, seconds=3, variant="onedal")
    else:
        main(trees, seconds=2)
