"""Folds that have frozen layers in common, beside the same five files in OpenVINO behind mosec.

Environment variables:
  MODELS  a folder that keeps the models, their profiles and their engines (default: build/bench-shared-layers)
  ONLY    "resnet-heads", "dino-heads" or "resnet-stages"
"""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import repeat
from pathlib import Path
from statistics import median

import numpy as np
import psutil

from benchmarks.harness.common import Effort, Report, cores, main, progress, ratio, verdict
from benchmarks.harness.load import Target, infer
from benchmarks.harness.peer import install_mosec
from benchmarks.harness.servers import Server, free_port, start_up, wait_until_tuned
from benchmarks.harness.serving import processor_seconds
from benchmarks.workloads.real import ENGINES, STARTUP_TIMEOUT, send_for
from benchmarks.workloads.real_engines import OPENVINO_FP32, SIDE
from benchmarks.workloads.real_workloads import run_cli
from benchmarks.workloads.shared_layers_models import CLASSES, WORKLOADS, Folds, export_folds

CONNECTIONS, PEER_BATCH = 8, 4
HEADER = (
    "workload", "requests/s", "mosec's", "ratio", "p99, ms", "mosec's", "ratio", "PSS, MiB", "mosec's", "ratio",
    "CPU ms per request", "mosec's",
)  # fmt: skip
_MAX_DIFFERENCE = 1e-3


@dataclass
class Side:
    """A running server, and its measurements."""

    server: Server
    request: Target
    rates: list[float] = field(default_factory=list)
    latencies: list[float] = field(default_factory=list)
    cpu_seconds: float = 0.0

    def measure(self, seconds: float) -> None:
        """Add one round."""
        before = processor_seconds(self.server.pid)
        rate, latencies = send_for(repeat(self.request), CONNECTIONS, seconds)
        self.cpu_seconds += processor_seconds(self.server.pid) - before
        self.rates.append(rate)
        self.latencies += latencies

    def read_pss_mib(self) -> float:
        """Return the proportional set size of all its processes."""
        parent = psutil.Process(self.server.pid)
        return sum(process.memory_full_info().pss for process in (parent, *parent.children(recursive=True))) / 2**20

    def predict(self) -> np.ndarray:
        """Wait until the server is ready, and return the class probabilities."""
        return np.frombuffer(self.server.first_answer(self.request, STARTUP_TIMEOUT)[-4 * CLASSES :], np.float32)


def start_ours(folds: Folds, models: Path, image: np.ndarray, stack: ExitStack) -> Side:
    """Serve the manifest of `init` with `up`, and wait until autotuning has ended."""
    environment = os.environ | {"XDG_CACHE_HOME": str(models / "cache")}
    manifest = models / f"{folds.name}.yaml"
    if not manifest.exists():
        options = ("--name", folds.name, "--image", str(SIDE))
        manifest.write_text(run_cli("init", folds.name, *options, folder=models, environment=environment))
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    server = stack.enter_context(closing(start_up(manifest, port, environment=environment)))
    side = Side(server, infer(base, folds.name, image, "UINT8", "image"))
    side.predict()
    wait_until_tuned(base)
    progress(server.tail())
    return side


def start_mosec(folds: Folds, models: Path, image: np.ndarray, installation: dict[str, str], stack: ExitStack) -> Side:
    """Serve the five files in one single-threaded process per core."""
    port = free_port()
    options = ["--address", "127.0.0.1", "--port", str(port), "--log-level", "error", "--timeout", "120000"]
    environment = {
        "ENGINE": OPENVINO_FP32, "MODELS": str(models / folds.name), "BATCH": str(PEER_BATCH),
        "PROCESSES": str(len(cores())), "OMP_NUM_THREADS": "1", **installation,
    }  # fmt: skip
    server = stack.enter_context(closing(Server([str(ENGINES), "mosec", *options], environment)))
    headers = {"Content-Type": "application/octet-stream"}
    return Side(server, Target(f"http://127.0.0.1:{port}/predict", headers, image.tobytes()))


def compare(folds: Folds, models: Path, installation: dict[str, str], effort: Effort) -> list[str]:
    """Measure both servers in alternating rounds, and return a row of the table."""
    from sklearn.datasets import load_sample_images

    image = np.ascontiguousarray(load_sample_images().images[0][None, :SIDE, :SIDE])
    with ExitStack() as stack:
        ours = start_ours(folds, models, image, stack)
        mosec = start_mosec(folds, models, image, installation, stack)
        difference = np.abs(ours.predict() - mosec.predict()).max()
        if not difference <= _MAX_DIFFERENCE:
            raise RuntimeError(f"{folds.name}: the servers' probabilities differ by {difference:.2g}")
        for side in (ours, mosec):
            send_for(repeat(side.request), CONNECTIONS, 1)
        for _ in range(effort.rounds):
            for side in (ours, mosec):
                side.measure(effort.seconds)
        memory = [side.read_pss_mib() for side in (ours, mosec)]

    speedup, memory_ratio = ratio(ours.rates, mosec.rates), memory[0] / memory[1]
    p99 = [np.percentile(side.latencies, 99) for side in (ours, mosec)]
    limit = folds.max_memory_ratio
    return [
        folds.description,
        *(f"{median(side.rates):.1f}" for side in (ours, mosec)),
        f"{speedup:.2f} ({verdict(speedup, folds.min_speedup)})",
        *(f"{milliseconds:.0f}" for milliseconds in p99),
        f"{p99[0] / p99[1]:.2f}",
        *(f"{mib:.0f}" for mib in memory),
        f"{memory_ratio:.2f}" + ("" if limit is None else f" ({verdict(memory_ratio, limit, at_most=True)})"),
        *(f"{1000 * side.cpu_seconds / len(side.latencies):.0f}" for side in (ours, mosec)),
    ]


def benchmark(effort: Effort) -> Report:
    """Run the workloads."""
    models = Path(os.environ.get("MODELS", Path(__file__).parents[2] / "build" / "bench-shared-layers")).resolve()
    rows = []
    with install_mosec() as installation:
        for folds in WORKLOADS:
            if os.environ.get("ONLY", folds.name) == folds.name:
                export_folds(folds, models)
                rows.append(compare(folds, models, installation, effort))
                progress(" | ".join(rows[-1]))
    method = (
        f"Each fold is a whole ONNX file in FP32, and a request is one image of {SIDE} x {SIDE} pixels. ensemblectl "
        "serves the manifest of `init` with `up`. mosec runs the five files in OpenVINO, in one single-threaded "
        f"process per core, on batches of up to {PEER_BATCH} images. {CONNECTIONS} connections; medians of "
        f"{effort.rounds} alternating rounds of {effort.seconds:g} s. PSS is that of all processes after the last "
        "round."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    main(benchmark, seconds=6, rounds=3)
