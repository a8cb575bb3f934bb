"""Load on an HTTP server: binary bodies of the Open Inference Protocol, sent by wrk."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

SCRIPT = Path(__file__).parent / "load.lua"


class FailedRequestsError(RuntimeError):
    """A request failed or got no response, which invalidates the benchmark."""


@dataclass(frozen=True)
class Target:
    """A URL and the request to send to it."""

    url: str
    headers: dict[str, str]
    body: bytes
    further_bodies: Sequence[bytes] = ()
    """wrk sends these and `body` in turn. If there are any, no body may contain a line break."""


@dataclass(frozen=True)
class Load:
    """The results of a wrk run."""

    per_second: float
    """Responses per second over the whole run, or over the steady state if there is a warm-up."""
    p50_ms: float
    p99_ms: float


def infer(base: str, model: str, rows: NDArray[np.generic], datatype: str = "FP32", name: str = "x") -> Target:
    """Build an inference request with one binary input and a binary response."""
    head = json.dumps(
        {
            "inputs": [
                {
                    "name": name,
                    "shape": rows.shape,
                    "datatype": datatype,
                    "parameters": {"binary_data_size": rows.nbytes},
                }
            ],
            "parameters": {"binary_data_output": True},
        }
    ).encode()
    headers = {"Content-Type": "application/octet-stream", "Inference-Header-Content-Length": str(len(head))}
    return Target(f"{base}/v2/models/{model}/infer", headers, head + rows.tobytes())


def wrk(target: Target, connections: int, seconds: float, warm: float = 0, threads: int = 1) -> Load:
    """Run wrk against a server.

    Args:
        target: The URL and the request.
        connections: Number of connections, each with one request in flight.
        seconds: Measured duration.
        warm: Warm-up seconds. With a warm-up, only responses within the measured period count, so slow requests that
            are in flight at the end do not bias the result.
        threads: Number of client threads.

    Raises:
        FailedRequestsError: A request failed.
        RuntimeError: wrk is not installed.
    """
    if shutil.which("wrk") is None:
        raise RuntimeError("wrk is not installed; on Debian: apt-get install wrk")
    with tempfile.TemporaryDirectory() as folder:
        body = Path(folder) / "body"
        body.write_bytes(b"\n".join([target.body, *target.further_bodies]))
        layout = "lines" if target.further_bodies else "whole"
        headers = [part for name, value in target.headers.items() for part in ("-H", f"{name}: {value}")]
        total = max(1, round(warm + seconds + (0.5 if warm else 0)))
        done = subprocess.run(
            ["wrk", f"-t{threads}", f"-c{connections}", f"-d{total}s", "--timeout", "60s", "-s", str(SCRIPT),
             *headers, target.url, "--", str(body), str(warm), str(seconds), layout],
            capture_output=True, text=True, check=True,
        )  # fmt: skip
    found = json.loads(done.stdout.splitlines()[-1])
    if found["errors"] or not found["answers"]:
        raise FailedRequestsError(f"{target.url}: {found['answers']} answers, {found['errors']} failures")
    return Load(found["per_second"], found["p50_ms"], found["p99_ms"])


def throughput(
    target: Target, connections: int, seconds: float, warm: float = 0, threads: int = 1
) -> Callable[[], float]:
    """Return a function that measures responses per second."""
    return lambda: wrk(target, connections, seconds, warm, threads).per_second


def latency(target: Target, seconds: float) -> Callable[[], float]:
    """Return a function that measures the median latency in milliseconds at one connection."""
    return lambda: wrk(target, 1, seconds).p50_ms
