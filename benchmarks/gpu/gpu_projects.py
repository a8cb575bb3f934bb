"""Four GPU projects after `ensemblectl save` and plain `up`, beside their own code in one and in four processes.

Without a GPU, it rehearses with small networks. The variable ONLY names some projects, separated by commas.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from benchmarks.gpu import own_loop
from benchmarks.harness.common import Effort, Report, main, progress, ratio
from benchmarks.harness.load import Target, wrk
from benchmarks.harness.peer import ONE_THREAD
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import ask, free_port, hide_thread_variables, start_up
from ensemble_runtime.models.devices import nvidia

PROJECTS = {
    "retinas": "five ResNet-50 under autocast, with two views of a JPEG",
    "tickets": "four BERT base in half precision, for 8 to 200 tokens",
    "birds": "four EfficientNet-B0, for one to four spectrograms",
    "floods": "four LR-ASPP, whose maps the program processes on the GPU itself",
}
HEADER = (
    "project",
    "requests/s",
    "own code, 1 process",
    "own code, 4 processes",
    "ratio to 4",
    "p99, ms",
    "one client, ms",
    "own code, ms",
    "latency ratio",
    "largest difference",
    "save, s",
    "first response, s",
)
_RATIOS = ("ratio to 4", "latency ratio")
_OWN_PROCESSES = 4
_CONNECTIONS = 64
_SAMPLE_RECORDS = 24
_REQUEST_RECORDS = 64
_WARM_SECONDS = 2
_TIMEOUT_SECONDS = 300
_MAX_DIFFERENCE = 0.005
"""All results are probabilities."""
_SOURCES = Path(__file__).with_name("sources")
_INFER = "from model.service import load_predict\n\npredict = load_predict()\n"
_TRAIN = f"""
import json, numpy
from model import service

service.write_models()
random = numpy.random.default_rng(0)
with open("../sample.jsonl", "w") as file:
    file.writelines(json.dumps(service.make_record(random)) + "\\n" for _ in range({_SAMPLE_RECORDS}))
with open("../requests.json", "w") as file:
    json.dump([service.make_record(random) for _ in range({_REQUEST_RECORDS})], file)
"""


def train_project(models: Path, name: str, *, is_rehearsal: bool) -> Path:
    """Write a project with its records, and return the folder of its source."""
    source = models / name / "source"
    (source / "model").mkdir(parents=True)
    shutil.copy(_SOURCES / f"{name}.py", source / "model/service.py")
    shutil.copy(_SOURCES / "shared.py", source / "model")
    (source / "infer.py").write_text(_INFER)
    if is_rehearsal:
        (source / "rehearsal").touch()
    subprocess.run([sys.executable, "-c", _TRAIN], cwd=source, check=True)
    return source


def save_project(source: Path) -> float:
    """Save a project with an empty cache, and return the seconds."""
    command = [sys.executable, "-P", "-m", "ensemblectl", "save", "../saved"]
    command += ["--predict", "infer:predict", "--data", "../sample.jsonl"]
    started = time.perf_counter()
    with fresh_profiles(), hide_thread_variables():
        subprocess.run(command, cwd=source, check=True)
    return time.perf_counter() - started


@dataclass(frozen=True)
class OwnCode:
    """The processes of `own_loop`."""

    processes: Sequence[subprocess.Popen[str]]

    def read_lines(self, count: int) -> list[Any]:
        """Return the next output of so many processes."""
        return [json.loads(process.stdout.readline()) for process in self.processes[:count] if process.stdout]

    def run_loops(self, count: int, seconds: float) -> list[list[float]]:
        """Return the latencies of each of so many processes, which run side by side."""
        for process in self.processes[:count]:
            print(seconds, file=process.stdin, flush=True)
        return self.read_lines(count)


@contextmanager
def start_own_code(source: Path) -> Iterator[OwnCode]:
    """Start the processes. They end with their stdin."""
    command = [sys.executable, own_loop.__file__]
    variables = os.environ | ONE_THREAD | {"PYTHONPATH": str(source)}
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        start = partial(subprocess.Popen, command, cwd=source, env=variables, **pipes)
        yield OwnCode([stack.enter_context(start()) for _ in range(_OWN_PROCESSES)])


def measure_difference(target: Target, expected: Sequence[Any]) -> float:
    """Return the largest error of concurrent requests, which share batches."""
    targets = [replace(target, body=body) for body in (target.body, *target.further_bodies)][: len(expected)]
    with ThreadPoolExecutor(len(targets)) as pool:
        responses = pool.map(partial(ask, timeout=_TIMEOUT_SECONDS), targets)
    served = [json.loads(response)["predictions"][0] for response in responses]
    difference = float(np.abs(np.subtract(served, expected)).max())
    if difference > _MAX_DIFFERENCE:
        raise RuntimeError(f"{target.url}: the results differ from the project's own by {difference:.2g}")
    return difference


def compute_rate(latencies: Sequence[Sequence[float]]) -> float:
    """Return the records per second of some loops together."""
    return sum(len(loop) / sum(loop) for loop in latencies)


def measure_project(source: Path, effort: Effort) -> dict[str, str]:
    """Save and start a project with nothing beside it. Then let the server and the own code take turns."""
    save_seconds = save_project(source)
    port = free_port()
    records = json.loads((source.parent / "requests.json").read_text())
    first, *others = [json.dumps({"instances": [record]}).encode() for record in records]
    url = f"http://127.0.0.1:{port}/v1/models/saved:predict"
    target = Target(url, {"Content-Type": "application/json"}, first, others)
    loads, waits, singles, fours = [], [], [], []
    started = time.perf_counter()
    with fresh_profiles(), closing(start_up(source.parent / "saved/ensemble.yaml", port)) as server:
        server.first_answer(target, _TIMEOUT_SECONDS)
        start_seconds = time.perf_counter() - started
        with start_own_code(source) as own:
            expected, *_ = own.read_lines(_OWN_PROCESSES)
            for _ in range(effort.rounds):
                loads.append(wrk(target, _CONNECTIONS, effort.seconds, _WARM_SECONDS))
                difference = measure_difference(target, expected)
                waits.append(wrk(target, 1, effort.seconds).p50_ms)
                singles.append(own.run_loops(1, effort.seconds))
                fours.append(compute_rate(own.run_loops(_OWN_PROCESSES, effort.seconds)))

    rates = [load.per_second for load in loads]
    own_waits = [1000 * median(loop) for (loop,) in singles]
    cells = [
        source.parent.name,
        f"{median(rates):,.0f}",
        f"{median(map(compute_rate, singles)):,.0f}",
        f"{median(fours):,.0f}",
        f"{ratio(rates, fours):.2f}",
        f"{median(load.p99_ms for load in loads):.0f}",
        f"{median(waits):.1f}",
        f"{median(own_waits):.1f}",
        f"{ratio(waits, own_waits):.2f}",
        f"{difference:.1g}",
        f"{save_seconds:.0f}",
        f"{start_seconds:.0f}",
    ]
    progress(" | ".join(cells))
    return dict(zip(HEADER, cells, strict=True))


def describe_method(names: Sequence[str], hardware: str, effort: Effort) -> str:
    """Return the text above the table."""
    descriptions = "; ".join(f"`{name}` is {PROJECTS[name]}" for name in names)
    return (
        f"{hardware} {descriptions}. The weights are random. Each project is saved with `ensemblectl save --predict` "
        f"on {_SAMPLE_RECORDS} records, and served by plain `up`, both with an empty cache. wrk posts "
        f"{_REQUEST_RECORDS} other records, one in each request, over {_CONNECTIONS} connections after "
        f"{_WARM_SECONDS} s of warm-up, and then over one. The own code runs the same records in a loop without HTTP, "
        f"with one thread in each process. The sides take turns for {effort.rounds} rounds of {effort.seconds:g} s, "
        f"and the figures are medians. The difference is that of {own_loop.CHECKED_RECORDS} concurrent responses from "
        "the own code's probabilities."
    )


def measure_gpu_projects(effort: Effort) -> Report:
    """Measure the selected projects."""
    only = os.environ.get("ONLY", "").split(",")
    names = [name for name in PROJECTS if name in only] or list(PROJECTS)
    gpus = nvidia.gpus()
    hardware = f"The GPU is an {gpus[0].type}." if gpus else "This is a rehearsal with small networks, without a GPU."
    with tempfile.TemporaryDirectory() as models:
        with ThreadPoolExecutor() as pool:
            sources = list(pool.map(partial(train_project, Path(models), is_rehearsal=not gpus), names))
        rows = [measure_project(source, effort) for source in sources]
    medians = {column: f"{median(float(row[column]) for row in rows):.2f}" for column in _RATIOS}
    rows.append({"project": f"median of {len(rows)}", **medians})
    table = [[row.get(column, "") for column in HEADER] for row in rows]
    return Report(describe_method(names, hardware, effort), HEADER, table)


if __name__ == "__main__":
    main(measure_gpu_projects, seconds=2, rounds=2)
