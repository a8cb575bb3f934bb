"""An imported AutoGluon predictor beside the persisted one: latency, throughput beside mosec, and memory.

It installs AutoGluon into an environment of its own, trains three predictors, and caches them with their manifests and
profiles. `--rounds 0` does only that. ONLY=three-fold-trees, five-folds or hundred-models selects one predictor.
"""

from __future__ import annotations

import hashlib
import json
import multiprocessing
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import cache
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import pandas as pd
import psutil
import yaml

from benchmarks.harness.common import Effort, Report, alternate, cores, main, progress, ratio, verdict
from benchmarks.harness.load import Target, latency, throughput
from benchmarks.harness.peer import install_mosec
from benchmarks.harness.servers import Server, ask, free_port, start_up, wait_until_tuned
from benchmarks.workloads import autogluon_predictors

sys.path.append(str(Path(__file__).parents[2] / "tests"))

from support.autogluon_predictors import REQUIREMENT, provide_autogluon
from support.environments import CACHE

CLIENTS = 16
CHECKED_RECORDS = 100
WARM = 1.0
"""Seconds of load before a measurement. One batch of the predictor takes a large part of that."""
JSON = {"Content-Type": "application/json"}
CLI = ["-m", "ensemblectl"]


def provide_folder(recipe: str) -> Path:
    """Return a cached folder with the trained `predictor/` and `sample.csv`."""
    script = Path(autogluon_predictors.__file__)
    key = hashlib.sha256(REQUIREMENT.encode() + script.read_bytes() + autogluon_predictors.EXAMPLE.read_bytes())
    folder = CACHE.parent / "models" / f"autogluon-{recipe}-{key.hexdigest()[:10]}"
    if not (folder / "sample.csv").exists():
        progress(f"training the predictor {recipe}")
        shutil.rmtree(folder, ignore_errors=True)
        subprocess.run([sys.executable, "-W", "ignore", script, recipe, folder], check=True)
    return folder


def provide_manifest(recipe: str) -> Path:
    """Return the unedited manifest of `init`. It is written again if the importer has changed."""
    folder = provide_folder(recipe)
    root = Path(__file__).parents[2]
    package = root / "operator/ensemblectl/integrations/autogluon"
    sources = [*package.glob("conversion/*.py"), root / "operator/ensemblectl/integrations/autogluon/importer.py"]
    importer = b"".join(file.read_bytes() for file in sorted(sources))
    manifest = folder / f"import-{hashlib.sha256(importer).hexdigest()[:10]}" / "ensemble.yaml"
    if not manifest.exists():
        progress(f"importing the predictor {recipe}")
        shutil.rmtree(manifest.parent, ignore_errors=True)
        manifest.parent.mkdir()
        command = [sys.executable, *CLI, "init", folder / "predictor", "--name", "churn", "--allow-pickle"]
        command += ["--model", autogluon_predictors.SERVED_MODELS[recipe]]
        manifest.write_bytes(subprocess.check_output(command, cwd=manifest.parent))
    return manifest


@cache
def read_rows(recipe: str) -> pd.DataFrame:
    """Return the unseen rows."""
    return pd.read_csv(provide_folder(recipe) / "sample.csv")


def build_request(url: str, recipe: str, count: int) -> Target:
    """Return a request with the first rows as JSON records."""
    records = json.loads(read_rows(recipe)[:count].to_json(orient="records"))
    return Target(url, JSON, json.dumps({"instances": records}).encode())


def build_record_requests(url: str, recipe: str) -> Target:
    """Return one request for each unseen row, as a JSON record."""
    records = json.loads(read_rows(recipe).to_json(orient="records"))
    first, *others = (json.dumps({"instances": [record]}).encode() for record in records)
    return Target(url, JSON, first, others)


@cache
def load_persisted(recipe: str) -> Any:
    """Load a predictor, with the served model and those below it in memory."""
    from autogluon.tabular import TabularPredictor

    predictor = TabularPredictor.load(str(provide_folder(recipe) / "predictor"))
    predictor.persist([autogluon_predictors.SERVED_MODELS[recipe]], max_memory=None)
    return predictor


def predict_in_process(recipe: str, count: int) -> np.ndarray:
    """Return the persisted predictor's probabilities for the first rows."""
    model = autogluon_predictors.SERVED_MODELS[recipe]
    return load_persisted(recipe).predict_proba(read_rows(recipe)[:count], model=model, as_pandas=False)


def time_in_process(recipe: str, count: int, seconds: float) -> float:
    """Return the median milliseconds of the persisted predictor."""
    times = []
    while sum(times) < seconds:
        start = time.perf_counter()
        predict_in_process(recipe, count)
        times.append(time.perf_counter() - start)
    return 1000 * median(times)


def start_process() -> ProcessPoolExecutor:
    """Return a process for the persisted predictor, which keeps AutoGluon out of this one."""
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))


@contextmanager
def serve_ensemble(recipe: str) -> Iterator[tuple[str, int]]:
    """Run `ensemblectl up`, and after autotuning yield the URL of predictions and the pid."""
    port = free_port()
    manifest = provide_manifest(recipe)
    base = f"http://127.0.0.1:{port}"
    environment = {"XDG_CACHE_HOME": str(manifest.parent / "cache")}
    with closing(start_up(manifest, port, environment=environment)) as server:
        url = f"{base}/v1/models/churn:predict"
        server.first_answer(build_request(url, recipe, 1), 900)
        wait_until_tuned(base)
        yield url, server.pid


@contextmanager
def serve_with_mosec(recipe: str, installation: dict[str, str], processes: int) -> Iterator[Target]:
    """Serve the persisted predictor with dynamic batching, and yield the request of one row."""
    port = free_port()
    settings = {
        "PREDICTOR": str(provide_folder(recipe) / "predictor"),
        "MODEL": autogluon_predictors.SERVED_MODELS[recipe],
        "PROCESSES": str(processes),
        "OMP_NUM_THREADS": str(len(cores()) // processes),
    }
    arguments = [str(Path(__file__).with_name("autogluon_mosec.py")), "--address", "127.0.0.1", "--port", str(port)]
    arguments += ["--log-level", "error", "--timeout", "60000"]
    with closing(Server(arguments, installation | settings)) as server:
        target = build_request(f"http://127.0.0.1:{port}/predict", recipe, 1)
        server.first_answer(target, 120)
        yield target


def require_same_results(target: Target, expected: np.ndarray) -> None:
    """Fail unless a server returns the predictor's probabilities."""
    predictions = json.loads(ask(target, 60))["predictions"]
    np.testing.assert_allclose([row["probabilities"] for row in predictions], expected, atol=1e-5)


def count_members(recipe: str) -> int:
    """Return the number of fold models that are served."""
    return len(yaml.safe_load(provide_manifest(recipe).read_text())["spec"]["members"])


def format_row(name: str, ours: list[float], theirs: list[float], target: float, *, at_most: bool) -> list[str]:
    """Return a row of the report."""
    share = ratio(ours, theirs)
    judged = f"{share:.3g} ({verdict(share, target, at_most=at_most)})"
    return [name, f"{median(ours):,.1f}", f"{median(theirs):,.1f}", judged]


def compare_record(recipe: str, effort: Effort) -> list[list[str]]:
    """Measure the latency of one JSON record."""
    with start_process() as process:
        expected = process.submit(predict_in_process, recipe, CHECKED_RECORDS).result()
        with serve_ensemble(recipe) as (url, _):
            requests = build_record_requests(url, recipe)
            for body, probabilities in zip([requests.body, *requests.further_bodies], expected, strict=False):
                require_same_results(Target(url, JSON, body), probabilities[None])
            sides = {
                "ours": latency(requests, effort.seconds),
                "predictor": lambda: process.submit(time_in_process, recipe, 1, effort.seconds).result(),
            }
            results = alternate(sides, effort.rounds)
    name = f"1 record without free text, {count_members(recipe)} tree models, ms"
    return [format_row(name, results["ours"], results["predictor"], 0.1, at_most=True)]


def compare_speed(recipe: str, effort: Effort) -> list[list[str]]:
    """Measure the latency and the throughput."""
    with ExitStack() as stack:
        process = stack.enter_context(start_process())
        expected = process.submit(predict_in_process, recipe, 1000)
        url, _ = stack.enter_context(serve_ensemble(recipe))
        installation = stack.enter_context(install_mosec())
        peers = {
            f"mosec with {count}": stack.enter_context(serve_with_mosec(recipe, installation, count))
            for count in sorted({1, len(cores())})
        }
        require_same_results(build_request(url, recipe, 1000), expected.result())
        for peer in peers.values():
            require_same_results(peer, expected.result()[:1])

        def time_predictor(count: int) -> Callable[[], float]:
            return lambda: process.submit(time_in_process, recipe, count, effort.seconds).result()

        sides = {}
        for count in (1, 1000):
            sides[f"ours {count}"] = latency(build_request(url, recipe, count), effort.seconds)
            sides[f"predictor {count}"] = time_predictor(count)
        for name, target in {"ours": build_request(url, recipe, 1), **peers}.items():
            sides[name] = throughput(target, CLIENTS, effort.seconds, WARM)
        results = alternate(sides, effort.rounds)
    best_peer = max((results[name] for name in peers), key=median)
    return [
        format_row(
            f"1 row, {count_members(recipe)} fold models, ms",
            results["ours 1"],
            results["predictor 1"],
            0.1,
            at_most=True,
        ),
        format_row("1,000 rows, ms", results["ours 1000"], results["predictor 1000"], 0.5, at_most=True),
        format_row(f"{CLIENTS} clients, rows/s (AutoGluon behind mosec)", results["ours"], best_peer, 5, at_most=False),
    ]


def measure_memory(pid: int) -> float:
    """Return the proportional set size of a process and its descendants, in MiB."""
    root = psutil.Process(pid)
    return sum(process.memory_full_info().pss for process in [root, *root.children(recursive=True)]) / 2**20


def compare_memory(recipe: str, _: Effort) -> list[list[str]]:
    """Measure each side alone, after it has predicted 1,000 rows, so that neither shares libraries with the other."""
    with start_process() as process:
        expected = process.submit(predict_in_process, recipe, 1000).result()
        theirs = measure_memory(process.submit(os.getpid).result())
    with serve_ensemble(recipe) as (url, pid):
        require_same_results(build_request(url, recipe, 1000), expected)
        ours = measure_memory(pid)
    return [format_row(f"memory with {count_members(recipe)} fold models, MiB", [ours], [theirs], 2, at_most=True)]


def compare(effort: Effort) -> Report:
    """Measure the predictors."""
    comparisons = {"three-fold-trees": compare_record, "five-folds": compare_speed, "hundred-models": compare_memory}
    recipes = [os.environ["ONLY"]] if os.environ.get("ONLY") else list(comparisons)
    if effort.rounds == 0:
        for recipe in recipes:
            with serve_ensemble(recipe):
                progress(f"prepared {recipe}")
        sys.exit()
    rows = [row for recipe in recipes for row in comparisons[recipe](recipe, effort)]
    return Report(
        f"AutoGluon {version('autogluon.tabular')} on the table of examples/autogluon, with two stack levels. The "
        "record without free text has numbers, categories and a date, and goes to three folds of LightGBM, XGBoost "
        "and CatBoost. The other timings use five folds of those and of the torch MLP, and a random forest. "
        "ensemblectl serves the manifest of `init` with `up`, and after autotuning is timed "
        "over HTTP with JSON records. AutoGluon is persisted and timed in its process. mosec batches up to 16 "
        "requests, with one process or one per core, whichever is faster. wrk runs on the same cores. Medians of "
        f"{effort.rounds} alternating runs of {effort.seconds:g} s. Memory is the proportional set size of all "
        "processes, including `ensemblectl up` itself.",
        ["", "ensemblectl", "AutoGluon", "ratio"],
        rows,
    )


if __name__ == "__main__":
    if find_spec("autogluon") is None:
        python = provide_autogluon() / "python"
        os.execv(python, [python, *sys.orig_argv[1:]])
    main(compare, seconds=3)
