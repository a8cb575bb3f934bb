"""Ensembles of published image and text classifiers, beside mosec and the bare engines, in one run.

Environment variables:
  MODELS     a folder that keeps the exported models between runs (default: build/bench-real)
  IMAGES     a folder with one JPEG for each ImageNet class, whose names sort by class; adds accuracy
  TEXTS      a file whose lines are a sentence, a tab, and its sentiment as 0 or 1; adds accuracy
  AGREEMENT  the target of `ensemblectl optimize` (default 0.95), or "none" to leave it out
  ONLY       "images" or "texts"
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import yaml
from common import Effort, Report, cores, main, progress, ratio
from load import Target
from numpy.typing import NDArray
from peer import install_mosec
from real_engines import ONNX_RUNTIME, OPENVINO, OPENVINO_FP32
from real_workloads import CLI, Workload, prepare_images, prepare_texts, run_cli
from servers import Server, ask, free_port

ENGINES = Path(__file__).parent / "real_engines.py"
CONNECTIONS, STARTUP_TIMEOUT, SAMPLE_ROWS, SCORED_ROWS = 16, 600.0, 128, 500
HEADER = (
    "workload", "server", "rows/s", "ratio to ours", "planned rows/s", "p99 under load, ms", "single row, ms",
    "its p99, ms", "first response, s", "agreement", "accuracy",
)  # fmt: skip
OURS = "ensemblectl"


@dataclass
class Side:
    """A server or a bare engine, and its measurements."""

    name: str
    request: Callable[[NDArray[Any]], Target] | None = None
    processes: Sequence[subprocess.Popen[str]] = ()
    first_response: str = ""
    planned: str = ""
    is_scored: bool = True
    rates: list[float] = field(default_factory=list)
    loaded: list[float] = field(default_factory=list)
    single: list[float] = field(default_factory=list)


def send_for(targets: Iterator[Target], connections: int, seconds: float) -> tuple[float, list[float]]:
    """Send requests in a closed loop and wait for the last; return the requests per second and each latency in ms."""
    started, latencies = time.perf_counter(), []

    def send(_: int) -> None:
        while (sent := time.perf_counter()) < started + seconds:
            ask(next(targets), 120)
            latencies.append(1000 * (time.perf_counter() - sent))

    with ThreadPoolExecutor(connections) as pool:
        list(pool.map(send, range(connections)))
    return len(latencies) / (time.perf_counter() - started), latencies


class Comparison:
    """Starts all sides of a workload, which then stay idle except when they are measured."""

    def __init__(self, workload: Workload, models: Path, stack: ExitStack) -> None:
        self._workload, self._stack = workload, stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._environment = os.environ | {"XDG_CACHE_HOME": str(self._folder / "cache")}
        self._models = models / workload.name
        (self._folder / workload.name).symlink_to(self._models)
        half, size = len(workload.rows) // 2, workload.request_rows
        self._seen, self._unseen = workload.rows[:half], workload.rows[half : half + SCORED_ROWS]
        self._labels = None if workload.labels is None else workload.labels[half : half + SCORED_ROWS]
        self._requests = [self._unseen[start : start + size] for start in range(0, len(self._unseen), size)]
        self._full_requests = [rows for rows in self._requests if len(rows) == size]
        self.sides: list[Side] = []

    def _run(self, *arguments: str) -> str:
        return run_cli(*arguments, folder=self._folder, environment=self._environment)

    def _save(self, name: str, rows: NDArray[Any]) -> str:
        np.save(self._folder / name, rows if rows.ndim > 1 else rows[:, None])
        return name

    def _start(self, arguments: Sequence[str], environment: dict[str, str], target: Target) -> tuple[Server, float]:
        started = time.perf_counter()
        server = self._stack.enter_context(closing(Server(arguments, environment)))
        server.first_answer(target, STARTUP_TIMEOUT)
        return server, time.perf_counter() - started

    def _start_ours(self, name: str, manifest: str, sample: str) -> Side:
        """Start a manifest without its profiles, then profile it on the sample, and start it again."""
        base = f"http://127.0.0.1:{(port := free_port())}"
        command = [*CLI, "up", str(self._folder / manifest), "--port", str(port)]
        first = self._workload.request(base, self._unseen[:1])
        server, cold = self._start(command, self._environment, first)
        server.close()
        plan = json.loads(self._run("plan", manifest, "--data", sample, "--output", "json"))
        _, warm = self._start([*command, "--data", str(self._folder / sample)], self._environment, first)
        side = Side(name, lambda rows: self._workload.request(base, rows))
        side.first_response = f"{cold:.1f}; with profiles {warm:.1f}" if name == OURS else f"with profiles {warm:.1f}"
        side.planned = f"{plan['rate']:.1f}"
        self.sides.append(side)
        return side

    def start_ours(self, agreement: str) -> None:
        """Serve the manifest of `init`, the same with the latency objective, and the manifest of `optimize`."""
        name = self._workload.name
        text = self._run("init", name, "--name", name, *self._workload.init_options)
        latency = yaml.safe_load(text)
        latency["spec"]["objective"] = {"goal": "Latency", "rate": 0.2}
        for file, content in (("default", text), ("optimized", text), ("latency", yaml.safe_dump(latency))):
            (self._folder / f"{file}.yaml").write_text(content)
        sample = self._save("sample.npy", self._seen[:SAMPLE_ROWS])
        self._start_ours(OURS, "default.yaml", sample)
        self._start_ours(f"{OURS}, latency objective", "latency.yaml", sample).is_scored = False
        if agreement != "none":
            options = ("--data", self._save("seen.npy", self._seen), "--agreement", agreement, "--output", "json")
            chosen = json.loads(self._run("optimize", "optimized.yaml", *options, "--write"))["members"]
            precisions = ", ".join(member["precision"] for member in chosen)
            self._start_ours(f"{OURS} after `optimize` ({precisions})", "optimized.yaml", sample)

    def _configure(self, engine: str) -> dict[str, str]:
        return {
            "ENGINE": engine, "MODELS": str(self._models), "BATCH": str(self._workload.peer_batch),
            "PROCESSES": str(len(cores())), "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false",
        }  # fmt: skip

    def start_mosec(self, engine: str, installation: dict[str, str]) -> None:
        """Serve the members with mosec."""
        base = f"http://127.0.0.1:{(port := free_port())}"
        options = ["--address", "127.0.0.1", "--port", str(port), "--log-level", "error", "--timeout", "120000"]
        first = self._workload.peer_request(base, self._unseen[:1])
        _, seconds = self._start([str(ENGINES), "mosec", *options], self._configure(engine) | installation, first)
        side = Side(f"mosec with {engine}", lambda rows: self._workload.peer_request(base, rows))
        side.first_response = f"{seconds:.1f}"
        self.sides.append(side)

    def start_bare(self, engine: str) -> None:
        """Load the members in one process per core, without a server."""
        requests = self._folder / "requests"
        requests.mkdir(exist_ok=True)
        for index, rows in enumerate(self._full_requests):
            (requests / f"{index:05}").write_bytes(self._workload.peer_request("", rows).body)
        command, pipe = [sys.executable, ENGINES, "bare", requests], subprocess.PIPE
        environment = os.environ | self._configure(engine)
        processes = [subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment) for _ in cores()]
        self.sides.append(Side(f"{engine} without a server", processes=list(map(self._stack.enter_context, processes))))

    def measure(self, side: Side, seconds: float) -> None:
        """Add one round to a side's measurements."""
        if side.request is None:
            for process in side.processes:
                print(seconds, file=process.stdin, flush=True)
            rate = sum(float(process.stdout.readline()) for process in side.processes)
        else:
            rate, latencies = send_for(cycle(list(map(side.request, self._full_requests))), CONNECTIONS, seconds)
            side.loaded += latencies
            singles = (side.request(self._unseen[row : row + 1]) for row in cycle(range(len(self._unseen))))
            side.single += send_for(singles, 1, seconds / 2)[1]
        side.rates.append(rate * self._workload.request_rows)
        progress(f"{self._workload.name}, {side.name}: {side.rates[-1]:.1f} rows/s")

    def classify(self, side: Side) -> NDArray[np.int64]:
        """Return a server's class for each row that `optimize` has not seen."""
        progress(f"{self._workload.name}, {side.name}: classifying {len(self._unseen)} rows")
        classes = 2 if self._unseen.ndim == 1 else 1000

        def send(rows: NDArray[Any]) -> NDArray[np.float32]:
            body = ask(side.request(rows), 120)
            return np.frombuffer(body[-4 * classes * len(rows) :], np.float32).reshape(-1, classes)

        with ThreadPoolExecutor(CONNECTIONS) as pool:
            return np.concatenate(list(pool.map(send, self._requests))).argmax(1)

    def tabulate(self) -> list[list[str]]:
        """Return one row for each side. Agreement is with the first side."""
        found = {side.name: self.classify(side) for side in self.sides if side.request and side.is_scored}
        rows = []
        for side in self.sides:
            rates = [f"{median(side.rates):.1f}", f"{ratio(side.rates, self.sides[0].rates):.2f}", side.planned]
            quantiles = ((side.loaded, 99), (side.single, 50), (side.single, 99))
            times = [f"{np.percentile(values, q):.0f}" if values else "" for values, q in quantiles]
            shares = [
                f"{np.mean(found[side.name] == other):.3f}" if side.name in found and other is not None else ""
                for other in (found[OURS], self._labels)
            ]
            rows.append([self._workload.name, side.name, *rates, *times, side.first_response, *shares])
        return rows


def compare(workload: Workload, models: Path, agreement: str, effort: Effort) -> list[list[str]]:
    """Measure all sides of a workload in alternating rounds, after one round of warm-up."""
    with ExitStack() as stack:
        comparison = Comparison(workload, models, stack)
        comparison.start_ours(agreement)
        installation = stack.enter_context(install_mosec())
        for engine in (ONNX_RUNTIME, OPENVINO):
            comparison.start_mosec(engine, installation)
        for engine in (ONNX_RUNTIME, OPENVINO_FP32):
            comparison.start_bare(engine)
        for side in comparison.sides:
            comparison.measure(side, 1)
            side.rates, side.loaded, side.single = [], [], []
        for _ in range(effort.rounds):
            for side in comparison.sides:
                comparison.measure(side, effort.seconds)
        return comparison.tabulate()


def benchmark(effort: Effort) -> Report:
    """Run the workloads."""
    models = Path(os.environ.get("MODELS", Path(__file__).parents[1] / "build" / "bench-real")).resolve()
    models.mkdir(parents=True, exist_ok=True)
    agreement, rows = os.environ.get("AGREEMENT", "0.95"), []
    for name, prepare in (("images", prepare_images), ("texts", prepare_texts)):
        if os.environ.get("ONLY", name) == name:
            rows += compare(prepare(models, os.environ.get(name.upper())), models, agreement, effort)
    flags = Path("/proc/cpuinfo").read_text()
    instructions = [name for name in ("avx512_bf16", "avx512_vnni", "amx_bf16") if name in flags]
    method = (
        "Images: ResNet-18, ResNet-50 and ViT-B/16, one image per request. Texts: DistilBERT for SST-2, and MiniLM-L6 "
        "and E5-small with heads fitted to its outputs, 16 sentences per request. mosec and the bare engines run all "
        "members in one single-threaded process per core, on batches of up to 4 images, or on one request's texts "
        f"padded to the longest. Only ensemblectl also resizes and crops images as each publisher specifies. "
        f"OpenVINO uses its default precision unless FP32 is named. {CONNECTIONS} connections; "
        f"medians of {effort.rounds} alternating rounds of {effort.seconds:g} s. `optimize` had the agreement target "
        f"{agreement} and half of the rows. Agreement (with our FP32) and accuracy are on {SCORED_ROWS} of the other "
        f"rows. The CPU has {', '.join(instructions) or 'neither BF16 nor VNNI instructions'}."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    main(benchmark, seconds=6, rounds=3)
