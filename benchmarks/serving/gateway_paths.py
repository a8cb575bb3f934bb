"""The gateway with and without its bursts of gRPC calls, and its parsing of large JSON in pieces."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median

import numpy as np
import psutil

from benchmarks.harness.common import Effort, Report, alternate, main, ratio
from benchmarks.harness.configurations import dealt_out
from benchmarks.harness.load import Target
from benchmarks.harness.models import CLASSES, TINY_INPUT, tiny_onnx
from benchmarks.harness.servers import ask, free_port
from benchmarks.harness.serving import runtime
from benchmarks.serving import grpc_load, waits
from ensemble_runtime.config import Hosting

MODULES = {"with": "ensemble_runtime", "without": "benchmarks.serving.plain_gateway"}
CONNECTIONS = (8, 64)
PAUSE_SECONDS = 0.01
"""Without a pause between small requests, the many fast ones would hide those that meet a stall."""
TIMEOUT_SECONDS = 60


def compare_paths(effort: Effort) -> Report:
    """Measure each path on the workload for which it exists."""
    return Report(
        "gRPC: four tiny ONNX MLPs, one row per request, from h2load. JSON: a member that takes no time; one client "
        f"repeats a V1 request of {waits.RECORDS:,} records with 40 columns, and another sends one record every "
        f"{PAUSE_SECONDS * 1e3:g} ms. The clients share the server's cores. Medians of {effort.rounds} alternating "
        f"runs of {effort.seconds:g} s, and the median of their ratios.",
        ["fast path", "metric", "with", "without", "gain"],
        [*_compare_bursts(effort), *_compare_pieces(effort)],
    )


def _compare_bursts(effort: Effort) -> Iterator[list[str]]:
    row = np.random.default_rng(0).random((1, *TINY_INPUT.shape), dtype=np.float32)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        config = dealt_out("m", tiny_onnx(Path(folder), 4), TINY_INPUT, Hosting.PER_DEVICE)
        targets = {}
        for side, module in MODULES.items():
            port = free_port()
            _, process = stack.enter_context(runtime(grpc_load.with_grpc_port(config, port), module=module))
            targets[side] = grpc_load.infer(port, psutil.Process(process.pid), "m", row)

        def measure_rate(side: str, connections: int) -> float:
            return grpc_load.h2load(targets[side], connections, effort.seconds).per_second

        for connections in CONNECTIONS:
            rates = alternate({side: partial(measure_rate, side, connections) for side in MODULES}, effort.rounds)
            metric = f"requests/s with {connections} connections"
            yield _format_row("gRPC bursts", metric, rates["with"], rates["without"])


def _compare_pieces(effort: Effort) -> Iterator[list[str]]:
    scores = waits.declare_tensor("y", "FP32", [CLASSES])
    rates: dict[str, list[float]] = {side: [] for side in MODULES}
    latencies: dict[str, list[float]] = {side: [] for side in MODULES}
    with ExitStack() as stack:
        pool = stack.enter_context(ProcessPoolExecutor(1, get_context("spawn")))
        requests = {}
        for side, module in MODULES.items():
            config = waits.build_config(free_port(), {"inputs": waits.declare_table()}, scores)
            base, _ = stack.enter_context(runtime(config, module=module))
            small, large = waits.build_table_requests("", base, "", 0)
            requests[side] = small, large["V1 records"]
            pool.submit(ask, small, TIMEOUT_SECONDS).result()  # the client process starts before a timed run

        for _ in range(effort.rounds):
            for side, (small, large_request) in requests.items():
                assert large_request is not None
                sending = pool.submit(waits.repeat_request, large_request.target, 200, effort.seconds)
                latencies[side].append(_measure_p99(small, effort.seconds))
                rates[side].append(1e3 * waits.RECORDS / median(sending.result()))
    yield _format_row("JSON in pieces", "records/s of the large requests", rates["with"], rates["without"])
    metric = "p99 of the small requests, ms"
    yield _format_row("JSON in pieces", metric, latencies["with"], latencies["without"], is_latency=True)


def _measure_p99(target: Target, seconds: float) -> float:
    milliseconds = []
    end = time.perf_counter() + seconds
    while (started := time.perf_counter()) < end:
        ask(target, TIMEOUT_SECONDS)
        milliseconds.append((time.perf_counter() - started) * 1e3)
        time.sleep(PAUSE_SECONDS)
    return float(np.percentile(milliseconds, 99))


def _format_row(
    path: str, metric: str, fast: list[float], plain: list[float], *, is_latency: bool = False
) -> list[str]:
    gain = ratio(plain, fast) if is_latency else ratio(fast, plain)
    return [path, metric, f"{median(fast):,.0f}", f"{median(plain):,.0f}", f"{gain:.2f}x"]


if __name__ == "__main__":
    main(compare_paths, seconds=2, rounds=5)
