"""Seconds from the command to the first response, on a first start and on a restart, beside mosec.

Environment variables:
  MODELS  a folder that keeps the models between runs (default: build/bench-real)
  ONLY    "trees" or "images"
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.harness.common import Effort, Report, cores, main, progress, ratio, verdict
from benchmarks.harness.load import Target, infer
from benchmarks.harness.peer import install_mosec
from benchmarks.harness.servers import Server, ask, free_port, is_tuning, start_up
from benchmarks.workloads import trees
from benchmarks.workloads.real_engines import ONNX_RUNTIME
from benchmarks.workloads.real_workloads import prepare_images, run_cli

FIRST_START, RESTART, MOSEC = "ensemblectl, first start", "ensemblectl, restart", "mosec"
MAX_RATIOS = {FIRST_START: 3.0, RESTART: 2.0}
TIMEOUT_SECONDS = 600.0
PAUSE_SECONDS = 0.5
"""The pause between the requests that are sent while the server tunes its engines."""
HEADER = ("workload", "server", "first response, s", "ratio to mosec", "stages", "autotuning afterwards")


@dataclass(frozen=True)
class Case:
    """An ensemble, with the means to serve it on both sides. Requests are built from a server's URL."""

    manifest: Path
    request: Callable[[str], Target]
    mosec_arguments: Sequence[str]
    mosec_environment: Mapping[str, str]
    mosec_request: Callable[[str], Target]


@dataclass(frozen=True)
class Start:
    """The measurements of one start."""

    seconds: float
    stages: str = ""
    tuning: str = ""


def write_manifest(models: Path, name: str, *arguments: str) -> Path:
    """Return the manifest that `init` writes for a workload. It is kept with the models."""
    manifest = models / f"first-response-{name}.yaml"
    if not manifest.exists():
        manifest.write_text(run_cli("init", *arguments, "--name", name, folder=models))
    return manifest


def prepare_tree_case(models: Path) -> Case:
    """Train the LightGBM folds of trees.py, unless they exist."""
    folder = models / "lightgbm"
    folder.mkdir(exist_ok=True)
    paths = [folder / f"fold{fold}.txt" for fold in range(trees.FOLDS)]
    for fold, path in enumerate(paths):
        if not path.exists():
            trees.train("LightGBM", folder, fold)
    row = trees.REQUEST[:1]
    return Case(
        write_manifest(models, "folds", *map(str, paths)),
        lambda base: infer(base, "folds", row, name="input"),
        [str(Path(__file__).with_name("trees_mosec.py"))],
        {"MODELS": os.pathsep.join(map(str, paths)), "FEATURES": str(trees.FEATURES), "BATCH": "1"},
        lambda base: Target(f"{base}/predict", {}, row.tobytes()),
    )


def prepare_image_case(models: Path) -> Case:
    """Export the image classifiers of real.py, unless they exist."""
    workload = prepare_images(models, None)
    image = workload.rows[:1]
    return Case(
        write_manifest(models, workload.name, workload.name, *workload.init_options),
        partial(workload.request, rows=image),
        [str(Path(__file__).with_name("real_engines.py")), "mosec", "--timeout", "120000"],
        {"ENGINE": ONNX_RUNTIME, "MODELS": str(models / workload.name), "BATCH": str(workload.peer_batch)},
        partial(workload.peer_request, rows=image),
    )


def start_mosec(case: Case, installation: Mapping[str, str]) -> Start:
    """Start mosec with one process per core, each with all members."""
    port = free_port()
    arguments = [*case.mosec_arguments, "--address", "127.0.0.1", "--port", str(port), "--log-level", "error"]
    environment = {**installation, **case.mosec_environment, "PROCESSES": str(len(cores())), "OMP_NUM_THREADS": "1"}
    started = time.perf_counter()
    with closing(Server(arguments, environment)) as server:
        server.first_answer(case.mosec_request(f"http://127.0.0.1:{port}"), TIMEOUT_SECONDS)
        return Start(time.perf_counter() - started)


def start_ours(case: Case, cache: str) -> Start:
    """Run `ensemblectl up` with a cache folder, until it serves on its final engines."""
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    started = time.perf_counter()
    with closing(start_up(case.manifest, port, "-v", environment={"XDG_CACHE_HOME": cache})) as server:
        server.first_answer(case.request(base), TIMEOUT_SECONDS)
        seconds = time.perf_counter() - started
        tuning = send_while_tuning(base, case.request(base))
        if server.said("autotuning failed"):
            raise RuntimeError(server.tail())
        stages = "".join(line.partition(": ")[2] for line in server.said("started in"))
    return Start(seconds, stages, tuning)


def send_while_tuning(base: str, request: Target) -> str:
    """Send requests until the engines have been switched, and describe the outcome."""
    started = time.perf_counter()
    requests = 0
    failures = 0
    while is_tuning(base):
        requests += 1
        try:
            ask(request, TIMEOUT_SECONDS)
        except OSError:
            failures += 1
        time.sleep(PAUSE_SECONDS)
    if not requests:
        time.sleep(PAUSE_SECONDS)  # the server prints its stages just after it is ready
        return "none"
    return f"{time.perf_counter() - started:.0f} s; {failures} of {requests} requests failed"


def compare(name: str, case: Case, installation: Mapping[str, str], rounds: int) -> list[list[str]]:
    """Start all sides in alternating rounds, and return the rows of the table."""
    starts: dict[str, list[Start]] = {FIRST_START: [], RESTART: [], MOSEC: []}
    start_mosec(case, installation)  # fills the page cache, and compiles mosec's bytecode
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as cache:
            starts[FIRST_START].append(start_ours(case, cache))
            starts[MOSEC].append(start_mosec(case, installation))
            starts[RESTART].append(start_ours(case, cache))
        progress(f"{name}: " + ", ".join(f"{side} {own[-1].seconds:.1f} s" for side, own in starts.items()))
    rows = []
    for side, own in starts.items():
        seconds = [start.seconds for start in own]
        factor = ratio(seconds, [start.seconds for start in starts[MOSEC]])
        judged = f" ({verdict(factor, MAX_RATIOS[side], at_most=True)})" if side in MAX_RATIOS else ""
        tuning = " / ".join(dict.fromkeys(start.tuning for start in own))
        rows.append([name, side, f"{median(seconds):.1f}", f"{factor:.2f}{judged}", own[-1].stages, tuning])
    return rows


def benchmark(effort: Effort) -> Report:
    """Run the workloads."""
    models = Path(os.environ.get("MODELS", "build/bench-real")).resolve()
    models.mkdir(parents=True, exist_ok=True)
    rows = []
    with install_mosec() as installation:
        for name, prepare in (("trees", prepare_tree_case), ("images", prepare_image_case)):
            if os.environ.get("ONLY", name) == name:
                rows += compare(name, prepare(models), installation, effort.rounds)
    method = (
        f"From the start of the command to the first response to one row. Trees: {trees.FOLDS} LightGBM folds of "
        f"{trees.TREES} trees. Images: ResNet-18, ResNet-50 and ViT-B/16. mosec runs LightGBM or ONNX Runtime in one "
        "process per core. A first start has empty caches, and the restart has those that it left. The files are in "
        f"the page cache. Medians of {effort.rounds} alternating round(s), and the stages of the last one."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    main(benchmark)
