"""Requests that change an app's state have the effects that they have under gunicorn and uvicorn with their defaults.

A history is a list of phases. The requests of a phase come from concurrent clients, and commute, so each has one right
response. Between two phases, a worker may be killed, or the server restarted.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import psutil
import pytest

from ensemblectl.running.local.serving import find_free_port
from support.projects import Project
from support.saving import sum_metric
from support.seeds import read_seed
from support.testbed.processes import wait_for
from support.web_apps import BODIES, TARGETS, save_app, serve_own_app, serve_saved_app

pytestmark = pytest.mark.timeout(900)

KILL = "kill"
RESTART = "restart"
CLIENTS = 8
ROUTES = """
    import json, os, secrets
    from pathlib import Path
    import joblib, numpy as np
    from sklearn.ensemble import RandomForestRegressor

    def train(slope, forest=None):
        x = np.random.default_rng(0).normal(size=(100, 2))
        return (forest or RandomForestRegressor(20, random_state=0)).fit(x, slope * x.sum(1))

    model = joblib.load("model.joblib") if Path("model.joblib").exists() else None
    key = secrets.token_hex()
    settings = {"threshold": 0.0}
    jobs = {}

    def predict(body):
        risk = round(float(model.predict(np.array([[body["a"], body["b"]]]))[0]), 3)
        return {"risk": risk, "isHigh": risk > settings["threshold"]}

    def configure(body):
        settings.update(body)

    def retrain(body):
        global model
        model = train(body["slope"], model if body["inPlace"] else None)
        joblib.dump(model, "model.joblib")

    def submit(body):
        jobs[body["name"]] = key

    def poll(body):
        return jobs.get(body["name"]) == key

    def notes(body):
        return sorted(json.loads(Path("notes.json").read_text())) if Path("notes.json").exists() else []

    def note(body):
        Path("notes.json").write_text(json.dumps([*notes(body), body["name"]]))

    def pid(body):
        return os.getpid()
"""
SERVICES = {
    "flask": """
        import flask, routes

        def create_app():
            app = flask.Flask(__name__)
            app.post("/<name>")(lambda name: flask.jsonify(getattr(routes, name)(flask.request.json)))
            return app
    """,
    "fastapi": """
        import threading
        import fastapi, routes

        app = fastapi.FastAPI()
        threading.Thread(target=threading.Event().wait, daemon=True).start()  # as a scheduler, it rules out a fork

        @app.post("/{name}")
        async def call(name: str, body: dict):
            return getattr(routes, name)(body)
    """,
}


def draw_change(rng, kind, names):
    if kind == "configure":
        return [("/configure", {"threshold": rng.uniform(-3, 3)})]
    if kind in ("replace", "refit"):
        return [("/retrain", {"slope": rng.uniform(-5, 5), "inPlace": kind == "refit"})]
    new_names = [f"{rng.getrandbits(32):x}" for _ in range(2 * CLIENTS)]
    names += new_names
    return [(f"/{kind}", {"name": name}) for name in new_names]


def draw_reads(rng, names):
    reads = [("/predict", {"a": rng.gauss(0, 1), "b": rng.gauss(0, 1)}) for _ in range(4 * CLIENTS)]
    reads += [("/poll", {"name": name}) for name in rng.sample(names, min(len(names), 2 * CLIENTS))]
    reads.append(("/notes", {}))
    return rng.sample(reads, len(reads))


def draw_history(rng):
    """Each kind of change comes before the kill, and again before the restart."""
    kinds = ["configure", "replace", "refit", "submit", "note"]
    names = []
    phases = [draw_reads(rng, names)]
    for event in rng.sample([KILL, RESTART], 2):
        for kind in rng.sample(kinds, len(kinds)):
            phases += [draw_change(rng, kind, names), draw_reads(rng, names)]
        phases += [event, draw_reads(rng, names)]
    return phases


def post(server, request):
    path, body = request
    response = server.post(path, json=body)
    return request, response.status_code, response.json() if response.ok else None


def kill_worker(server):
    """Return whether the server is left. That of uvicorn is its worker."""
    pid = server.post("/pid", json={}).json()
    os.kill(pid, signal.SIGKILL)
    if pid == server.process.pid:
        return False
    wait_for(lambda: not psutil.pid_exists(pid), "the end of the worker")
    return True


def replay(history, serve, on_start=lambda server: None):
    """Return the responses of each phase."""
    responses = []
    with ExitStack() as running, ThreadPoolExecutor(CLIENTS) as clients:
        server = None
        for phase in [RESTART, *history]:
            if phase == RESTART or (phase == KILL and not kill_worker(server)):
                running.close()
                server = running.enter_context(serve())
                on_start(server)
            elif phase != KILL:
                responses.append(list(clients.map(partial(post, server), phase)))
    return responses


@pytest.mark.parametrize("framework", list(TARGETS))
def test_random_history_gets_the_responses_of_the_apps_own_server(framework, tmp_path):
    project = Project(tmp_path / "project")
    project.write({"routes.py": ROUTES, "service.py": SERVICES[framework]})
    project.write_records("bodies.jsonl", BODIES)
    project.evaluate("import routes; routes.retrain({'slope': 1, 'inPlace': False})")
    save_app(project, tmp_path / "saved", TARGETS[framework], "--no-verify")
    own_copy = Project(shutil.copytree(project.root, tmp_path / "own"))
    history = draw_history(random.Random(read_seed() or 0))
    addresses = []

    def check_start(server):
        addresses.append((server.metrics_url, server.ui_url))
        if len(addresses) == 1:
            assert all(server.post("/predict", json=body).ok for body in BODIES)
            offered = sum_metric(server.metrics_url, "ensemble_model_calls_total", reason="sample")
            assert offered > 0, "an engine has the first model"

    expected = replay(history, partial(serve_own_app, own_copy, framework))
    serve = partial(serve_saved_app, tmp_path / "saved", port=find_free_port("127.0.0.1"))
    served = replay(history, serve, check_start)

    assert {status for phase in expected for _, status, _ in phase} == {200}
    for number, (ours, own) in enumerate(zip(served, expected, strict=True)):
        assert ours == own, f"phase {number}"
    assert addresses[0] == addresses[1]
