"""gRPC performance against Triton, with the same tiny members and one row per request, at 1 and 64 connections."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import numpy as np
import psutil

from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.configurations import BATCH, dealt_out, on_one_core
from benchmarks.harness.models import CLASSES, PIXELS, TINY_INPUT, tiny_onnx
from benchmarks.harness.planned import fresh_profiles, planned
from benchmarks.harness.servers import free_port
from benchmarks.harness.serving import runtime
from benchmarks.serving.grpc_load import GrpcLoad, h2load, infer, with_grpc_port
from benchmarks.serving.triton_server import NAME, triton
from ensemble_runtime.config import Hosting

MEMBERS = 4
BATCHES = (1, 8, BATCH)
CONNECTIONS = 64
PEER = "Triton 2.51, Python backend"


def beside_triton(effort: Effort) -> Report:
    """Compare throughput, CPU time per request and median latency."""
    row = np.random.default_rng(0).random((1, PIXELS), dtype=np.float32)
    with fresh_profiles(), ExitStack() as stack:
        paths = tiny_onnx(Path(stack.enter_context(tempfile.TemporaryDirectory())), MEMBERS)
        port, process = stack.enter_context(triton(paths, PIXELS, CLASSES, BATCH))
        targets = {PEER: infer(port, process, NAME, row)}
        for side, config in {
            "ensemble, as `ensemblectl up` plans it": planned("tiny", paths, TINY_INPUT.shape, BATCHES),
            "ensemble, members on both cores": dealt_out("tiny", paths, TINY_INPUT, Hosting.PER_DEVICE),
            "ensemble, members on one core": on_one_core("tiny", paths, TINY_INPUT),
        }.items():
            port = free_port()
            _, parent = stack.enter_context(runtime(with_grpc_port(config, port)))
            targets[side] = infer(port, psutil.Process(parent.pid), "tiny", row)
        loads: dict[tuple[str, int], list[GrpcLoad]] = {}

        def measured(side: str, connections: int) -> float:
            found = h2load(targets[side], connections, effort.seconds)
            loads.setdefault((side, connections), []).append(found)
            return found.per_second

        for connections in (CONNECTIONS, 1):
            sides = {side: (lambda side=side, many=connections: measured(side, many)) for side in targets}
            alternate(sides, effort.rounds)
    return Report(
        f"{MEMBERS} ONNX MLPs ({PIXELS} -> 256 -> 10), batch limit {BATCH}, one row per request, raw contents, h2load "
        f"with one thread on the same cores; medians of {effort.rounds} alternating runs of {effort.seconds:g} s, and "
        "ratios of rates. Triton runs all members in one model of its Python backend, the only one that its wheel has, "
        "with dynamic batching; a second instance took more CPU time per request. CPU is that of all "
        "processes of a server.",
        ["server", *(f"{what}, {connections}" for connections in (f"{CONNECTIONS} connections", "1 connection")
                     for what in ("requests/s", "ratio", "p50 in ms", "CPU µs per request"))],
        [[side, *(cell for many in (CONNECTIONS, 1) for cell in _cells(loads, side, many))] for side in targets],
    )  # fmt: skip


def _cells(loads: dict[tuple[str, int], list[GrpcLoad]], side: str, connections: int) -> list[str]:
    found, peer = loads[side, connections], loads[PEER, connections]
    share = ratio([load.per_second for load in found], [load.per_second for load in peer])
    return [
        f"{median(load.per_second for load in found):,.0f}",
        "1" if side == PEER else f"{share:.2f} ({verdict(share, 1)})",
        f"{median(load.p50_ms for load in found):.2f}",
        f"{median(load.cpu_us for load in found):,.0f}",
    ]


if __name__ == "__main__":
    main(beside_triton, seconds=3, rounds=5)
