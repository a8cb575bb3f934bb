"""gRPC throughput against HTTP on the same server, for tiny members and for members of several milliseconds."""

from __future__ import annotations

import re
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from urllib.request import urlopen

import numpy as np
import psutil
import torch

from benchmarks.harness import load
from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.configurations import dealt_out, on_one_core
from benchmarks.harness.models import IMAGE_INPUT, TINY_INPUT, convolutional, tiny_onnx
from benchmarks.harness.servers import free_port
from benchmarks.harness.serving import runtime
from benchmarks.serving import grpc_load
from ensemble_runtime.config import Hosting, RuntimeConfig

WIDTHS = (34, 35, 36, 37)
"""Widths of CNNs that take at least 5 ms for one row on one core."""
TARGET = 0.95
WARM_SECONDS = 0.7


def beside_http(effort: Effort) -> Report:
    """Compare the requests per second of both protocols."""
    with tempfile.TemporaryDirectory() as folder:
        tiny, cnns = tiny_onnx(Path(folder), 4), convolutional(Path(folder), WIDTHS)
        milliseconds = _time_one_row(cnns[0])
        shared = Hosting.PER_DEVICE
        rows = [
            _compare("4 tiny ONNX MLPs on all cores", dealt_out("m", tiny, TINY_INPUT, shared), 64, effort, None),
            _compare("1 CNN on its own core", on_one_core("m", cnns[:1], IMAGE_INPUT), 8, effort, TARGET),
            _compare("4 CNNs on all cores", dealt_out("m", cnns, IMAGE_INPUT, shared), 8, effort, TARGET),
        ]
    return Report(
        f"One row per request in binary form, one gateway. The fastest CNN takes "
        f"{milliseconds:.1f} ms for one row on one core. wrk (HTTP) and h2load (gRPC) run with one thread on the same "
        "cores, and the server counts the responses. "
        f"Medians of {effort.rounds} alternating runs of {effort.seconds:g} s, and the median of their ratios.",
        ["members", "connections", "HTTP requests/s", "gRPC requests/s", "gRPC / HTTP"],
        rows,
    )


def _compare(name: str, config: RuntimeConfig, connections: int, effort: Effort, target: float | None) -> list[str]:
    row, port = np.random.default_rng(0).random((1, *config.inputs[0].shape), dtype=np.float32), free_port()
    with runtime(grpc_load.with_grpc_port(config, port)) as (base, process):
        over_http, over_grpc = load.infer(base, "m", row), grpc_load.infer(port, psutil.Process(process.pid), "m", row)
        seconds = effort.seconds
        sides = {  # each load outlasts the warm-up and the measurement
            "HTTP": lambda: _measure(base, seconds, lambda: load.wrk(over_http, connections, seconds + 1)),
            "gRPC": lambda: _measure(base, seconds, lambda: grpc_load.h2load(over_grpc, connections, seconds)),
        }
        rates = alternate(sides, effort.rounds)
    share = ratio(rates["gRPC"], rates["HTTP"])
    result = f"{share:.2f}" + ("" if target is None else f" ({verdict(share, target)})")
    return [name, str(connections), *(f"{median(rates[side]):,.0f}" for side in sides), result]


def _measure(base: str, seconds: float, run_load: Callable[[], object]) -> float:
    """Return the rate in the server's metrics, because the load generators count their last requests differently."""

    def count() -> tuple[float, float]:
        with urlopen(f"{base}/metrics") as response:  # a local server
            (value,) = re.findall(rb"^ensemble_inference_request_success_total\S* (\S+)", response.read(), re.MULTILINE)
        return float(value), time.perf_counter()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run_load)
        time.sleep(WARM_SECONDS)
        before, started = count()
        time.sleep(seconds)
        after, ended = count()
        running.result()
    return (after - before) / (ended - started)


def _time_one_row(path: Path) -> float:
    """Return the median milliseconds of a TorchScript member on one thread."""
    torch.set_num_threads(1)
    model, row, times = torch.jit.load(path), torch.zeros(1, *IMAGE_INPUT.shape), []
    with torch.inference_mode():
        for _ in range(30):
            started = time.perf_counter()
            model(row)
            times.append(time.perf_counter() - started)
    return median(times) * 1e3


if __name__ == "__main__":
    main(beside_http, seconds=5, rounds=5)
