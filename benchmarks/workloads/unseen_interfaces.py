"""The projects of unseen_projects.py on large requests, as Flask apps, and through `ensemblectl score`.

The variables ONLY, MODELS and BUILD are those of breadth.py. The two benchmarks can share the folder of models.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness.common import Effort, Report, alternate, main, progress, ratio
from benchmarks.harness.load import Target
from benchmarks.harness.peer import ONE_THREAD
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import ask, free_port, start_up, wait_until_tuned, without_thread_variables
from benchmarks.workloads import web_apps
from benchmarks.workloads.breadth import TIMEOUT_SECONDS, Case, await_checked_responses, is_same_result
from benchmarks.workloads.breadth_models import RECORDS
from benchmarks.workloads.projects import SAVE_REPORT, provide_project, select_projects
from benchmarks.workloads.unseen_projects import PROJECTS

SCORING_SECONDS = 15
"""The file for `score` has as many records as the project's own loop computes in about this time."""
HEADER = (
    "project",
    f"request of {RECORDS} records, ms",
    "own loop, ms",
    "ratio",
    "app, requests/s",
    "gunicorn, requests/s",
    "ratio",
    "records in the file",
    "score, s",
    "script, s",
    "ratio",
)
_APP_COLUMNS = ("requests/s", "own server, requests/s", "ratio")
_SCRIPT = """
import json, time, infer

with open("../records.jsonl") as records, open("../script.jsonl", "w") as results:
    infer.predict(json.loads(records.readline()))
    records.seek(0)
    started = time.perf_counter()
    results.writelines(json.dumps(infer.predict(json.loads(line))) + "\\n" for line in records)
print(time.perf_counter() - started)
"""


def list_records(case: Case) -> list[Any]:
    """Return the record of each request."""
    return [json.loads(body)["instances"][0] for body in (case.requests.body, *case.requests.further_bodies)]


def write_records(case: Case, copies: int) -> None:
    """Write the file that `score` and the script read."""
    lines = [json.dumps(record) + "\n" for record in list_records(case)]
    case.pickled.with_name("records.jsonl").write_text("".join(lines * copies))


def run_python(folder: Path, arguments: list[str], environment: Mapping[str, str]) -> tuple[float, str]:
    """Return the seconds from the start of Python to its exit, and its output."""
    started = time.perf_counter()
    output = subprocess.check_output([sys.executable, *arguments], cwd=folder, env=environment, text=True)
    return time.perf_counter() - started, output


def run_script(case: Case) -> tuple[float, float]:
    """Run the project's own code on the file. Return the seconds of the process, and of its loop."""
    seconds, output = run_python(case.pickled.with_name("source"), ["-c", _SCRIPT], os.environ | ONE_THREAD)
    return seconds, float(output)


def run_score(case: Case) -> float:
    """Return the seconds of `score` on the file, after a check of its first results."""
    folder = case.pickled.parent
    shutil.rmtree(folder / "out", ignore_errors=True)
    arguments = ["-m", "ensemblectl", "score", str(case.manifest), "--data", "records.jsonl", "--out", "out"]
    with fresh_profiles():
        seconds, _ = run_python(folder, [*arguments, "--format", "jsonl"], without_thread_variables(os.environ))
    lines = min((folder / "out").glob("*.jsonl")).read_text().splitlines()
    for line, expected in zip(lines, case.expected, strict=False):
        row = json.loads(line)
        if not is_same_result({key: row[key] for key in expected}, expected):
            raise RuntimeError(f"{case.name}: `score` has written {row}, and the project {expected}")
    return seconds


def time_request(case: Case, request: Target) -> float:
    """Return the seconds of a request with all records, after a check of its first results."""
    started = time.perf_counter()
    response = ask(request, TIMEOUT_SECONDS)
    seconds = time.perf_counter() - started
    if not all(map(is_same_result, json.loads(response)["predictions"], case.expected)):
        raise RuntimeError(f"{case.name}: a large request has other results than the project")
    return seconds


def measure_large_request(case: Case, effort: Effort) -> float:
    """Return the median seconds of a request with all records, on a server that has loaded its engines."""
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    with fresh_profiles(), closing(start_up(case.manifest, port)) as server:
        ours = await_checked_responses(case, server, f"{base}/v1/models/{case.name}:predict")
        wait_until_tuned(base)
        request = replace(ours.requests, body=json.dumps({"instances": list_records(case)}).encode())
        time_request(case, request)
        return median(time_request(case, request) for _ in range(effort.rounds))


def measure_interfaces(case: Case, app: web_apps.App, app_folder: Path, effort: Effort) -> list[str]:
    """Return the row of a project."""
    write_records(case, 1)
    _, loop_seconds = run_script(case)
    request_seconds = measure_large_request(case, effort)
    row = [case.name, f"{1000 * request_seconds:,.0f}", f"{1000 * loop_seconds:,.0f}"]
    row.append(f"{loop_seconds / request_seconds:.2f}")

    app_row = dict(zip(web_apps.HEADER, web_apps.measure_app(app, app_folder, effort), strict=True))
    row += [app_row[column] for column in _APP_COLUMNS]

    copies = max(1, round(SCORING_SECONDS / loop_seconds))
    write_records(case, copies)
    seconds = alternate({"score": partial(run_score, case), "script": lambda: run_script(case)[0]}, 1)
    row += [f"{copies * RECORDS:,}", f"{seconds['score'][0]:.1f}", f"{seconds['script'][0]:.1f}"]
    row.append(f"{ratio(seconds['script'], seconds['score']):.2f}")
    progress(" | ".join(row))
    return row


def measure_unseen_interfaces(effort: Effort) -> Report:
    """Measure the selected projects."""
    with tempfile.TemporaryDirectory() as scratch:
        models = Path(os.environ.get("MODELS") or scratch).resolve()
        saved = []
        for project in select_projects(PROJECTS):
            app = web_apps.App(f"{project.name}-app", project.module, "Flask")
            if not (models / app.name / SAVE_REPORT).exists():
                web_apps.save_app(app, models / app.name)
            saved.append((provide_project(project, models), app, models / app.name))
        if os.environ.get("BUILD"):
            sys.exit()
        rows = [measure_interfaces(*each, effort) for each in saved]
    method = (
        "The projects are those of unseen_projects.md, and each ratio is the speedup over their own code, which has "
        f"one thread in each library. One client posts {RECORDS} records in a request to a plain `up` that has loaded "
        f"its engines, with the median of {effort.rounds} after a warm-up. The own loop calls the function for the "
        "same records in one process, without a server. The apps are measured as in web_apps.md. `score` starts with "
        "an empty cache, and reads and writes JSON Lines, as the script around the function does. Both run once, and "
        "their times are those from the start of Python to its exit."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    main(measure_unseen_interfaces, seconds=2, rounds=2)
