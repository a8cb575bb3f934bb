"""JSON records for tree ensembles, compared with their libraries and with ONNX Runtime behind mosec.

`ONLY` selects some of the ensembles `folds`, `blend` and `wide`, separated by commas.
`--onnx` compares only single records for the folds, with ONNX Runtime.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import pandas as pd

from benchmarks.harness.common import Effort, Report, alternate, cores, main, progress, ratio
from benchmarks.harness.load import Load, Target, wrk
from benchmarks.harness.peer import install_mosec
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import Server, ask, free_port, start_up, wait_until_tuned
from benchmarks.workloads import records_models as models

CLI = ("-m", "ensemblectl")
WARM_SECONDS = 0.5
CHECKED_REQUESTS = 4
CHECKED_RECORDS = 50
"""The records of each checked request. With 400 columns, they stay below the gateway's limit for JSON."""
OURS = "ensemblectl"
FOLDS_METHOD = (
    f"`folds` has {models.FOLDS} LightGBM models of {models.TREES} trees, on 32 numeric columns with 3% nulls and 8 "
    "string categories."
)
HEADER = (
    "ensemble",
    "records per request",
    "connections",
    "server",
    "requests/s",
    "median, ms",
    "p99, ms",
    "ensemblectl's requests/s, as a ratio",
    "its median, as a ratio",
    "its p99, as a ratio",
)


@dataclass(frozen=True)
class Peer:
    """A configuration of mosec."""

    name: str
    processes: int
    batch: int
    """The most requests that it computes together."""
    uses_onnx: bool = False


@dataclass(frozen=True)
class Traffic:
    """The requests of one comparison."""

    records: int
    connections: int
    peers: Sequence[Peer]


@dataclass(frozen=True)
class Workload:
    """An ensemble, with five folds of each library."""

    name: str
    libraries: Sequence[str]
    columns: int
    traffic: Sequence[Traffic]


LIBRARIES = Peer("libraries behind mosec", len(cores()), batch=32)
ONNX = Peer("ONNX Runtime behind mosec", len(cores()), batch=32, uses_onnx=True)
UNBATCHED = Peer("libraries in one process, without batching", processes=1, batch=1)
ONLINE = Traffic(1, 64, [LIBRARIES])
SEQUENTIAL = Traffic(1, 1, [UNBATCHED])
BULK = Traffic(100, 8, [LIBRARIES])
WORKLOADS = (
    Workload("folds", ["LightGBM"], 40, [Traffic(1, 64, [LIBRARIES, ONNX]), SEQUENTIAL, BULK]),
    Workload("blend", ["LightGBM", "XGBoost", "CatBoost"], 40, [ONLINE, SEQUENTIAL, BULK]),
    Workload("wide", ["LightGBM"], 400, [ONLINE]),
)


@cache
def read_records(folder: Path) -> list[dict[str, Any]]:
    """Return the unseen rows, with null for missing values."""
    return json.loads(pd.read_csv(folder / "records.csv").to_json(orient="records"))


def build_requests(url: str, folder: Path, count: int) -> Target:
    """Return V1 requests of `count` records each, which together hold all records."""
    records = read_records(folder)
    bodies = []
    for start in range(0, len(records), count):
        bodies.append(json.dumps({"instances": records[start : start + count]}).encode())
    return Target(url, {"Content-Type": "application/json"}, bodies[0], bodies[1:])


@contextmanager
def serve_ensemble(paths: Sequence[Path], *options: str) -> Iterator[tuple[str, Path]]:
    """Serve the unedited manifest of `init` after autotuning, and yield the URL of predictions and the manifest."""
    folder = paths[0].parent
    with fresh_profiles() as scratch:
        manifest = scratch / "ensemble.yaml"
        command = [sys.executable, *CLI, "init", *paths, "--name", "churn", *options]
        manifest.write_bytes(subprocess.check_output(command, cwd=scratch))
        port = free_port()
        base = f"http://127.0.0.1:{port}"
        with closing(start_up(manifest, port)) as server:
            url = f"{base}/v1/models/churn:predict"
            server.first_answer(build_requests(url, folder, 1), 900)
            wait_until_tuned(base)
            yield url, manifest


@contextmanager
def serve_with_mosec(peer: Peer, paths: Sequence[Path], installation: Mapping[str, str]) -> Iterator[str]:
    """Serve all models in each of the peer's processes, and yield the URL of predictions."""
    folder = paths[0].parent
    files = models.provide_onnx_folds(paths) if peer.uses_onnx else paths
    settings = {
        "MODELS": os.pathsep.join(map(str, files)),
        "COLUMNS_FILE": str(folder / "columns.json"),
        "PROCESSES": str(peer.processes),
        "BATCH": str(peer.batch),
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }
    port = free_port()
    arguments = [str(Path(__file__).with_name("records_mosec.py")), "--address", "127.0.0.1", "--port", str(port)]
    arguments += ["--log-level", "error", "--timeout", "60000"]
    with closing(Server(arguments, {**installation, **settings})) as server:
        url = f"http://127.0.0.1:{port}/predict"
        server.first_answer(build_requests(url, folder, 1), 300)
        yield url


def require_same_predictions(our_url: str, peer_url: str, peer: Peer, folder: Path) -> None:
    """Raise RuntimeError if a peer's probabilities differ from ours."""
    predictions = []
    for url in (our_url, peer_url):
        requests = build_requests(url, folder, CHECKED_RECORDS)
        rows = []
        for body in [requests.body, *requests.further_bodies][:CHECKED_REQUESTS]:
            response = ask(Target(url, {"Content-Type": "application/json"}, body), 60)
            rows += json.loads(response)["predictions"]
        predictions.append(rows)
    is_equal = np.isclose(*predictions, rtol=0, atol=1e-5).all(axis=1)
    # The converter rounds thresholds to FP32, so a value that equals a threshold can take the other branch.
    required_share = 0.8 if peer.uses_onnx else 1
    if is_equal.mean() < required_share:
        raise RuntimeError(f"{peer.name}: only {is_equal.sum()} of {len(is_equal)} predictions equal ours")


def measure_servers(targets: Mapping[str, Target], connections: int, effort: Effort) -> list[list[str]]:
    """Measure the servers in alternating rounds, and return the name and the figures of each."""
    loads: dict[str, list[Load]] = {server: [] for server in targets}

    def measure(server: str) -> float:
        load = wrk(targets[server], connections, effort.seconds, WARM_SECONDS)
        loads[server].append(load)
        time.sleep(load.p99_ms / 1000)  # the server finishes the requests that wrk has left
        return load.per_second

    alternate({server: partial(measure, server) for server in targets}, effort.rounds)

    rows = []
    for server in targets:
        figures = []
        ratios = []
        for figure, layout in (("per_second", ",.0f"), ("p50_ms", ".2f"), ("p99_ms", ".1f")):
            values = [getattr(load, figure) for load in loads[server]]
            our_values = [getattr(load, figure) for load in loads[OURS]]
            figures.append(format(median(values), layout))
            ratios.append("" if server == OURS else f"{ratio(our_values, values):.2f}")
        rows.append([server, *figures, *ratios])
    return rows


def measure_workload(workload: Workload, installation: Mapping[str, str], effort: Effort) -> list[list[str]]:
    """Measure one ensemble with each kind of traffic, and return the rows of the table."""
    folder = models.provide_folder(workload.columns)
    paths = []
    for library in workload.libraries:
        paths += models.provide_folds(library, workload.columns)

    progress(f"profiling and starting the ensemble {workload.name}")
    rows = []
    with ExitStack() as servers:
        our_url, _ = servers.enter_context(serve_ensemble(paths))
        urls = {OURS: our_url}
        for traffic in workload.traffic:
            targets = {OURS: build_requests(urls[OURS], folder, traffic.records)}
            for peer in traffic.peers:
                if peer.name not in urls:
                    urls[peer.name] = servers.enter_context(serve_with_mosec(peer, paths, installation))
                    require_same_predictions(urls[OURS], urls[peer.name], peer, folder)
                targets[peer.name] = build_requests(urls[peer.name], folder, traffic.records)
            for figures in measure_servers(targets, traffic.connections, effort):
                rows.append([workload.name, str(traffic.records), str(traffic.connections), *figures])
    return rows


def describe_servers(effort: Effort) -> str:
    """Return the part of the method that all ensembles share."""
    return (
        f"wrk posts {models.RECORDS:,} different records as V1 instances, from the same cores. ensemblectl serves the "
        "manifest that `init` writes, after autotuning. mosec has one process per core, batches up to 32 requests "
        "within 2 ms, and builds one DataFrame for each batch. For ONNX Runtime, it encodes the categories by hand. "
        f"The figures are medians of {effort.rounds} alternating runs of {effort.seconds:g} s."
    )


def measure_records(effort: Effort) -> Report:
    """Measure the selected ensembles."""
    only = os.environ.get("ONLY")
    workloads = [workload for workload in WORKLOADS if not only or workload.name in only.split(",")]
    if not workloads:
        raise RuntimeError(f"ONLY: got {only!r}, expected folds, blend or wide")

    rows = []
    with install_mosec() as installation:
        for workload in workloads:
            rows += measure_workload(workload, installation, effort)
    others = "`blend` adds as many of XGBoost and of CatBoost, and `wide` is `folds` on 400 columns."
    method = f"{FOLDS_METHOD} {others} {describe_servers(effort)}"
    return Report(method, HEADER, rows)


def compare_with_onnx(effort: Effort) -> Report:
    """Measure single records for the folds."""
    workload = Workload("folds", ["LightGBM"], 40, [Traffic(1, 64, [ONNX])])
    with install_mosec() as installation:
        rows = measure_workload(workload, installation, effort)
    return Report(f"{FOLDS_METHOD} {describe_servers(effort)}", HEADER, rows)


if __name__ == "__main__":
    if "--onnx" in sys.argv:
        sys.argv.remove("--onnx")
        main(compare_with_onnx, seconds=3, rounds=5, variant="onnx")
    else:
        main(measure_records, seconds=2)
