"""Memory, time to the first response and throughput of an optimized image ensemble at HEAD, beside another commit.

Environment variables:
  MODELS  a folder that keeps the models, the manifest and each commit's caches (default: build/bench-real)
  BASE    the other commit (default: 5f9acb54, which is 0.5.0)

`--prepare` only exports and optimizes the members.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, main, progress, ratio, verdict
from benchmarks.harness.load import wrk
from benchmarks.harness.memory import measure_pss
from benchmarks.harness.servers import Server, free_port, wait_until_tuned
from benchmarks.workloads.commands import BASE, install_commit
from benchmarks.workloads.real_workloads import Workload, prepare_images, run_cli
from ensemblectl.manifest_file import read_manifest

MODELS = Path(os.environ.get("MODELS", "build/bench-real")).resolve()
OURS = "this commit"
OPTIMIZE_ROWS = 80
CONNECTIONS = 16
WARM_UP_SECONDS = 3
TIMEOUT_SECONDS = 3600
MAX_MEMORY_RATIO, MAX_START_RATIO = 0.6, 0.5


@dataclass(frozen=True)
class Run:
    first_response_seconds: float
    mib: float
    rows_per_second: float
    p99_ms: float


def optimize_members(workload: Workload) -> Path:
    """Return the manifest with each member's fastest precision."""
    manifest = MODELS / "optimized-memory.yaml"
    if manifest.exists():
        return manifest
    draft = manifest.with_stem("optimized-memory-draft")
    draft.write_text(run_cli("init", workload.name, *workload.init_options, "--name", workload.name, folder=MODELS))
    np.save(MODELS / "optimized-memory.npy", workload.rows[:OPTIMIZE_ROWS])
    options = "--data", "optimized-memory.npy", "--search", "precisions", "--agreement", "0.51", "--write"
    environment = os.environ | {"XDG_CACHE_HOME": str(MODELS / "cache-ours")}
    run_cli("optimize", str(draft), *options, folder=MODELS, environment=environment)
    return draft.rename(manifest)


def serve(manifest: Path, workload: Workload, environment: dict[str, str], seconds: float, *options: str) -> Run:
    """Start a server, put it under load, and measure its memory afterwards."""
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    request = workload.request(base, workload.rows[:1])
    program = Path(environment["PYTHONPATH"], "bin", "ensemblectl")  # its module differs between commits
    arguments = ["-P", str(program), "up", str(manifest), "--port", str(port), *options]
    started = time.perf_counter()
    with closing(Server(arguments, environment, is_ours=True)) as server:
        server.first_answer(request, TIMEOUT_SECONDS)
        first_response_seconds = time.perf_counter() - started
        wait_until_tuned(base)
        load = wrk(request, CONNECTIONS, seconds, WARM_UP_SECONDS)
        server.first_answer(request, TIMEOUT_SECONDS)  # the queue is empty afterwards
        run = Run(first_response_seconds, measure_pss(server.pid) / 2**20, load.per_second, load.p99_ms)
        progress(f"{run} {' '.join(server.said('started in'))}")
    return run


def format_figure(side: str, runs: dict[str, list[Run]], field: str, target: float | None = None) -> str:
    """Return a side's median, with its ratio to the other commit's."""
    own, base = ([getattr(run, field) for run in runs[name]] for name in (side, BASE))
    if side == BASE:
        return f"{median(own):,.1f}"
    share = ratio(own, base)
    judged = f" ({verdict(share, target, at_most=True)})" if target else ""
    return f"{median(own):,.1f}, {share:.2f}x{judged}"


def benchmark(effort: Effort) -> Report:
    MODELS.mkdir(parents=True, exist_ok=True)
    workload = prepare_images(MODELS, None)
    manifest = optimize_members(workload)
    runs: dict[str, list[Run]] = {BASE: [], OURS: []}
    with tempfile.TemporaryDirectory() as scratch:
        base_site = install_commit(BASE, Path(scratch, "base"))
        our_site = install_commit("HEAD", Path(scratch, "ours"))
        sides = {
            BASE: {"XDG_CACHE_HOME": str(MODELS / f"cache-{BASE}"), "PYTHONPATH": str(base_site)},
            OURS: {"XDG_CACHE_HOME": str(MODELS / "cache-ours"), "PYTHONPATH": str(our_site)},
        }
        for environment in sides.values():
            # Both commits need full profiles and a filled engine cache, and `optimize` has filled only our cache.
            serve(manifest, workload, environment, 1, "--wait-for-profiles")
        for _ in range(effort.rounds):
            for side, environment in sides.items():
                runs[side].append(serve(manifest, workload, environment, effort.seconds))

    fields = {
        "mib": MAX_MEMORY_RATIO,
        "first_response_seconds": MAX_START_RATIO,
        "rows_per_second": None,
        "p99_ms": None,
    }
    rows = [[side, *(format_figure(side, runs, *field) for field in fields.items())] for side in runs]
    precisions = [member.precision.value for member in read_manifest(manifest).ensemble.spec.members]
    method = (
        f"ResNet-18, ResNet-50 and ViT-B/16 after `optimize --search precisions`, which chose {', '.join(precisions)}. "
        "`ensemblectl up` starts with the profiles and the engine cache of an earlier start. Memory is the PSS of all "
        f"its processes after {effort.seconds:g} s of load from {CONNECTIONS} connections, with one image per request. "
        f"Medians of {effort.rounds} alternating round(s)."
    )
    return Report(method, ["commit", "MiB", "first response, s", "rows/s", "p99, ms"], rows)


if __name__ == "__main__":
    if "--prepare" in sys.argv:
        MODELS.mkdir(parents=True, exist_ok=True)
        optimize_members(prepare_images(MODELS, None))
    else:
        main(benchmark, seconds=12, rounds=2)
