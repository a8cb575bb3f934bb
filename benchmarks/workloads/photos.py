"""Throughput per CPU core with 1080p JPEGs, and the latency of small photos while a large one is tiled.

The members run on a simulated GPU, so the CPU time is that of decoding and serving. Needs wrk and scikit-learn.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import yaml
from PIL import Image
from sklearn.datasets import load_sample_image

from benchmarks.harness.common import Effort, Report, alternate, main, progress, ratio, verdict
from benchmarks.harness.load import Target, wrk
from benchmarks.harness.servers import ask, free_port, start_up, without_thread_variables
from benchmarks.harness.serving import PATIENCE, processor_seconds
from ensemble_operator.api.ensemble import API_VERSION

CLI = ("-m", "ensemblectl")
GPU = "simulated-gpu"
MEMBERS = ("a", "b", "c")
BATCH_SIZES = (1, 2, 4, 8, 16)
CONNECTIONS = 16
WARM_UP_SECONDS = 0.5
"""With a warm-up, the requests in flight at the start and at the end of a run do not bias its rate."""
HD = (1920, 1080)
SMALL = (500, 375)
LARGE = (8660, 5774)
SMALL_PAUSE = 0.02
"""Seconds between a response for a small photo and the next request."""
MAX_PLAN_ERROR = 0.2
MAX_SLOWDOWN = 2

Document = dict[str, Any]


@dataclass(frozen=True)
class Ensemble:
    """Three members, each of which needs `batch_seconds` for a batch and `row_seconds` more for each row."""

    shape: tuple[int, ...]
    output: Document
    batch_seconds: float
    row_seconds: float
    transforms: list[Document]

    def describe_time(self) -> str:
        return f"{1000 * self.batch_seconds:g} ms a batch and {1000 * self.row_seconds:g} ms a row"

    def write_manifest(self, file: Path) -> None:
        digests = {name: hashlib.sha256(name.encode()).hexdigest() for name in MEMBERS}
        spec = {
            "inputs": [{"name": "image", "datatype": "UINT8", "shape": list(self.shape)}],
            "outputs": [self.output],
            "members": [
                {"name": name, "model": {"uri": f"file:///{name}.onnx", "format": "ONNX", "sha256": digest}}
                for name, digest in digests.items()
            ],
            "devices": {"simulated": [{"type": GPU, "count": 1, "memoryMib": 40960}]},
            "transforms": self.transforms,
        }
        documents = [build_object("InferenceEnsemble", "photos", spec)]
        for name, digest in digests.items():
            points = [
                {"batchSize": size, "seconds": self.batch_seconds + size * self.row_seconds, "memoryMib": 2048}
                for size in BATCH_SIZES
            ]
            profile = {"model": {"sha256": digest}, "deviceType": GPU, "points": points}
            documents.append(build_object("ModelProfile", name, profile))
        file.write_text(yaml.safe_dump_all(documents))


def build_object(kind: str, name: str, spec: Document) -> Document:
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}


def build_classifier(**options: object) -> Ensemble:
    scores = {"name": "scores", "datatype": "FP32", "shape": [10]}
    return Ensemble((224, 224, 3), scores, 0.001, 0.00015, [{"type": "Photo", "options": options}])


CROP = [{"size": [256], "interpolation": "Bicubic"}]
BASELINE = "cropped, full decoding"
CLASSIFIERS = {
    BASELINE: build_classifier(resize=CROP),
    "cropped, reduced decoding": build_classifier(resize=CROP, reducedDecoding=True),
    "stretched, reduced decoding": build_classifier(reducedDecoding=True),
}
DETECTOR = Ensemble(
    shape=(640, 640, 3),
    output={"name": "boxes", "datatype": "FP32", "shape": [20, 6], "kind": "Detection"},
    batch_seconds=0.003,
    row_seconds=0.002,
    transforms=[{"type": "Photo"}, {"type": "SlidingWindows", "options": {"maxBoxes": 100}}],
)


def encode_photo(size: tuple[int, int]) -> bytes:
    """Return a JPEG that repeats a real photo at its own resolution. An enlarged one would be faster to decode."""
    width, height = size
    pixels = load_sample_image("china.jpg")[:height, :width]
    margins = ((0, height - pixels.shape[0]), (0, width - pixels.shape[1]), (0, 0))
    file = BytesIO()
    Image.fromarray(np.pad(pixels, margins, "symmetric")).save(file, "JPEG", quality=85)
    return file.getvalue()


@dataclass(frozen=True)
class Served:
    """A running ensemble."""

    url: str
    pid: int
    planned_rate: float

    def build_request(self, photo: bytes) -> Target:
        return Target(self.url, {"Content-Type": "image/jpeg"}, photo)


@contextmanager
def serve(ensemble: Ensemble) -> Iterator[Served]:
    """Plan and serve an ensemble with `ensemblectl`."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "ensemble.yaml"
        ensemble.write_manifest(file)
        environment = {"XDG_CACHE_HOME": folder}
        command = [sys.executable, *CLI, "plan", file, "-o", "json"]
        variables = without_thread_variables(os.environ | environment)
        plan = subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=True)
        port = free_port()
        with closing(start_up(file, port, environment=environment)) as server:
            served = Served(
                f"http://127.0.0.1:{port}/v2/models/photos/infer", server.pid, json.loads(plan.stdout)["rate"]
            )
            server.first_answer(served.build_request(encode_photo(SMALL)), PATIENCE)
            yield served


@dataclass
class Saturation:
    """Measures the images per CPU second of a server at full load, and records its images per second."""

    served: Served
    photo: bytes
    seconds: float
    rates: list[float] = field(default_factory=list)

    def __call__(self) -> float:
        before = processor_seconds(self.served.pid)
        started = time.monotonic()
        rate = wrk(self.served.build_request(self.photo), CONNECTIONS, self.seconds, WARM_UP_SECONDS).per_second
        busy_cores = (processor_seconds(self.served.pid) - before) / (time.monotonic() - started)
        self.rates.append(rate)
        ask(self.served.build_request(self.photo), PATIENCE)  # waits for the requests that wrk has abandoned
        return rate / busy_cores


def compare_throughput(photo: bytes, effort: Effort) -> list[list[str]]:
    with ExitStack() as stack:
        servers = {name: stack.enter_context(serve(ensemble)) for name, ensemble in CLASSIFIERS.items()}
        sides = {name: Saturation(served, photo, effort.seconds) for name, served in servers.items()}
        per_core = alternate(sides, effort.rounds)
    rows = []
    for name, side in sides.items():
        rate = median(side.rates)
        plan = f"{rate:,.0f} images/s; planned {side.served.planned_rate:,.0f}"
        error = abs(side.served.planned_rate / rate - 1)
        plan += f", off by {error:.0%} ({verdict(error, MAX_PLAN_ERROR, at_most=True)})"
        comparison = f"{ratio(per_core[name], per_core[BASELINE]):.2f} times"
        rows.append([name, f"{median(per_core[name]):.1f} images per CPU second", comparison, plan])
    return rows


def time_request(target: Target) -> float:
    """Return the milliseconds of one request."""
    started = time.perf_counter()
    ask(target, PATIENCE)
    return 1000 * (time.perf_counter() - started)


def compare_latency(effort: Effort) -> list[list[str]]:
    """Time small photos alone, and from the upload of a large one to its response, in alternating rounds."""
    alone: list[float] = []
    beside: list[float] = []
    large_times = []
    with serve(DETECTOR) as served, ThreadPoolExecutor(1) as pool:
        small = served.build_request(encode_photo(SMALL))
        large = served.build_request(encode_photo(LARGE))
        large_alone = min(time_request(large) for _ in range(2))
        for turn in range(effort.rounds):
            end = time.monotonic() + effort.seconds
            while time.monotonic() < end:
                alone.append(time_request(small))
                time.sleep(SMALL_PAUSE)
            tiling = pool.submit(time_request, large)
            while not tiling.done():
                beside.append(time_request(small))
                time.sleep(SMALL_PAUSE)
            large_times.append(tiling.result())
            progress(f"round {turn + 1} of {effort.rounds}: {median(alone):.1f} ms alone, {median(beside):.1f} beside")
    rows = []
    for percentile in (50, 95, 99):
        before = np.percentile(alone, percentile)
        after = np.percentile(beside, percentile)
        slowdown = f"{after / before:.2f} times ({verdict(after / before, MAX_SLOWDOWN, at_most=True)})"
        name = f"small photo beside a large one, p{percentile} of {len(beside)}"
        rows.append([name, f"{after:.1f} ms", slowdown, f"{before:.1f} ms alone"])
    large_beside = median(large_times)
    slowdown = f"{large_beside / large_alone:.2f} times"
    return [*rows, ["large photo beside small ones", f"{large_beside:.0f} ms", slowdown, f"{large_alone:.0f} ms alone"]]


def benchmark(effort: Effort) -> Report:
    photo = encode_photo(HD)
    classifier = CLASSIFIERS[BASELINE]
    method = (
        "Three members on one simulated GPU, served by `ensemblectl up`. Throughput: a 1080p JPEG of "
        f"{len(photo) >> 10} KiB on {CONNECTIONS} connections of wrk, medians of {effort.rounds} alternating runs of "
        f"{effort.seconds:g} s. A member needs {classifier.describe_time()}. CPU time covers all of the server's "
        "processes. Cropped: a bicubic resize to 256 and a crop to 224. "
        "Stretched: a bilinear resize to 224 x 224. Plans are from Photo's synthetic "
        "photo. Latency: Photo and SlidingWindows of 640 x 640 before detectors that need "
        f"{DETECTOR.describe_time()}; one client sends JPEGs of 500 x 375 while another sends one of 50 megapixels."
    )
    rows = [*compare_throughput(photo, effort), *compare_latency(effort)]
    return Report(method, ("case", "result", "ratio", "detail"), rows)


if __name__ == "__main__":
    main(benchmark, seconds=3)
