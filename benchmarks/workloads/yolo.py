"""Three YOLO11n detectors: the served ensemble beside Ultralytics with ensemble-boxes. Needs wrk.

It installs Ultralytics into an environment of its own, and keeps the members in build/bench-yolo.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
from numpy.typing import NDArray

from benchmarks.harness.common import Effort, Report, alternate, cores, main, progress, ratio
from benchmarks.harness.load import Target, wrk
from benchmarks.harness.servers import ask, free_port, start_up
from benchmarks.workloads.real_workloads import run_cli

sys.path.append(str(Path(__file__).parents[2] / "tests"))
from support.yolo.models import REQUIREMENT, build_offline_variables, provide_python

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "build" / "bench-yolo"
SCRIPT = ROOT / "tests" / "support" / "yolo" / "time_ultralytics.py"
OURS = "ensemblectl up, over HTTP"
CONNECTIONS = 8
START_SECONDS = 600
WARM_UP_SECONDS = 1


def start_ultralytics(command: str) -> subprocess.Popen[str]:
    """Start `time_ultralytics.py`. It ends with its standard input."""
    return subprocess.Popen(
        [provide_python(), "-P", SCRIPT, command],
        cwd=FOLDER,
        env=os.environ | build_offline_variables(FOLDER),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def prepare_members() -> None:
    """Export the members and write their manifest, unless an earlier run has."""
    manifest = FOLDER / "ensemble.yaml"
    if manifest.exists():
        return
    FOLDER.mkdir(parents=True, exist_ok=True)
    with start_ultralytics("export") as export:
        export.communicate()
    if export.returncode:
        raise RuntimeError("Ultralytics could not export the members")
    files = sorted(file.name for file in FOLDER.glob("fold*.onnx"))
    manifest.write_text(run_cli("init", *files, "--name", "yolo", "--strict", folder=FOLDER))


def measure_loops(loops: Sequence[subprocess.Popen[str]], suffix: str, seconds: float) -> float:
    """Return the photos per second of processes that share the cores."""
    threads = len(cores()) // len(loops)
    for loop in loops:
        print(suffix, threads, seconds, file=loop.stdin, flush=True)
    return sum(float(loop.stdout.readline()) for loop in loops)


def measure_distance(served: NDArray[np.float64], expected: NDArray[np.float64]) -> float:
    """Return the largest distance in pixels between a corner of Ultralytics' boxes and ours.

    Raises:
        RuntimeError: The boxes differ by more than one pixel, so the rates would not be comparable.
    """
    boxes = served[served[:, 4] > 0]
    if len(boxes) != len(expected):
        raise RuntimeError(f"got {len(boxes)} boxes, and Ultralytics found {len(expected)}")
    distance = np.abs(boxes[:, None] - expected[None]).max(axis=2).min(axis=0).max()
    if distance > 1:
        raise RuntimeError(f"a box is {distance:.1f} pixels from that of Ultralytics")
    return float(distance)


def measure_server(request: Target, seconds: float) -> float:
    """Return the photos per second of the server, and leave it idle."""
    rate = wrk(request, CONNECTIONS, seconds, WARM_UP_SECONDS).per_second
    ask(request, START_SECONDS)  # the abandoned requests before it would slow the next side down
    return rate


def benchmark(effort: Effort) -> Report:
    prepare_members()
    expected = np.load(FOLDER / "expected.npy")
    port = free_port()
    url = f"http://127.0.0.1:{port}/v2/models/yolo/infer"
    request = Target(url, {"Content-Type": "image/jpeg"}, (FOLDER / "photo.jpg").read_bytes())

    with ExitStack() as stack:
        loops = [stack.enter_context(start_ultralytics("time")) for _ in cores()]
        measure_loops(loops, "pt", 0)  # loads the members
        measure_loops(loops[:1], "onnx", 0)

        empty_cache = {"XDG_CACHE_HOME": stack.enter_context(TemporaryDirectory())}
        server = start_up(FOLDER / "ensemble.yaml", port, environment=empty_cache)
        stack.enter_context(closing(server))
        (output,) = json.loads(server.first_answer(request, START_SECONDS))["outputs"]
        distance = measure_distance(np.reshape(output["data"], (-1, 6)), expected)

        sides = {
            OURS: partial(measure_server, request, effort.seconds),
            "Ultralytics, PyTorch": partial(measure_loops, loops[:1], "pt", effort.seconds),
            "Ultralytics, PyTorch, a process per core": partial(measure_loops, loops, "pt", effort.seconds),
            "Ultralytics, ONNX Runtime": partial(measure_loops, loops[:1], "onnx", effort.seconds),
        }
        rates = alternate(sides, effort.rounds)
        progress(server.tail())

    method = (
        "Three YOLO11n in FP32 with random weights, at 640 pixels with `dynamic=True`, on a JPEG of 1280 x 720. Ours "
        f"is a first start with the manifest of `init`, and {CONNECTIONS} connections. The baselines "
        f"({REQUIREMENT}) serve no HTTP: they decode the photo once, call each member's `predict`, use all cores, "
        "and fuse with ensemble-boxes. "
        f"Both find the same {len(expected)} boxes, at most {distance:.2g} pixels apart. Medians of {effort.rounds} "
        f"alternating rounds of {effort.seconds:g} s."
    )
    rows = [
        [name, f"{median(rounds):.1f}", "" if name == OURS else f"{ratio(rates[OURS], rounds):.2f}"]
        for name, rounds in rates.items()
    ]
    return Report(method, ["side", "photos/s", "ratio of ours to it"], rows)


if __name__ == "__main__":
    main(benchmark, seconds=4)
