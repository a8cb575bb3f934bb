"""gRPC load generation with h2load, which repeats one pre-framed request over HTTP/2."""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np
import psutil
from numpy.typing import NDArray

from benchmarks.harness.serving import processor_seconds
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.gateway.grpc.messages import INFERENCE_SERVICE, message_class

WARM = 1
"""Warm-up seconds before the measurement."""


@dataclass(frozen=True)
class GrpcTarget:
    """A server and the request to send to it."""

    port: int
    process: psutil.Process
    body: bytes


@dataclass(frozen=True)
class GrpcLoad:
    """The results of one h2load run."""

    per_second: float
    p50_ms: float
    cpu_us: float
    """CPU time per request, summed over the server's processes."""


def with_grpc_port(config: RuntimeConfig, port: int) -> RuntimeConfig:
    """Return the configuration with gRPC enabled on a port."""
    return config.model_copy(update={"serving": config.serving.model_copy(update={"grpc_port": port})})


def infer(port: int, process: psutil.Process, model: str, rows: NDArray[np.float32]) -> GrpcTarget:
    """Build a `ModelInfer` request with one raw input `x`."""
    request = message_class("inference.ModelInferRequest")(model_name=model, raw_input_contents=[rows.tobytes()])
    request.inputs.add(name="x", datatype="FP32", shape=rows.shape)
    message = request.SerializeToString()
    return GrpcTarget(port, process, b"\0" + len(message).to_bytes(4, "big") + message)


def h2load(target: GrpcTarget, connections: int, seconds: float) -> GrpcLoad:
    """Load a server from one thread, with one request in flight per connection.

    Raises:
        RuntimeError: A request failed, or h2load is not installed.
    """
    if shutil.which("h2load") is None:
        raise RuntimeError("h2load is not installed; on Debian: apt-get install nghttp2-client")
    with tempfile.TemporaryDirectory() as folder:
        body, log = Path(folder) / "body", Path(folder) / "log"
        body.write_bytes(target.body)
        before = processor_seconds(target.process.pid)
        done = subprocess.run(
            ["h2load", "-t1", f"-c{connections}", "-m1", f"-D{max(1, round(seconds))}", f"--warm-up-time={WARM}",
             "-d", body, f"--log-file={log}", "-H", "content-type: application/grpc", "-H", "te: trailers",
             f"http://127.0.0.1:{target.port}/{INFERENCE_SERVICE}/ModelInfer"],
            capture_output=True, text=True, check=True,
        )  # fmt: skip
        spent = processor_seconds(target.process.pid) - before
        entries = [line.split() for line in log.read_text().splitlines()]
    rate = re.search(r"([\d.]+) req/s", done.stdout)
    failed = re.search(r"(\d+) failed, (\d+) errored, (\d+) timeout", done.stdout)
    if rate is None or failed is None or any(int(count) for count in failed.groups()) or not entries:
        raise RuntimeError(f"port {target.port}: {done.stdout}{done.stderr}")
    share = seconds / (seconds + WARM)
    return GrpcLoad(float(rate[1]), median(int(took) for *_, took in entries) / 1e3, spent * share / len(entries) * 1e6)
