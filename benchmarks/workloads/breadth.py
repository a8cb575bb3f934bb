"""Ordinary ensembles after plain `up`, at a first start and at a restart, beside the same objects in mosec.

Environment variables:
  ONLY    names of ensembles, separated by commas
  MODELS  a folder that keeps the models, their manifests and their requests between runs (default: a temporary one)
  BUILD   if set, only write what is missing in MODELS, and measure nothing
"""

from __future__ import annotations

import json
import math
import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import joblib
import numpy as np
from threadpoolctl import threadpool_limits

import ensemblectl
from benchmarks.harness.common import Effort, Report, cores, main, progress, ratio, verdict
from benchmarks.harness.engine_calls import require_engine_calls
from benchmarks.harness.load import FailedRequestsError, Load, Target, wrk
from benchmarks.harness.memory import measure_pss
from benchmarks.harness.peer import ONE_THREAD, install_for_all_sides, install_mosec
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import (
    Server,
    ask,
    free_port,
    hide_thread_variables,
    start_up,
    wait_until_tuned,
)
from benchmarks.workloads.breadth_detectors import PYOD
from benchmarks.workloads.breadth_functions import FUNCTION_WORKLOADS, FunctionWorkload
from benchmarks.workloads.breadth_models import (
    RECORDS,
    TRAINING_ROWS,
    WORKLOADS,
    LibraryEnsemble,
    Members,
    Record,
    Workload,
)
from benchmarks.workloads.breadth_onnx import ConvertedPipelines
from benchmarks.workloads.breadth_projects import PROJECT_WORKLOADS

ALL_WORKLOADS: Sequence[Workload | FunctionWorkload] = (*WORKLOADS, *FUNCTION_WORKLOADS, *PROJECT_WORKLOADS)
WARM_SECONDS = 2
TRIAL_SECONDS = 1.5
LONG_TRIAL_SECONDS = 5
TRIAL_WARM_SECONDS = 0.5
SAMPLE_ROWS = 200
CHECKED_RECORDS = 16
TOLERANCE = 1e-4
TIMEOUT_SECONDS = 300
CONVERTED = "converted.pickle"
FIRST_START, RESTART = "first start", "restart"
HEADER = (
    "ensemble",
    "command",
    "start",
    "requests/s",
    "mosec's",
    "ratio",
    "p99, ms",
    "mosec's",
    "tuned, requests/s",
    "one client, ms",
    "mosec's",
    "first response, s",
    "mosec's",
    "PSS, MiB",
    "mosec's",
    "mosec's processes x batch size",
)


@dataclass(frozen=True)
class Peer:
    """A configuration of mosec."""

    processes: int
    batch: int


def list_peers(connections: int) -> list[Peer]:
    """Return the configurations to try."""
    processes = len(cores())
    return [Peer(processes, max(2, connections // processes)), Peer(processes, connections), Peer(1, connections)]


@dataclass(frozen=True)
class Case:
    """A trained ensemble."""

    name: str
    manifest: Path
    pickled: Path
    """The `LibraryEnsemble`, `FunctionEnsemble` or `ConvertedPipelines` that mosec serves."""
    requests: Target
    """Without a URL."""
    connections: int
    expected: Sequence[Any]
    """The library's results for the first requests."""


@dataclass(frozen=True)
class Running:
    """A server whose responses have been checked."""

    requests: Target
    connections: int
    first_response_seconds: float
    server: Server


class Tuned(NamedTuple):
    """The measurements after our server has tuned itself."""

    per_second: float = math.nan
    latency_ms: float = math.nan
    peer_latency_ms: float = math.nan
    pss_mib: float = math.nan
    peer_pss_mib: float = math.nan


@dataclass
class Starts:
    """The measurements of one kind of start, with one entry for each round."""

    loads: list[Load] = field(default_factory=list)
    peer_rates: list[float] = field(default_factory=list)
    peer_p99_ms: list[float] = field(default_factory=list)
    first_response_seconds: list[float] = field(default_factory=list)
    tuned: list[Tuned] = field(default_factory=list)

    @property
    def rates(self) -> list[float]:
        """Our requests per second."""
        return [load.per_second for load in self.loads]


@dataclass(frozen=True)
class Comparison:
    """The result for one ensemble and one kind of start."""

    name: str
    is_function: bool
    start: str
    ratio: float
    row: Sequence[str]


def run_init(members: Members, sample: Path, folder: Path) -> None:
    """Store the members with joblib, and write the manifest of `init`."""
    files = []
    for name, member in members.items():
        files.append(f"{name}.joblib")
        joblib.dump(member, folder / files[-1])
    command = [
        sys.executable,
        "-m",
        "ensemblectl",
        "init",
        *files,
        "--allow-pickle",
        "--no-verify",
        "--data",
        str(sample),
    ]
    manifest = subprocess.check_output(command, cwd=folder)
    (folder / "ensemble.yaml").write_bytes(manifest)


def write_table_case(workload: Workload, folder: Path) -> None:
    """Train an ensemble on a table, and write its files."""
    dataset = workload.generate()
    table = dataset.table[:TRAINING_ROWS]
    with threadpool_limits(1):  # faster for so few rows, and the models do not record it
        members = workload.train(table, dataset.targets[:TRAINING_ROWS])

    served = folder / workload.name
    served.mkdir(parents=True, exist_ok=True)
    with fresh_profiles(), hide_thread_variables(), threadpool_limits(1):
        if workload.command == "save":
            ensemblectl.save(served, members, data=table[:SAMPLE_ROWS], batched=True, verify=False)
        else:
            table.to_csv(folder / "sample.csv", index=False)
            run_init(members, folder / "sample.csv", served)

    records = json.loads(dataset.table[TRAINING_ROWS:].to_json(orient="records"))
    if workload.has_onnx_peer:
        (folder / CONVERTED).write_bytes(pickle.dumps(ConvertedPipelines(members, table)))
    write_peer_files(LibraryEnsemble(members, table), records, folder)


def write_function_case(workload: FunctionWorkload, folder: Path) -> None:
    """Train an ensemble with record functions, and write its files."""
    folder.mkdir(parents=True, exist_ok=True)
    with fresh_profiles(), hide_thread_variables(), threadpool_limits(1):
        trained = workload.train()
        arguments = trained.ensemble.list_save_arguments()
        ensemblectl.save(folder / workload.name, **arguments, data=trained.sample[:SAMPLE_ROWS], verify=False)
    write_peer_files(trained.ensemble, trained.unseen, folder)


def write_peer_files(ensemble: object, records: Sequence[Record], folder: Path) -> None:
    """Write the requests, and then the pickle, which marks the folder as complete."""
    bodies = [json.dumps({"instances": [record]}) for record in records]
    (folder / "requests.jsonl").write_text("\n".join(bodies))
    (folder / "library.pickle").write_bytes(pickle.dumps(ensemble))


def provide_case(workload: Workload | FunctionWorkload, models: Path) -> Case:
    """Return an ensemble from the folder of models, after writing it if it is missing."""
    folder = models / workload.name
    pickled = folder / "library.pickle"
    if not pickled.exists():
        progress(f"{workload.name}: training, then `{workload.command}`")
        np.random.seed(0)  # estimators without a `random_state` draw from it
        if isinstance(workload, FunctionWorkload):
            write_function_case(workload, folder)
        else:
            write_table_case(workload, folder)

    bodies = (folder / "requests.jsonl").read_bytes().splitlines()
    records = [json.loads(body)["instances"][0] for body in bodies[:CHECKED_RECORDS]]
    library: LibraryEnsemble = pickle.loads(pickled.read_bytes())
    with threadpool_limits(1):
        expected = library.predict(records)
    requests = Target("", {"Content-Type": "application/json"}, bodies[0], bodies[1:])
    manifest = folder / workload.name / "ensemble.yaml"
    for_peer = folder / CONVERTED if (folder / CONVERTED).exists() else pickled
    return Case(workload.name, manifest, for_peer, requests, workload.connections, expected)


def is_same_result(result: Any, expected: Any) -> bool:
    """Return whether a result has the expected keys and texts, and numbers within the tolerance."""
    if isinstance(expected, dict):
        has_keys = result.keys() == expected.keys()
        return has_keys and all(is_same_result(result[key], value) for key, value in expected.items())
    if isinstance(expected, list) and any(isinstance(value, dict) for value in expected):
        has_length = isinstance(result, list) and len(result) == len(expected)
        return has_length and all(map(is_same_result, result, expected))
    if isinstance(expected, str):
        return bool(result == expected)
    return np.allclose(np.reshape(result, np.shape(expected)), expected, rtol=0, atol=TOLERANCE)


def require_library_results(case: Case, requests: Target) -> None:
    """Raise RuntimeError if responses differ from the library's results. Concurrent requests exercise batching."""
    bodies = [requests.body, *requests.further_bodies][:CHECKED_RECORDS]
    targets = [replace(requests, body=body) for body in bodies]
    with ThreadPoolExecutor(CHECKED_RECORDS) as pool:
        responses = list(pool.map(partial(ask, timeout=TIMEOUT_SECONDS), targets))
    for response, expected in zip(responses, case.expected, strict=True):
        (result,) = json.loads(response)["predictions"]
        if not is_same_result(result, expected):
            raise RuntimeError(f"{case.name}: {requests.url} returned {result}, and the library {expected}")


def await_checked_responses(case: Case, server: Server, url: str) -> Running:
    """Wait for the first response of a server that has just been started, and check its results."""
    started = time.perf_counter()
    requests = replace(case.requests, url=url)
    server.first_answer(requests, TIMEOUT_SECONDS)
    seconds = time.perf_counter() - started
    require_library_results(case, requests)
    return Running(requests, case.connections, seconds, server)


@contextmanager
def serve_with_mosec(case: Case, peer: Peer, installation: Mapping[str, str]) -> Iterator[Running]:
    """Serve all members in each of the peer's processes."""
    settings = {"ENSEMBLE": str(case.pickled), "PROCESSES": str(peer.processes), "BATCH": str(peer.batch)}
    port = free_port()
    arguments = ["-m", "benchmarks.workloads.breadth_mosec", "--address", "127.0.0.1", "--port", str(port)]
    arguments += ["--log-level", "error", "--timeout", "60000"]
    with closing(Server(arguments, {**installation, **ONE_THREAD, **settings})) as server:
        yield await_checked_responses(case, server, f"http://127.0.0.1:{port}/predict")


def measure_peer(mosec: Running, seconds: float, warm_seconds: float = WARM_SECONDS) -> Load:
    """Put mosec under load, and return when it is idle again."""
    load = wrk(mosec.requests, mosec.connections, seconds, warm_seconds)
    time.sleep(load.p99_ms / 1000)  # it finishes the requests that wrk has left
    return load


def try_peer(mosec: Running) -> float:
    """Return the rate of a short run, or of a longer one if no batch has ended within that."""
    try:
        return measure_peer(mosec, TRIAL_SECONDS, TRIAL_WARM_SECONDS).per_second
    except FailedRequestsError:
        return measure_peer(mosec, LONG_TRIAL_SECONDS, TRIAL_WARM_SECONDS).per_second


def start_best_peer(case: Case, installation: Mapping[str, str], servers: ExitStack) -> tuple[Peer, Running]:
    """Start each configuration of mosec, and keep the fastest."""
    running = {}
    rates = {}
    for peer in list_peers(case.connections):
        running[peer] = servers.enter_context(serve_with_mosec(case, peer, installation))
        rates[peer] = try_peer(running[peer])
        progress(f"{case.name}: mosec with {peer.processes} x {peer.batch} serves {rates[peer]:.0f} requests/s")
    best = max(rates, key=rates.__getitem__)
    for peer in running.keys() - {best}:
        running[peer].server.close()
    return best, running[best]


def measure_tuned(ours: Running, mosec: Running, seconds: float) -> Tuned:
    """Measure the memory of both servers at the same time, because they share the pages of the libraries' files."""
    per_second = wrk(ours.requests, ours.connections, seconds, TRIAL_WARM_SECONDS).per_second
    latencies = [wrk(side.requests, 1, TRIAL_SECONDS, TRIAL_WARM_SECONDS).p50_ms for side in (ours, mosec)]
    memory = [measure_pss(side.server.pid) / 2**20 for side in (ours, mosec)]
    return Tuned(per_second, *latencies, *memory)


def measure_start(case: Case, mosec: Running, seconds: float, starts: Starts) -> None:
    """Run plain `up`, put it under load at once, and stop it when it has tuned itself."""
    port = free_port()
    model = f"http://127.0.0.1:{port}/v1/models/{case.name}"
    with closing(start_up(case.manifest, port)) as server:
        ours = await_checked_responses(case, server, f"{model}:predict")
        starts.first_response_seconds.append(ours.first_response_seconds)
        try:
            starts.loads.append(wrk(ours.requests, case.connections, seconds, WARM_SECONDS))
        except FailedRequestsError as error:
            # The worst ratio must show this, and the other ensembles are still of interest.
            progress(f"{case.name}: counted as 0 requests/s: {error}")
            starts.loads.append(Load(0, math.nan, math.nan))
            starts.tuned.append(Tuned())
            return
        wait_until_tuned(f"http://127.0.0.1:{port}")
        require_library_results(case, ours.requests)  # other engines may serve by now
        starts.tuned.append(measure_tuned(ours, mosec, seconds))
        require_engine_calls(f"http://127.0.0.1:{port}", case.manifest)


def measure_starts(case: Case, mosec: Running, kinds: Sequence[str], effort: Effort) -> dict[str, Starts]:
    """Measure each start between two runs of mosec, which never overlap with our server's background work."""
    measured = {kind: Starts() for kind in kinds}
    before = measure_peer(mosec, effort.seconds)
    for _ in range(effort.rounds):
        with fresh_profiles():
            for starts in measured.values():
                measure_start(case, mosec, effort.seconds, starts)
                after = measure_peer(mosec, effort.seconds)
                starts.peer_rates.append(mean([before.per_second, after.per_second]))
                starts.peer_p99_ms.append(mean([before.p99_ms, after.p99_ms]))
                before = after
    return measured


def compare_with_mosec(
    workload: Workload | FunctionWorkload,
    models: Path,
    installation: Mapping[str, str],
    kinds: Sequence[str],
    effort: Effort,
) -> list[Comparison]:
    """Measure one ensemble at each kind of start."""
    case = provide_case(workload, models)
    effort = replace(effort, seconds=max(effort.seconds, workload.min_seconds))
    with ExitStack() as servers:
        peer, mosec = start_best_peer(case, installation, servers)
        measured = measure_starts(case, mosec, kinds, effort)

    is_function = isinstance(workload, FunctionWorkload)
    comparisons = []
    for start, starts in measured.items():
        rate_ratio = ratio(starts.rates, starts.peer_rates)
        tuned = Tuned(*np.median(starts.tuned, axis=0))
        row = [
            workload.name,
            workload.command,
            start,
            f"{median(starts.rates):,.0f}",
            f"{median(starts.peer_rates):,.0f}",
            f"{rate_ratio:.2f} ({verdict(rate_ratio, workload.min_ratio)})",
            f"{median(load.p99_ms for load in starts.loads):.0f}",
            f"{median(starts.peer_p99_ms):.0f}",
            f"{tuned.per_second:,.0f}",
            f"{tuned.latency_ms:.1f}",
            f"{tuned.peer_latency_ms:.1f}",
            f"{median(starts.first_response_seconds):.1f}",
            f"{mosec.first_response_seconds:.1f}",
            f"{tuned.pss_mib:,.0f}",
            f"{tuned.peer_pss_mib:,.0f}",
            f"{peer.processes} x {peer.batch}",
        ]
        progress(" | ".join(row))
        comparisons.append(Comparison(workload.name, is_function, start, rate_ratio, row))
    return comparisons


def summarize_ratios(comparisons: Sequence[Comparison], group: str, start: str) -> list[list[str]]:
    """Return the table's rows for the median and the lowest ratio of a group of ensembles at one kind of start."""
    candidates = [comparison for comparison in comparisons if comparison.start == start]
    if not candidates:
        return []
    worst = min(candidates, key=lambda comparison: comparison.ratio)
    summaries = {
        f"median of {len(candidates)} {group}": median(comparison.ratio for comparison in candidates),
        f"worst of the {group}: {worst.name}": worst.ratio,
    }
    rows = []
    for name, value in summaries.items():
        cells = {"ensemble": name, "start": start, "ratio": f"{value:.2f}"}
        rows.append([cells.get(column, "") for column in HEADER])
    return rows


def describe_method(workloads: Sequence[Workload | FunctionWorkload], effort: Effort) -> str:
    """Return the text above the table."""
    ensembles = "; ".join(f"`{workload.name}` is {workload.description}" for workload in workloads)
    return (
        f"{ensembles}. Except in the ensembles that resemble public projects (breadth_projects.py), "
        f"the models have their libraries' default settings, and are trained on {TRAINING_ROWS:,} "
        "synthetic rows: texts, or 32 numbers with 3% nulls and 8 categories. On a table, each scikit-learn member is "
        f"a pipeline with a ColumnTransformer. wrk posts {RECORDS} different JSON records, one in each request, over "
        f"{Workload.connections} connections from the same cores. "
        "ensemblectl runs plain `up` on the unedited manifest, without "
        "thread variables. A first start has an empty cache, and a restart has the cache that it left after tuning. "
        f"After a server's first response, {CHECKED_RECORDS} responses are compared with the library's results. Load "
        f"then begins at once, with {WARM_SECONDS} s of warm-up and {effort.seconds:g} s that count; p99 covers both. "
        "A run with a failed request counts as 0 requests/s. mosec gets the same warm-up. It has one thread in each "
        "process and `n_jobs=1`, batches requests within 2 ms, and runs the fastest of three configurations. "
        f"Its figures are the means of a run before and a run after each start. Rounds: {effort.rounds}, with medians. "
        "After tuning, our rate is measured again, and then each side's median latency for one client, and the PSS of "
        "all its processes, including `up` itself. "
        f"The `record-` and `predict-` ensembles have records of their own, {FunctionWorkload.connections} "
        f"connections, and at least {FunctionWorkload.min_seconds:g} s. For the former, mosec loops over the same "
        "functions, and calls each model once for a batch. For the latter, it calls the same function for each record."
    )


def select_workloads(
    candidates: Sequence[Workload | FunctionWorkload] = ALL_WORKLOADS,
) -> list[Workload | FunctionWorkload]:
    """Return the ensembles that the variable ONLY names, or all."""
    workloads = {workload.name: workload for workload in candidates}
    only = os.environ.get("ONLY")
    names = only.split(",") if only else list(workloads)
    if not set(names) <= set(workloads):
        raise RuntimeError(f"ONLY: got {only!r}, expected some of {', '.join(workloads)}")
    return [workloads[name] for name in names]


def measure_breadth(effort: Effort) -> Report:
    """Measure the selected ensembles."""
    return measure_workloads(select_workloads(), (FIRST_START, RESTART), effort)


def measure_workloads(workloads: Sequence[Workload | FunctionWorkload], kinds: Sequence[str], effort: Effort) -> Report:
    """Measure some ensembles at each kind of start."""
    comparisons = []
    with install_for_all_sides(PYOD), install_mosec() as installation, tempfile.TemporaryDirectory() as scratch:
        models = Path(os.environ.get("MODELS") or scratch).resolve()
        for workload in workloads:
            comparisons += compare_with_mosec(workload, models, installation, kinds, effort)
    rows = [comparison.row for comparison in comparisons]
    functions = [comparison for comparison in comparisons if comparison.is_function]
    for start in kinds:
        if len(functions) < len(comparisons):
            rows += summarize_ratios(comparisons, "ensembles", start)
        rows += summarize_ratios(functions, "functions", start)
    return Report(describe_method(workloads, effort), HEADER, rows)


def build_cases() -> None:
    """Write the selected ensembles and their requests, for profiling by hand."""
    if not os.environ.get("MODELS"):
        sys.exit("BUILD needs the variable MODELS, the folder to write into")
    with install_for_all_sides(PYOD):
        for workload in select_workloads():
            print(provide_case(workload, Path(os.environ["MODELS"]).resolve()).manifest)


if __name__ == "__main__":
    if os.environ.get("BUILD"):
        build_cases()
    else:
        main(measure_breadth, seconds=4, rounds=1)
