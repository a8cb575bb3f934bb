"""Measures projects that were saved with `ensemblectl save`, beside their own code in mosec.

A project is one module of this package that imports no other workload. It has two functions:

- `write_models() -> list[Record]` trains the models, writes their files into the working directory, and returns
  records that it has not trained on. The last 500 are the requests, and `save` gets the others.
- `load_service()` loads those files, and returns an object with the method `predict(record)`.
"""

from __future__ import annotations

import json
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

import numpy as np

from benchmarks.harness.common import Effort, Report, progress
from benchmarks.harness.load import Target
from benchmarks.harness.peer import ONE_THREAD, install_mosec
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import hide_thread_variables
from benchmarks.workloads.breadth import (
    CHECKED_RECORDS,
    WARM_SECONDS,
    Case,
    Starts,
    Tuned,
    measure_peer,
    measure_start,
    start_best_peer,
)
from benchmarks.workloads.breadth_models import RECORDS
from benchmarks.workloads.breadth_unchanged import ProjectFunction

CONNECTIONS = 32
SAVE_REPORT = "report.txt"
HEADER = (
    "project",
    "members",
    "mosec, requests/s",
    "first start, requests/s",
    "ratio",
    "tuned, requests/s",
    "tuned ratio",
    "PSS, MiB",
    "mosec's",
    "PSS ratio",
    "mosec's processes x batch size",
)
_RATIOS = ("ratio", "tuned ratio", "PSS ratio")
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


def save_project(project: Project, folder: Path) -> None:
    """Train and save a project, each in a new process. The report of `save` marks the folder as complete."""
    progress(f"{project.name}: training, then `ensemblectl save`")
    shutil.rmtree(folder, ignore_errors=True)
    source = folder / "source"
    source.mkdir(parents=True)
    shutil.copy(Path(__file__).with_name(f"{project.module}.py"), source / "service.py")
    (source / "infer.py").write_text(_INFER)
    for script in (_TRAIN, _PREDICT):
        subprocess.run([sys.executable, "-c", script], cwd=source, env=os.environ | ONE_THREAD, check=True)
    (folder / "peer.pickle").write_bytes(pickle.dumps(ProjectFunction(source)))

    command = [sys.executable, "-P", "-m", "ensemblectl", "save", f"../{project.name}"]
    command += ["--predict", "infer:predict", "--data", "../sample.jsonl"]
    with fresh_profiles(), hide_thread_variables():
        saved = subprocess.run(command, cwd=source, capture_output=True, text=True)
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


def measure_project(case: Case, installation: Mapping[str, str], effort: Effort) -> dict[str, str]:
    """Measure each first start between two runs of mosec, and return the cells of the project's row."""
    starts = Starts()
    with ExitStack() as servers:
        peer, mosec = start_best_peer(case, installation, servers)
        peer_rates = [measure_peer(mosec, effort.seconds).per_second]
        for _ in range(effort.rounds):
            with fresh_profiles():
                measure_start(case, mosec, effort.seconds, starts)
            peer_rates.append(measure_peer(mosec, effort.seconds).per_second)

    peer_rate = mean(peer_rates)
    first_rate = median(starts.rates)
    tuned = Tuned(*np.median(starts.tuned, axis=0))
    cells = [
        case.name,
        describe_members(case),
        f"{peer_rate:,.0f}",
        f"{first_rate:,.0f}",
        f"{first_rate / peer_rate:.2f}",
        f"{tuned.per_second:,.0f}",
        f"{tuned.per_second / peer_rate:.2f}",
        f"{tuned.pss_mib:,.0f}",
        f"{tuned.peer_pss_mib:,.0f}",
        f"{tuned.pss_mib / tuned.peer_pss_mib:.2f}",
        f"{peer.processes} x {peer.batch}",
    ]
    progress(" | ".join(cells))
    return dict(zip(HEADER, cells, strict=True))


def summarize_rows(rows: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Return the rows with the median, the lowest and the highest of each ratio."""
    summaries = []
    for label, summarize in (("median", median), ("lowest", min), ("highest", max)):
        summary = {"project": f"{label} of {len(rows)}"}
        for column in _RATIOS:
            summary[column] = f"{summarize([float(row[column]) for row in rows]):.2f}"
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
        f"with the project's own results. Load then begins at once, with {WARM_SECONDS} s of warm-up and "
        f"{effort.seconds:g} s that count. When our server has loaded its engines, its results are checked and its "
        "rate is measured again, and then the PSS of all processes of each side, including `up` itself. mosec's rate "
        f"is the mean of its runs before and after each start. Rounds: {effort.rounds}, with medians."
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
    """Measure the selected projects. The variables ONLY, MODELS and BUILD are those of breadth.py."""
    selected = select_projects(projects)
    with tempfile.TemporaryDirectory() as scratch:
        models = Path(os.environ.get("MODELS") or scratch).resolve()
        cases = [provide_project(project, models) for project in selected]
        if os.environ.get("BUILD"):
            sys.exit()
        with install_mosec() as installation:
            rows = [measure_project(case, installation, effort) for case in cases]
    rows += summarize_rows(rows)
    table = [[row.get(column, "") for column in HEADER] for row in rows]
    return Report(describe_method(selected, effort), HEADER, table)
