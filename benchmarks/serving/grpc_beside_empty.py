"""The gateway's CPU time per gRPC call to tiny members, against that of an empty grpcio handler."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from urllib.request import urlopen

import grpc
import numpy as np
import psutil

from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.configurations import on_one_core
from benchmarks.harness.models import PIXELS, TINY_INPUT, tiny_onnx
from benchmarks.harness.servers import Server, free_port
from benchmarks.harness.serving import PATIENCE, runtime
from benchmarks.serving.grpc_load import GrpcTarget, h2load, infer, with_grpc_port

MEMBERS = 4
CONNECTIONS = (64, 1)
TARGET = 2
ROW = np.random.default_rng(0).random((1, PIXELS), dtype=np.float32)


def beside_empty(effort: Effort) -> Report:
    """Compare the CPU time per call."""
    with serve_empty_handler() as empty, serve_ensemble() as gateway:
        rows = [_compare({"gateway": gateway, "empty": empty}, connections, effort) for connections in CONNECTIONS]
    return Report(
        f"{MEMBERS} ONNX MLPs ({PIXELS} -> 256 -> 10) on one core, one row per call, raw contents. The empty handler "
        "is a unary method of grpcio's asyncio server on uvloop, and receives the same message without parsing it. CPU "
        "time is that of all threads of the process that serves the port. h2load runs with one thread on the same "
        f"cores. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s, and the median of their ratios.",
        ["connections", "gateway, CPU µs", "empty, CPU µs", "ratio", "gateway, calls/s", "empty, calls/s"],
        rows,
    )


@contextmanager
def serve_empty_handler() -> Iterator[GrpcTarget]:
    """Run the peer."""
    port = free_port()
    with closing(Server([str(Path(__file__).with_name("grpc_empty_server.py")), str(port)], {})) as server:
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            grpc.channel_ready_future(channel).result(PATIENCE)
        yield infer(port, psutil.Process(server.pid), "tiny", ROW)


@contextmanager
def serve_ensemble() -> Iterator[GrpcTarget]:
    """Run the ensemble, and yield a target whose process is the gateway."""
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        config = on_one_core("tiny", tiny_onnx(Path(folder), MEMBERS), TINY_INPUT)
        with runtime(with_grpc_port(config, port)) as (base, _):
            (pid,) = _search_metrics(base, r'ensemble_process_cpu_seconds_total\{pid="(\d+)",role="gateway')
            yield infer(port, psutil.Process(int(pid)), "tiny", ROW)
            # h2load does not read the status of a call. It cancels the calls that are in flight when it ends.
            failures = _search_metrics(base, r'ensemble_inference_request_failure_total.*reason="(\w+)".* [1-9]')
            if {reason.lower() for reason in failures} - {"canceled"}:
                raise RuntimeError(f"calls failed: {', '.join(failures)}")


def _search_metrics(base: str, pattern: str) -> list[str]:
    with urlopen(f"{base}/metrics") as response:  # a local server
        return re.findall(pattern, response.read().decode())


def _compare(targets: dict[str, GrpcTarget], connections: int, effort: Effort) -> list[str]:
    rates: dict[str, list[float]] = {side: [] for side in targets}

    def measure(side: str) -> float:
        load = h2load(targets[side], connections, effort.seconds)
        rates[side].append(load.per_second)
        return load.cpu_us

    costs = alternate({side: partial(measure, side) for side in targets}, effort.rounds)
    share = ratio(costs["gateway"], costs["empty"])
    return [
        str(connections),
        *(f"{median(costs[side]):,.0f}" for side in targets),
        f"{share:.2f} ({verdict(share, TARGET, at_most=True)})",
        *(f"{median(rates[side]):,.0f}" for side in targets),
    ]


if __name__ == "__main__":
    main(beside_empty, seconds=3, rounds=3)
