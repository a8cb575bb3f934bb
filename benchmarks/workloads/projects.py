"""Measures projects that were saved with `ensemblectl save`, beside their own code in mosec.

A project is one module of this package that imports no other workload. It has two functions:

- `write_models() -> list[Record]` trains the models, writes their files into the working directory, and returns
  records that it has not trained on. The last 500 are the requests, and `save` gets the others.
- `load_service()` loads those files, and returns an object with the method `predict(record)`.

The variables ONLY, MODELS and BUILD are those of breadth.py. With RESUME, a run keeps the rows that earlier runs of the
same commit have left in MODELS, so that the projects can be measured a few at a time.
"""

from __future__ import annotations

import json
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from benchmarks.harness.common import Effort, Report, describe_origin, progress, ratio
from benchmarks.harness.engine_calls import require_engine_calls
from benchmarks.harness.load import Load, Target, wrk
from benchmarks.harness.memory import measure_pss
from benchmarks.harness.peer import ONE_THREAD, install_mosec
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import free_port, hide_thread_variables, is_tuning, start_up
from benchmarks.workloads.breadth import (
    CHECKED_RECORDS,
    TIMEOUT_SECONDS,
    TRIAL_WARM_SECONDS,
    Case,
    Running,
    await_checked_responses,
    measure_peer,
    require_library_results,
    start_best_peer,
)
from benchmarks.workloads.breadth_models import RECORDS
from benchmarks.workloads.breadth_unchanged import ProjectFunction

CONNECTIONS = 32
SAVE_REPORT = "report.txt"
SAVE_SECONDS = "save-seconds.txt"
LAST_ROW = "row.json"
START_SECONDS = 2
HEADER = (
    "project",
    "members",
    "save, s",
    "requests/s",
    "mosec, requests/s",
    "ratio",
    "p99, ms",
    "mosec, p99",
    "first response, s",
    "mosec, first response",
    "tuned after, s",
    "ratio at first",
    "highest p99 until tuned, ms",
    "PSS, MiB",
    "mosec, PSS",
    "PSS ratio",
    "mosec's processes x batch size",
)
_SUMMARIZED_DIGITS = {"save, s": 0, "ratio": 2, "ratio at first": 2, "PSS ratio": 2}
_INFER = "from service import load_service\n\nservice = load_service()\npredict = service.predict\n"
_TRAIN = f"""
import json, service

records = service.write_models()
with open("../sample.jsonl", "w") as file:
    file.writelines(json.dumps(record) + "\\n" for record in records[:-{RECORDS}])
with open("../requests.jsonl", "w") as file:
    file.writelines(json.dumps({{"instances": [record]}}) + "\\n" for record in records[-{RECORDS}:])
"""
_PREDICT = f"""
import json, infer

with open("../requests.jsonl") as file:
    records = [json.loads(line)["instances"][0] for line in file][:{CHECKED_RECORDS}]
with open("../expected.json", "w") as file:
    json.dump([infer.predict(record) for record in records], file)
"""


@dataclass(frozen=True)
class Project:
    """A project that resembles a public one."""

    name: str
    module: str
    """Its file in this folder, without the suffix."""
    description: str


def train_project(module: str, folder: Path) -> Path:
    """Replace a folder with a project's records, results and trained source, and return the folder of the latter."""
    shutil.rmtree(folder, ignore_errors=True)
    source = folder / "source"
    source.mkdir(parents=True)
    shutil.copy(Path(__file__).with_name(f"{module}.py"), source / "service.py")
    (source / "infer.py").write_text(_INFER)
    for script in (_TRAIN, _PREDICT):
        subprocess.run([sys.executable, "-c", script], cwd=source, env=os.environ | ONE_THREAD, check=True)
    return source


def save_project(project: Project, folder: Path) -> None:
    """Train and save a project, each in a new process. The report of `save` marks the folder as complete."""
    progress(f"{project.name}: training, then `ensemblectl save`")
    source = train_project(project.module, folder)
    (folder / "peer.pickle").write_bytes(pickle.dumps(ProjectFunction(source)))

    command = [sys.executable, "-P", "-m", "ensemblectl", "save", f"../{project.name}"]
    command += ["--predict", "infer:predict", "--data", "../sample.jsonl"]
    started = time.perf_counter()
    with fresh_profiles(), hide_thread_variables():
        saved = subprocess.run(command, cwd=source, capture_output=True, text=True)
    (folder / SAVE_SECONDS).write_text(f"{time.perf_counter() - started:.0f}")
    if saved.returncode:
        raise RuntimeError(f"{project.name}: `save` has failed: {saved.stderr}")
    (folder / SAVE_REPORT).write_text(saved.stderr)


def provide_project(project: Project, models: Path) -> Case:
    """Return a project from the folder of models, after saving it if it is missing."""
    folder = models / project.name
    if not (folder / SAVE_REPORT).exists():
        save_project(project, folder)
    bodies = (folder / "requests.jsonl").read_bytes().splitlines()
    requests = Target("", {"Content-Type": "application/json"}, bodies[0], bodies[1:])
    expected = json.loads((folder / "expected.json").read_text())
    manifest = folder / project.name / "ensemble.yaml"
    return Case(project.name, manifest, folder / "peer.pickle", requests, CONNECTIONS, expected)


def describe_members(case: Case) -> str:
    """Return the formats from the report of `save`. A project without engines has one Python member."""
    report = (case.pickled.parent / SAVE_REPORT).read_text()
    return report.partition("(members: ")[2].partition(")")[0]


def load_until_tuned(ours: Running, base: str) -> list[Load]:
    """Keep a server under load from its first response until it has loaded its engines."""
    loads = [wrk(ours.requests, CONNECTIONS, START_SECONDS)]
    while is_tuning(base):
        if len(loads) * START_SECONDS > TIMEOUT_SECONDS:
            raise RuntimeError(f"{base}: still tuning after {TIMEOUT_SECONDS} s")
        loads.append(wrk(ours.requests, CONNECTIONS, START_SECONDS))
    return loads


def measure_project(case: Case, installation: Mapping[str, str], effort: Effort) -> dict[str, str]:
    """Measure a first start, and then both servers in turn. Return the cells of the project's row."""
    with ExitStack() as servers:
        peer, mosec = start_best_peer(case, installation, servers)
        servers.enter_context(fresh_profiles())
        port = free_port()
        base = f"http://127.0.0.1:{port}"
        started = time.perf_counter()
        server = servers.enter_context(closing(start_up(case.manifest, port)))
        ours = await_checked_responses(case, server, f"{base}/v1/models/{case.name}:predict")
        first_loads = load_until_tuned(ours, base)
        tuned_seconds = time.perf_counter() - started
        require_library_results(case, ours.requests)

        loads, peer_loads = [], []
        for _ in range(effort.rounds):
            loads.append(measure_peer(ours, effort.seconds, TRIAL_WARM_SECONDS))
            peer_loads.append(measure_peer(mosec, effort.seconds, TRIAL_WARM_SECONDS))
        require_engine_calls(base, case.manifest)
        pss_mib, peer_pss_mib = (measure_pss(side.server.pid) / 2**20 for side in (ours, mosec))

    rates = [load.per_second for load in loads]
    peer_rates = [load.per_second for load in peer_loads]
    cells = [
        case.name,
        describe_members(case),
        case.pickled.with_name(SAVE_SECONDS).read_text(),
        f"{median(rates):,.0f}",
        f"{median(peer_rates):,.0f}",
        f"{ratio(rates, peer_rates):.2f}",
        f"{median(load.p99_ms for load in loads):.0f}",
        f"{median(load.p99_ms for load in peer_loads):.0f}",
        f"{ours.first_response_seconds:.1f}",
        f"{mosec.first_response_seconds:.1f}",
        f"{tuned_seconds:.0f}",
        f"{first_loads[0].per_second / median(peer_rates):.2f}",
        f"{max(load.p99_ms for load in first_loads):.0f}",
        f"{pss_mib:,.0f}",
        f"{peer_pss_mib:,.0f}",
        f"{pss_mib / peer_pss_mib:.2f}",
        f"{peer.processes} x {peer.batch}",
    ]
    progress(" | ".join(cells))
    return dict(zip(HEADER, cells, strict=True))


def provide_row(case: Case, installation: Mapping[str, str], effort: Effort) -> dict[str, str]:
    """Measure a project. With the variable RESUME, return its last row instead if that is of this commit."""
    file = case.pickled.with_name(LAST_ROW)
    origin = f"{describe_origin()} {effort}"
    last = json.loads(file.read_text()) if os.environ.get("RESUME") and file.exists() else {}
    row: dict[str, str] = last.get(origin) or measure_project(case, installation, effort)
    file.write_text(json.dumps({origin: row}))
    return row


def summarize_rows(rows: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Return the rows with the median, the lowest and the highest of each ratio, and of the time of `save`."""
    summaries = []
    for label, summarize in (("median", median), ("lowest", min), ("highest", max)):
        summary = {"project": f"{label} of {len(rows)}"}
        for column, digits in _SUMMARIZED_DIGITS.items():
            summary[column] = f"{summarize([float(row[column]) for row in rows]):.{digits}f}"
        summaries.append(summary)
    return summaries


def describe_method(projects: Sequence[Project], effort: Effort) -> str:
    """Return the text above the table."""
    descriptions = "; ".join(f"`{project.name}` is {project.description}" for project in projects)
    return (
        f"{descriptions}. Each is saved once with `ensemblectl save --predict`, and served by plain `up` with an empty "
        f"cache. mosec imports the same source, has one thread in each process, and runs the fastest of three "
        f"configurations. wrk posts {RECORDS} different JSON records, one in each request, over {CONNECTIONS} "
        f"connections from the same cores. After a server's first response, {CHECKED_RECORDS} responses are compared "
        f"with the project's own results. Ours then gets load at once, in runs of {START_SECONDS} s, of which the "
        "first gives the ratio at first. The time until it has loaded its engines counts from the start of `up` to the "
        "end of such a run. Its results are then checked again, and the two servers get load in turn, with "
        f"{TRIAL_WARM_SECONDS} s of warm-up and {effort.seconds:g} s that count. Rounds: {effort.rounds}, with "
        "medians. The PSS is that of all processes of each side at the end, including `up` itself."
    )


def select_projects(projects: Sequence[Project]) -> list[Project]:
    """Return the projects that the variable ONLY names, or all."""
    by_name = {project.name: project for project in projects}
    only = os.environ.get("ONLY")
    names = only.split(",") if only else list(by_name)
    if not set(names) <= set(by_name):
        raise RuntimeError(f"ONLY: got {only!r}, expected some of {', '.join(by_name)}")
    return [by_name[name] for name in names]


def measure_projects(projects: Sequence[Project], effort: Effort) -> Report:
    """Measure the selected projects."""
    selected = select_projects(projects)
    with tempfile.TemporaryDirectory() as scratch:
        models = Path(os.environ.get("MODELS") or scratch).resolve()
        cases = [provide_project(project, models) for project in selected]
        if os.environ.get("BUILD"):
            sys.exit()
        with install_mosec() as installation:
            rows = [provide_row(case, installation, effort) for case in cases]
    rows += summarize_rows(rows)
    table = [[row.get(column, "") for column in HEADER] for row in rows]
    return Report(describe_method(selected, effort), HEADER, table)
