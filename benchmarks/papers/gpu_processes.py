"""Runs plain Python code in one process for each GPU, as `torchrun` would."""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import Any

_MIN_CALLS = 5


@contextmanager
def start_gpu_processes(gpus: Sequence[str]) -> Iterator[list[ProcessPoolExecutor]]:
    """Yield a process for each UUID, which sees only that GPU. Leaving the block frees the GPUs' memory."""
    context = multiprocessing.get_context("spawn")  # CUDA does not survive a fork
    with ExitStack() as stack:
        yield [stack.enter_context(ProcessPoolExecutor(1, context, _select_gpu, (uuid,))) for uuid in gpus]


def _select_gpu(uuid: str) -> None:
    os.environ["CUDA_VISIBLE_DEVICES"] = uuid


def call_in_each(processes: Sequence[ProcessPoolExecutor], function: Callable[..., Any], *arguments: Any) -> list[Any]:
    """Call a function in all these processes at the same time, and return its results."""
    futures = [process.submit(function, *arguments) for process in processes]
    return [future.result() for future in futures]


def measure_call_rate(function: Callable[[], object], seconds: float) -> float:
    """Return the calls per second of a loop. The first call is not timed, because it selects kernels."""
    function()
    calls = 0
    start = time.perf_counter()
    while time.perf_counter() < start + seconds:
        function()
        calls += 1
    return calls / (time.perf_counter() - start)


def measure_call_latency(function: Callable[[], object], seconds: float) -> float:
    """Return the median seconds of a call in a loop. The first call is not timed, because it selects kernels."""
    function()
    latencies: list[float] = []
    end = time.perf_counter() + seconds
    while len(latencies) < _MIN_CALLS or time.perf_counter() < end:
        start = time.perf_counter()
        function()
        latencies.append(time.perf_counter() - start)
    return median(latencies)
