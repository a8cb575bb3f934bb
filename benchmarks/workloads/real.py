"""Ensembles of published image and text classifiers, beside mosec and the bare engines, in one run.

The table compares equal precisions first. Its last row is the result of `ensemblectl optimize --search all`.

Environment variables:
  MODELS     a folder that keeps the models, their profiles and their outputs between runs (default: build/bench-real)
  IMAGES     a folder with one JPEG for each ImageNet class, whose names sort by class; adds accuracy
  TEXTS      a file whose lines are a sentence, a tab, and its sentiment as 0 or 1; adds accuracy
  AGREEMENT  the target of `ensemblectl optimize` (default 0.98), or "none" to leave out that and INT8
  ONLY       "images" or "texts"
"""

from __future__ import annotations

import hashlib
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
from functools import cached_property
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import yaml
from numpy.typing import NDArray

from benchmarks.harness.common import Effort, Report, cores, main, progress, ratio, verdict
from benchmarks.harness.load import Target
from benchmarks.harness.peer import install_mosec
from benchmarks.harness.servers import Server, ask, free_port, start_up, wait_until_tuned
from benchmarks.workloads.real_engines import NNCF, ONNX_RUNTIME, OPENVINO, OPENVINO_FP32
from benchmarks.workloads.real_workloads import Workload, prepare_images, prepare_texts, run_cli
from ensemble_runtime.util.cpu_features import list_accelerated_precisions

ENGINES = Path(__file__).parent / "real_engines.py"
CONNECTIONS, STARTUP_TIMEOUT, SAMPLE_ROWS, SCORED_ROWS = 16, 600.0, 128, 500
HEADER = (
    "workload", "precision", "server", "rows/s", "ratio to the best peer", "planned rows/s", "p99 under load, ms",
    "single row, ms", "its p99, ms", "agreement", "accuracy",
)  # fmt: skip
OURS = "ensemblectl"
FP32, BF16, INT8, OPTIMIZED = GROUPS = ("FP32", "BF16", "INT8", "optimized")
OPTIMIZED_TARGETS = {"images": 3.5, "texts": 2.5}
NNCF_PACKAGES = ("nncf==3.4.0", "pydot==3.0.4")
"""NNCF's other dependencies are in the development environment."""


@dataclass
class Side:
    """A server or a bare engine, and its measurements."""

    name: str
    group: str
    """The precision that it is compared in; one of `GROUPS`."""
    request: Callable[[NDArray[Any]], Target] | None = None
    processes: Sequence[subprocess.Popen[str]] = ()
    planned: str = ""
    is_scored: bool = False
    """Whether it classifies the unseen rows, which takes minutes in FP32."""
    has_target: bool = False
    is_peer: bool = False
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
        self._environment = os.environ | {"XDG_CACHE_HOME": str(models / "cache")}
        self._models = models / workload.name
        self._quantized = ""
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

    def _start(self, arguments: Sequence[str], environment: dict[str, str], target: Target) -> None:
        server = self._stack.enter_context(closing(Server(arguments, environment)))
        server.first_answer(target, STARTUP_TIMEOUT)

    def _start_ours(self, name: str, group: str, manifest: str) -> Side:
        """Profile a manifest on the sample, and start it on its final engines."""
        port = free_port()
        base = f"http://127.0.0.1:{port}"
        sample = self._save("sample.npy", self._seen[:SAMPLE_ROWS])
        plan = json.loads(self._run("plan", manifest, "--data", sample, "--output", "json"))
        options = ("--data", str(self._folder / sample))
        server = start_up(self._folder / manifest, port, *options, environment=self._environment)
        self._stack.enter_context(closing(server))
        server.first_answer(self._workload.request(base, self._unseen[:1]), STARTUP_TIMEOUT)
        wait_until_tuned(base)
        side = Side(name, group, lambda rows: self._workload.request(base, rows), planned=f"{plan['rate']:.1f}")
        side.has_target = True
        side.is_scored = group != BF16
        self.sides.append(side)
        return side

    def _write_manifest(self, file: str, precision: str = FP32, **spec: Any) -> str:
        """Write the manifest of `init`, with a precision for all members and further fields."""
        manifest = yaml.safe_load(self._manifest)
        manifest["spec"] |= spec
        if precision != FP32:
            manifest["spec"]["members"] = [member | {"precision": precision} for member in manifest["spec"]["members"]]
        (self._folder / file).write_text(yaml.safe_dump(manifest))
        return file

    @cached_property
    def _manifest(self) -> str:
        name = self._workload.name
        return self._run("init", name, "--name", name, *self._workload.init_options)

    def start_ours(self, precision: str) -> None:
        """Serve the manifest of `init` in FP32 or BF16; in FP32 also with the latency objective."""
        self._start_ours(OURS, precision, self._write_manifest(f"{precision}.yaml", precision))
        if precision == FP32:
            manifest = self._write_manifest("latency.yaml", objective={"goal": "Latency", "rate": 0.2})
            side = self._start_ours(f"{OURS}, latency objective", precision, manifest)
            side.has_target = False
            side.is_scored = False

    def start_optimized(self, group: str, parts: str, agreement: str) -> None:
        """Serve the manifest that `optimize --search PARTS` writes."""
        manifest = self._write_manifest(f"{group}.yaml")
        options = ("--data", self._save("seen.npy", self._seen), "--search", parts, "--agreement", agreement)
        started = time.perf_counter()
        report = json.loads(self._run("optimize", manifest, *options, "--output", "json", "--write"))
        progress(f"optimize took {time.perf_counter() - started:.0f} s, and expects {report['speedup']:.2f}x")
        choice = ", ".join(member["variant"] or "dropped" for member in report["members"])
        if "cascade" in report:
            choice += "; stages reached by " + ", ".join(f"{share:.0%}" for share in report["cascade"]["reached"])
        self._start_ours(f"{OURS} ({choice})", group, manifest)

    def quantize_for_peer(self) -> None:
        """Quantize the members with NNCF on the sample, unless an earlier run has."""
        sample = self._seen[:SAMPLE_ROWS]
        digest = hashlib.sha256(repr(NNCF_PACKAGES).encode() + sample.tobytes()).hexdigest()
        target = self._models.with_name(f"{self._workload.name}-nncf-{digest[:12]}")
        self._quantized = str(target)
        if target.exists():
            return
        progress(f"{self._workload.name}: quantizing with NNCF")
        packages = self._folder / "nncf"
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--disable-pip-version-check"]
        subprocess.run([*install, "--target", packages, *NNCF_PACKAGES], check=True)
        draft = target.with_suffix(".draft")
        draft.mkdir(exist_ok=True)
        calibration = self._folder / "calibration.npy"
        np.save(calibration, sample)
        command = [sys.executable, "-m", "benchmarks.workloads.real_nncf", self._models, calibration, draft]
        environment = os.environ | {"PYTHONPATH": str(packages), "NNCF_CI": "1"}  # the latter turns telemetry off
        subprocess.run(command, env=environment, stdout=sys.stderr, check=True)
        draft.rename(target)

    def _configure(self, engine: str) -> dict[str, str]:
        return {
            "ENGINE": engine, "MODELS": str(self._models), "BATCH": str(self._workload.peer_batch),
            "PROCESSES": str(len(cores())), "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false",
            "QUANTIZED": self._quantized,
        }  # fmt: skip

    def start_mosec(self, engine: str, group: str, installation: dict[str, str]) -> None:
        """Serve the members with mosec."""
        base = f"http://127.0.0.1:{(port := free_port())}"
        options = ["--address", "127.0.0.1", "--port", str(port), "--log-level", "error", "--timeout", "120000"]
        first = self._workload.peer_request(base, self._unseen[:1])
        self._start([str(ENGINES), "mosec", *options], self._configure(engine) | installation, first)
        side = Side(f"mosec with {engine}", group, lambda rows: self._workload.peer_request(base, rows), is_peer=True)
        side.is_scored = group == INT8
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
        entered = list(map(self._stack.enter_context, processes))
        self.sides.append(Side(f"{engine} without a server", FP32, processes=entered))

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

    def _compare_with_peers(self, side: Side) -> str:
        """Return the ratio to the fastest mosec of the same precision; after `optimize`, of any precision."""
        peers = [peer for peer in self.sides if peer.is_peer and side.group in (peer.group, OPTIMIZED)]
        gain = min(ratio(side.rates, peer.rates) for peer in peers)
        if not side.has_target:
            return f"{gain:.2f}"
        target = OPTIMIZED_TARGETS[self._workload.name] if side.group == OPTIMIZED else 1.0
        return f"{gain:.2f} ({verdict(gain, target)})"

    def tabulate(self) -> list[list[str]]:
        """Return one row for each side, by precision. Agreement is with the first side."""
        classes = [self.classify(side) if side.is_scored else None for side in self.sides]
        rows = []
        for side, own in zip(self.sides, classes, strict=True):
            rates = [f"{median(side.rates):.1f}", self._compare_with_peers(side), side.planned]
            quantiles = ((side.loaded, 99), (side.single, 50), (side.single, 99))
            times = [f"{np.percentile(values, q):.0f}" if values else "" for values, q in quantiles]
            shares = [
                "" if own is None or other is None else f"{np.mean(own == other):.3f}"
                for other in (classes[0], self._labels)
            ]
            rows.append([self._workload.name, side.group, side.name, *rates, *times, *shares])
        return sorted(rows, key=lambda row: GROUPS.index(row[1]))


def start_sides(comparison: Comparison, agreement: str, installation: dict[str, str]) -> None:
    """Start our server and its peers in each precision that this CPU has."""
    comparison.start_ours(FP32)
    for engine in (ONNX_RUNTIME, OPENVINO_FP32):
        comparison.start_mosec(engine, FP32, installation)
    if BF16 in list_accelerated_precisions():
        comparison.start_ours(BF16)
        comparison.start_mosec(OPENVINO, BF16, installation)
    if agreement != "none":
        comparison.start_optimized(OPTIMIZED, "all", agreement)
        # NNCF has no target, so the lowest one is its equal: it selects each member's fastest precision.
        comparison.start_optimized(INT8, "precisions", "0.51")
        comparison.quantize_for_peer()
        comparison.start_mosec(NNCF, INT8, installation)
    for engine in (ONNX_RUNTIME, OPENVINO_FP32):
        comparison.start_bare(engine)


def compare(workload: Workload, models: Path, agreement: str, effort: Effort) -> list[list[str]]:
    """Measure all sides of a workload in alternating rounds, after one round of warm-up."""
    with ExitStack() as stack:
        installation = stack.enter_context(install_mosec())
        comparison = Comparison(workload, models, stack)
        start_sides(comparison, agreement, installation)
        for side in comparison.sides:
            comparison.measure(side, min(1, effort.seconds))
            side.rates, side.loaded, side.single = [], [], []
        for _ in range(effort.rounds):
            for side in comparison.sides:
                comparison.measure(side, effort.seconds)
        rows = comparison.tabulate()
    for row in rows:  # the next workload takes long
        progress(" | ".join(row))
    return rows


def benchmark(effort: Effort) -> Report:
    """Run the workloads."""
    models = Path(os.environ.get("MODELS", Path(__file__).parents[2] / "build" / "bench-real")).resolve()
    models.mkdir(parents=True, exist_ok=True)
    agreement, rows = os.environ.get("AGREEMENT", "0.98"), []
    for name, prepare in (("images", prepare_images), ("texts", prepare_texts)):
        if os.environ.get("ONLY", name) == name:
            rows += compare(prepare(models, os.environ.get(name.upper())), models, agreement, effort)
    flags = Path("/proc/cpuinfo").read_text()
    instructions = [name for name in ("avx512_bf16", "avx512_vnni", "amx_bf16") if name in flags]
    method = (
        "Images: ResNet-18, ResNet-50 and ViT-B/16, one image per request. Texts: DistilBERT for SST-2, and MiniLM-L6 "
        "and E5-small with heads fitted to its outputs on other rows, 16 sentences per request. "
        "mosec and the bare engines run all "
        "members in one single-threaded process per core, on batches of up to 4 images, or on one request's texts "
        f"padded to the longest. Only ensemblectl also resizes and crops images as each publisher specifies. "
        f"NNCF calibrated on {SAMPLE_ROWS} rows. Our INT8 has each member's fastest precision, and no cascade. Ratios "
        "are to the fastest mosec of the same precision, and in the row `optimized` to the fastest of all. "
        f"{CONNECTIONS} connections; medians of {effort.rounds} alternating rounds of {effort.seconds:g} s. "
        f"`optimize --search all` had the agreement target {agreement} and half of the rows. Agreement (with our "
        f"FP32) and accuracy are on {SCORED_ROWS} of the other rows. "
        f"The CPU has {', '.join(instructions) or 'neither BF16 nor VNNI instructions'}."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    main(benchmark, seconds=6, rounds=3)
