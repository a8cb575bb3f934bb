"""gRPC throughput against HTTP on the same server, for tiny members and for members of several milliseconds."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

import grpc_load
import load
import numpy as np
import psutil
import torch
from common import Effort, Report, alternate, main, ratio, verdict
from configurations import dealt_out
from models import IMAGE_INPUT, TINY_INPUT, convolutional, tiny_onnx
from servers import free_port
from serving import runtime

from ensemble_runtime.config import Hosting, TensorSpec

WIDTHS = (34, 35, 36, 37)
"""Widths of CNNs that take at least 5 ms for one row on one core."""
TARGET = 0.95


def beside_http(effort: Effort) -> Report:
    """Compare the requests per second of both protocols."""
    with tempfile.TemporaryDirectory() as folder:
        tiny, cnns = tiny_onnx(Path(folder), 4), convolutional(Path(folder), WIDTHS)
        milliseconds = _time_one_row(cnns[0])
        rows = [
            _compare("4 tiny ONNX MLPs", tiny, TINY_INPUT, 64, effort, None),
            _compare("2 CNNs", cnns[:2], IMAGE_INPUT, 8, effort, TARGET),
            _compare("4 CNNs", cnns, IMAGE_INPUT, 8, effort, TARGET),
        ]
    return Report(
        f"One row per request in binary form, members on all cores, one gateway. The fastest CNN takes "
        f"{milliseconds:.1f} ms for one row on one core. wrk (HTTP) and h2load (gRPC) run with one thread on the same "
        f"cores. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s, and the median of their ratios.",
        ["members", "connections", "HTTP requests/s", "gRPC requests/s", "gRPC / HTTP"],
        rows,
    )


def _compare(
    name: str, paths: Sequence[Path], spec: TensorSpec, connections: int, effort: Effort, target: float | None
) -> list[str]:
    row, port = np.random.default_rng(0).random((1, *spec.shape), dtype=np.float32), free_port()
    with runtime(grpc_load.with_grpc_port(dealt_out("m", paths, spec, Hosting.PER_DEVICE), port)) as (base, process):
        over_grpc = grpc_load.infer(port, psutil.Process(process.pid), "m", row)
        sides = {
            "HTTP": load.throughput(load.infer(base, "m", row), connections, effort.seconds, grpc_load.WARM),
            "gRPC": lambda: grpc_load.h2load(over_grpc, connections, effort.seconds).per_second,
        }
        rates = alternate(sides, effort.rounds)
    share = ratio(rates["gRPC"], rates["HTTP"])
    result = f"{share:.2f}" + ("" if target is None else f" ({verdict(share, target)})")
    return [name, str(connections), *(f"{median(rates[side]):,.0f}" for side in sides), result]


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
