"""Flask and FastAPI apps after `ensemblectl save --app`, beside the same apps under gunicorn and uvicorn.

Environment variables: ONLY names some apps, MODELS is a folder that keeps them between runs, and BUILD only saves them.
WORKERS is the number of processes on both sides, by default one for each core.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

import yaml

from benchmarks.harness.common import Effort, Report, cores, main, progress
from benchmarks.harness.engine_calls import require_engine_calls
from benchmarks.harness.load import Load, Target, wrk
from benchmarks.harness.memory import measure_pss
from benchmarks.harness.peer import ONE_THREAD
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import Server, ask, free_port, hide_thread_variables, start_up
from benchmarks.workloads.breadth import CHECKED_RECORDS, is_same_result
from benchmarks.workloads.projects import SAVE_REPORT, train_project

_CONNECTIONS = 32
_WAITING_CONNECTIONS = 128
_WARM_SECONDS = 1.5
_START_SECONDS = 600
_WAIT_MS = 10
_WORKERS = int(os.environ.get("WORKERS") or len(cores()))

_FLASK = """
from flask import Flask, request
from service import load_service

app = Flask(__name__)
service = load_service()

@app.post("/predict")
def predict():
    return service.predict(request.get_json())
"""
_FASTAPI = """
from contextlib import asynccontextmanager
from fastapi import FastAPI, Request
from service import load_service

@asynccontextmanager
async def lifespan(app):
    app.state.service = load_service()
    yield

app = FastAPI(lifespan=lifespan)

@app.post("/predict")
{keyword} predict(record: dict, request: Request):
    return request.app.state.service.predict(record)
"""
_WAITING = """
import os
from contextlib import asynccontextmanager
import aiohttp
from fastapi import FastAPI, Request
from service import load_service

service = load_service()

@asynccontextmanager
async def lifespan(app):
    async with aiohttp.ClientSession(os.environ["FEATURE_STORE"]) as app.state.store:
        yield

app = FastAPI(lifespan=lifespan)

@app.post("/predict")
async def predict(record: dict, request: Request):
    async with request.app.state.store.get("/") as response:
        return service.predict(record | await response.json())
"""
_FLASK_WAITING = """
import os
import urllib3
from flask import Flask, request
from service import load_service

app = Flask(__name__)
service = load_service()
store = urllib3.PoolManager(maxsize=64)

@app.post("/predict")
def predict():
    return service.predict(request.get_json() | store.request("GET", os.environ["FEATURE_STORE"]).json())
"""
_FEATURE_STORE = f"""
import asyncio, sys
from aiohttp import web

async def look_up(request):
    await asyncio.sleep({_WAIT_MS / 1000})
    return web.json_response({{}})

app = web.Application()
app.router.add_get("/", look_up)
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), access_log=None)
"""
_SOURCES = {
    "Flask": _FLASK,
    "FastAPI": _FASTAPI.format(keyword="def"),
    "FastAPI, async": _FASTAPI.format(keyword="async def"),
    "FastAPI, waiting": _WAITING,
    "Flask, waiting": _FLASK_WAITING,
}
HEADER = ("app", "framework", "own server, requests/s", "requests/s", "ratio", "own p99, ms", "p99, ms", "PSS ratio")


@dataclass(frozen=True)
class App:
    """A project of projects.py behind a web framework."""

    name: str
    module: str
    framework: str
    has_engines: bool = True
    threads: int = 1


APPS = (
    App("stack", "tabular_stack", "Flask"),
    App("boosted-stack", "tabular_boosted_stack", "FastAPI"),
    App("two-votes", "tabular_two_votes", "FastAPI, async"),
    App("news", "tabular_news", "Flask"),
    App("five-trees", "tabular_five_trees", "FastAPI"),
    App("eight-models", "tabular_eight_models", "FastAPI"),
    App("columns", "tabular_columns", "Flask"),
    App("folds", "tabular_folds", "Flask"),
    App("stack-threads", "tabular_stack", "Flask", threads=8),
    App("plain-trees-flask", "tabular_five_trees", "Flask", has_engines=False),
    App("plain-trees-fastapi", "tabular_five_trees", "FastAPI", has_engines=False),
    App("scorecard-flask", "web_apps_scorecard", "Flask", has_engines=False),
    App("scorecard-fastapi", "web_apps_scorecard", "FastAPI", has_engines=False),
    App("scorecard-async", "web_apps_scorecard", "FastAPI, async", has_engines=False),
    App("scorecard-waiting", "web_apps_scorecard", "FastAPI, waiting", has_engines=False),
    App("scorecard-threads", "web_apps_scorecard", "Flask, waiting", has_engines=False, threads=8),
)


@contextmanager
def run_feature_store() -> Iterator[None]:
    """Run the service for which one app waits, and name it in the environment."""
    port = free_port()
    os.environ["FEATURE_STORE"] = f"http://127.0.0.1:{port}"
    with closing(Server(["-c", _FEATURE_STORE, str(port)], {})) as server:
        server.first_answer(Target(os.environ["FEATURE_STORE"], {}, b""), _START_SECONDS)
        yield


def save_app(app: App, folder: Path) -> None:
    """Train and save an app. The report of `save` marks the folder as complete."""
    progress(f"{app.name}: training, then `ensemblectl save`")
    source = train_project(app.module, folder)
    (source / "web.py").write_text(_SOURCES[app.framework])
    command = [sys.executable, "-P", "-m", "ensemblectl", "save", f"../{app.name}", "--app", "web:app"]
    command += ["--path", "/predict", "--data", "../sample.jsonl", *([] if app.has_engines else ["--member", "none"])]
    command += ["--threads", str(app.threads)]
    with fresh_profiles(), hide_thread_variables():
        saved = subprocess.run(command, cwd=source, capture_output=True, text=True)
    if saved.returncode:
        raise RuntimeError(f"{app.name}: `save` has failed: {saved.stderr}")
    (folder / SAVE_REPORT).write_text(saved.stderr)


def start_own_server(app: App, source: Path, port: int) -> Server:
    """Run gunicorn or uvicorn without an access log."""
    workers = ["--workers", str(_WORKERS)]
    if app.framework.startswith("Flask"):
        options = ["--chdir", str(source), "-b", f"127.0.0.1:{port}", *workers, "--threads", str(app.threads)]
        return Server(["-m", "gunicorn", *options, "web:app"], ONE_THREAD)
    run = f"import os, uvicorn.main; os.chdir({str(source)!r}); uvicorn.main()"
    return Server(["-c", run, "--port", str(port), "--no-access-log", *workers, "web:app"], ONE_THREAD)


def set_workers(manifest: Path) -> None:
    """Give a saved app as many workers as its own server has."""
    document = yaml.safe_load(manifest.read_text())
    document["spec"].setdefault("serving", {})["transformWorkers"] = _WORKERS
    manifest.write_text(yaml.safe_dump(document))


def await_checked_responses(server: Server, port: int, folder: Path) -> Target:
    """Wait for a server, compare its first responses with the project's own results, and return its requests."""
    lines = (folder / "requests.jsonl").read_text().splitlines()
    bodies = [json.dumps(json.loads(line)["instances"][0]).encode() for line in lines]
    target = Target(f"http://127.0.0.1:{port}/predict", {"Content-Type": "application/json"}, bodies[0], bodies[1:])
    server.first_answer(target, _START_SECONDS)
    expected = json.loads((folder / "expected.json").read_text())
    for body, result in zip(bodies[:CHECKED_RECORDS], expected, strict=True):
        served = json.loads(ask(replace(target, body=body), _START_SECONDS))
        if not is_same_result(served, result):
            raise RuntimeError(f"{target.url} returned {served}, and the project {result}")
    return target


def measure_app(app: App, folder: Path, effort: Effort) -> list[str]:
    """Start both servers, put them under load in turn, and return the app's row."""
    own_port = free_port()
    port = free_port()
    manifest = folder / app.name / "ensemble.yaml"
    set_workers(manifest)
    connections = _WAITING_CONNECTIONS if app.framework.endswith("waiting") else _CONNECTIONS
    own_loads: list[Load] = []
    loads: list[Load] = []
    with (
        fresh_profiles(),
        closing(start_own_server(app, folder / "source", own_port)) as own,
        closing(start_up(manifest, port)) as ours,
    ):
        own_target = await_checked_responses(own, own_port, folder)
        target = await_checked_responses(ours, port, folder)
        for _ in range(effort.rounds):
            loads.append(wrk(target, connections, effort.seconds, _WARM_SECONDS))
            own_loads.append(wrk(own_target, connections, effort.seconds, _WARM_SECONDS))
        memory_ratio = measure_pss(ours.pid) / measure_pss(own.pid)
        (announcement,) = ours.said("Its metrics are at ")
        require_engine_calls(announcement.split()[4].partition("/metrics")[0], manifest)

    ratio = median(load.per_second / other.per_second for load, other in zip(loads, own_loads, strict=True))
    rates = [f"{median(load.per_second for load in side):,.0f}" for side in (own_loads, loads)]
    latencies = [f"{median(load.p99_ms for load in side):.0f}" for side in (own_loads, loads)]
    row = [app.name, app.framework, *rates, f"{ratio:.2f}", *latencies, f"{memory_ratio:.2f}"]
    progress(" | ".join(row))
    return row


def summarize_rows(label: str, rows: Sequence[Sequence[str]]) -> list[list[str]]:
    """Return a group of rows, followed by its median and its lowest ratio."""
    ratios = [float(row[HEADER.index("ratio")]) for row in rows]
    summaries = []
    for name, summarize in (("median", median), ("lowest", min)) if rows else ():
        summaries.append([f"{name} of {len(rows)} {label}", "", "", "", f"{summarize(ratios):.2f}", "", "", ""])
    return [*map(list, rows), *summaries]


def measure_web_apps(effort: Effort) -> Report:
    """Measure the selected apps."""
    names = os.environ.get("ONLY", "").split(",")
    apps = [app for app in APPS if app.name in names] or list(APPS)
    with tempfile.TemporaryDirectory() as scratch, run_feature_store():
        models = Path(os.environ.get("MODELS") or scratch).resolve()
        for app in apps:
            if not (models / app.name / SAVE_REPORT).exists():
                save_app(app, models / app.name)
        if os.environ.get("BUILD"):
            sys.exit()
        rows = {app: measure_app(app, models / app.name, effort) for app in apps}
    table = summarize_rows("with engines", [row for app, row in rows.items() if app.has_engines])
    table += summarize_rows("without", [row for app, row in rows.items() if not app.has_engines])
    method = (
        "The first nine apps have the projects of tabular_projects.py behind `POST /predict`. The others have no "
        "engine: `plain-trees` is `five-trees` with `--member none`, `scorecard` is a product of two NumPy arrays, and "
        f"`scorecard-waiting` and `scorecard-threads` first wait {_WAIT_MS} ms for a service on the same cores. Each "
        "is saved with `ensemblectl save --app`, and served by plain `up` with an empty cache. Its own server is "
        f"gunicorn, or uvicorn with uvloop and httptools. The workers on each side number {_WORKERS}, with 8 threads "
        "if the name has `threads`. The own server has one thread in each library, and "
        f"no access log. After {CHECKED_RECORDS} responses of each are compared with the project's results, wrk posts "
        f"different records over {_CONNECTIONS} connections, or {_WAITING_CONNECTIONS} to a waiting app, from the "
        f"same cores. The servers take turns for {effort.rounds} rounds of {effort.seconds:g} s, each after "
        f"{_WARM_SECONDS} s of warm-up, and the figures are medians. The PSS includes `up` itself."
    )
    return Report(method, HEADER, table)


if __name__ == "__main__":
    main(measure_web_apps, seconds=2, rounds=2)
