"""Writes a Flask and a FastAPI service with the same routes, and serves them with their own servers and with ours."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import requests
import yaml

from ensemblectl.running.local.serving import find_free_port
from support.projects import Project
from support.testbed.processes import wait_for

BODIES = [{"a": row / 7 - 1, "b": 1 - row / 9} for row in range(16)]

_FLASK = """
    import hashlib, os, sqlite3, threading, time
    import joblib, numpy as np
    from flask import Flask, Response, abort, jsonify, redirect, render_template, request, session, url_for

    def create_app():
        app = Flask(__name__)
        app.secret_key = "for-tests"
        forest, linear = joblib.load("models.joblib")
        database = sqlite3.connect(":memory:")  # it works only in the thread that has opened it

        @app.post("/predict")
        def predict():
            record = request.get_json()
            if "a" not in record:
                return jsonify(problem="a is required"), 400
            row = np.array([[record["a"], record["b"]]], float)
            return jsonify(risk=round(float(forest.predict(row)[0] + linear.predict(row)[0]), 4))

        @app.route("/echo/<path:rest>", methods=["GET", "POST", "PUT", "PATCH", "DELETE"])
        def echo(rest):
            return jsonify(
                method=request.method, rest=rest, query=list(request.args.items(multi=True)), cookies=request.cookies,
                headers=sorted(request.headers.items()), body=hashlib.sha256(request.get_data()).hexdigest(),
                url=request.url, client=request.remote_addr,
            )

        @app.post("/form")
        def form():
            files = {name: [file.filename, len(file.read())] for name, file in request.files.items()}
            return jsonify(fields=list(request.form.items(multi=True)), files=files)

        @app.get("/status/<int:code>")
        def status(code):
            return Response(f"status {code}", code, [("X-Twice", "a"), ("X-Twice", "b")])

        @app.get("/login")
        def login():
            response = redirect(url_for("page", name="Ann", _external=True))
            response.set_cookie("first", "1")
            response.set_cookie("second", "2", httponly=True)
            return response

        @app.get("/page")
        def page():
            return render_template("page.html", name=request.args.get("name"))

        @app.get("/stream")
        def stream():
            count, size, pause = (float(request.args.get(name, 0)) for name in ("count", "size", "pause"))
            mark = request.args.get("mark")

            def generate():
                sent = 0
                try:
                    for sent in range(int(count)):
                        yield f"{sent}\\n".ljust(int(size), ".")
                        time.sleep(pause)
                finally:
                    if mark:
                        open(mark, "w").write(str(sent))

            return Response(generate(), mimetype="text/event-stream")

        @app.get("/sleep")
        def sleep():
            time.sleep(float(request.args["seconds"]))
            return "slept"

        arrivals = []

        @app.get("/meet")
        def meet():
            arrivals.append(threading.get_ident())
            while len(arrivals) < int(request.args["count"]):
                time.sleep(0.01)
            return jsonify(threads=len(set(arrivals)), multithread=request.environ["wsgi.multithread"])

        @app.get("/after")
        def after():
            mark, seconds = request.args["mark"], float(request.args["seconds"])
            response = Response(str(os.getpid()))
            response.call_on_close(lambda: (time.sleep(seconds), open(mark, "w").close()))
            return response

        @app.before_request
        def check_host():
            if request.host == "stranger":
                abort(400)

        @app.get("/crash")
        def crash():
            os.abort()

        @app.get("/error")
        def error():
            raise KeyError("a private detail")

        @app.get("/count")
        def count():
            return jsonify(database.execute("select 1 + 1").fetchone())

        for path in ("/health", "/invocations", "/openapi.json", "/metrics", "/v2/health/live"):
            app.add_url_rule(path, path, lambda path=path: f"the app's {path}", methods=["GET", "POST"])
        return app
"""

_FASTAPI = """
    import asyncio, hashlib, os, time
    from contextlib import asynccontextmanager
    import joblib, numpy as np
    from fastapi import BackgroundTasks, FastAPI, Request, Response, WebSocket
    from fastapi.responses import PlainTextResponse, RedirectResponse, StreamingResponse
    from fastapi.staticfiles import StaticFiles
    from fastapi.templating import Jinja2Templates
    from pydantic import BaseModel

    def log(event):
        if "EVENTS" in os.environ:
            with open(os.environ["EVENTS"], "a") as file:
                print(event, os.getpid(), file=file)

    @asynccontextmanager
    async def lifespan(app):
        log("startup")
        yield {"models": joblib.load("models.joblib")}
        log("shutdown")

    app = FastAPI(lifespan=lifespan)
    app.mount("/static", StaticFiles(directory="static"))
    templates = Jinja2Templates("templates")

    class Record(BaseModel):
        a: float
        b: float

    @app.post("/predict")
    def predict(record: Record, request: Request):
        forest, linear = request.state.models
        row = np.array([[record.a, record.b]])
        return {"risk": round(float(forest.predict(row)[0] + linear.predict(row)[0]), 4)}

    @app.post("/predict-in-loop")
    async def predict_in_loop(record: Record, request: Request):
        return predict(record, request)

    @app.api_route("/echo/{rest:path}", methods=["GET", "POST", "PUT", "PATCH", "DELETE"], include_in_schema=False)
    async def echo(rest: str, request: Request):
        return {
            "method": request.method, "rest": rest, "query": request.query_params.multi_items(),
            "cookies": request.cookies, "headers": request.headers.items(), "url": str(request.url),
            "body": hashlib.sha256(await request.body()).hexdigest(), "client": request.client.host,
        }

    @app.post("/form")
    async def form(request: Request):
        fields = (await request.form()).multi_items()
        return [[name, value if isinstance(value, str) else [value.filename, value.size]] for name, value in fields]

    @app.get("/status/{code}")
    def status(code: int):
        response = Response(b"" if code in (204, 304) else f"status {code}", code)
        response.raw_headers += [(b"x-twice", b"a"), (b"x-twice", b"b")]
        return response

    @app.get("/login")
    def login(request: Request):
        response = RedirectResponse(request.url_for("page").include_query_params(name="Ann"))
        response.set_cookie("first", "1")
        response.set_cookie("second", "2", httponly=True)
        return response

    @app.get("/page")
    def page(request: Request, name: str = ""):
        return templates.TemplateResponse(request, "page.html", {"name": name})

    @app.get("/stream")
    def stream(count: int, size: int = 0, pause: float = 0, mark: str = ""):
        async def generate():
            sent = 0
            try:
                for sent in range(count):
                    yield f"{sent}\\n".ljust(size, ".")
                    await asyncio.sleep(pause)
            finally:
                if mark:
                    open(mark, "w").write(str(sent))

        return StreamingResponse(generate(), media_type="text/event-stream")

    @app.get("/sleep")
    async def sleep(seconds: float):
        await asyncio.sleep(seconds)
        return PlainTextResponse("slept")

    arrivals = []

    @app.get("/meet")
    async def meet(count: int):
        arrivals.append(None)
        while len(arrivals) < count:
            await asyncio.sleep(0.01)

    @app.get("/block")
    async def block():
        time.sleep(3600)

    @app.get("/later")
    def later(tasks: BackgroundTasks):
        tasks.add_task(log, "background")

    @app.get("/after")
    def after(mark: str, seconds: float, tasks: BackgroundTasks, blocks: bool = False):
        def work():
            time.sleep(seconds)
            open(mark, "w").close()

        async def work_in_loop():
            work()

        tasks.add_task(work_in_loop if blocks else work)
        return os.getpid()

    @app.get("/quiet")
    def quiet():
        async def generate():
            yield await asyncio.sleep(3600)

        return StreamingResponse(generate(), media_type="text/event-stream")

    @app.get("/too-long")
    def too_long():
        return Response(b"longer", headers={"Content-Length": "4"})

    @app.get("/crash")
    def crash():
        os.abort()

    @app.get("/error")
    def error():
        raise KeyError("a private detail")

    @app.websocket("/socket")
    async def socket(connection: WebSocket):
        await connection.accept()

    for path in ("/health", "/invocations", "/metrics", "/v2/health/live"):
        endpoint = lambda request, path=path: PlainTextResponse(f"the app's {path}")
        app.add_route(path, endpoint, methods=["GET", "POST"])
"""
TARGETS = {"flask": "service:create_app()", "fastapi": "service:app"}


def write_service(root: Path, framework: str, *, slope: float = 1.0) -> Project:
    """Write, or retrain, a service with a forest and a linear model, a template and static files."""
    project = Project(root)
    project.write(
        {
            "service.py": {"flask": _FLASK, "fastapi": _FASTAPI}[framework],
            "templates/base.html": "<link href='/static/css/site.css'>{% block body %}{% endblock %}",
            "templates/page.html": "{% extends 'base.html' %}{% block body %}Hello, {{ name }}{% endblock %}",
            "static/css/site.css": "body { color: teal; }\n" * 10_000,
        }
    )
    project.write_records("bodies.jsonl", BODIES)
    project.evaluate(
        f"""
        import joblib, numpy as np
        from sklearn.ensemble import RandomForestRegressor
        from sklearn.linear_model import Ridge

        x = np.random.default_rng(0).normal(size=(100, 2))
        y = {slope} * x.sum(1)
        joblib.dump([RandomForestRegressor(20, random_state=0).fit(x, y), Ridge().fit(x, y)], "models.joblib")
        """
    )
    return project


def try_save_app(project: Project, folder: Path, target: str, *options: str, data="bodies.jsonl", path="/predict"):
    arguments = ["save", folder, "--app", target, "--path", path, "--data", data, *options]
    return project.run("-P", "-m", "ensemblectl", *arguments)


def save_app(project: Project, folder: Path, target: str, *options: str, **arguments: str) -> str:
    """Run `ensemblectl save`, and return its report."""
    done = try_save_app(project, folder, target, *options, **arguments)
    assert done.returncode == 0, done.stderr
    return done.stderr


def copy_with_settings(saved: Path, root: Path, *, app: dict | None = None, **settings) -> Path:
    """Copy a saved folder, with further fields of its spec and of `options.app`."""
    folder = shutil.copytree(saved, root / "saved")
    manifest = yaml.safe_load((folder / "ensemble.yaml").read_text())
    manifest["spec"] |= settings
    manifest["spec"]["transforms"][0]["options"]["app"] |= app or {}
    (folder / "ensemble.yaml").write_text(yaml.safe_dump(manifest))
    return folder


@dataclass
class Server:
    """A server on a loopback port."""

    port: int
    log: Path
    process: subprocess.Popen

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def metrics_url(self) -> str:
        return re.search(r"metrics are at (\S+)/metrics", self.log.read_text())[1]

    @property
    def ui_url(self) -> str:
        return re.search(r"web UI at (\S+)", self.log.read_text())[1]

    def get(self, path: str, **arguments) -> requests.Response:
        return requests.get(self.url + path, timeout=120, **arguments)

    def post(self, path: str, **arguments) -> requests.Response:
        return requests.post(self.url + path, timeout=120, **arguments)

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), timeout=120)


@contextmanager
def _run_server(arguments: list[str], port: int, log: Path, ready: str, **options) -> Iterator[Server]:
    with log.open("w") as file:
        process = subprocess.Popen([sys.executable, "-m", *arguments], stdout=file, stderr=file, **options)

    def is_ready() -> bool:
        assert process.poll() is None, log.read_text()
        return ready in log.read_text()

    with process:
        try:
            wait_for(is_ready, "the server")
            yield Server(port, log, process)
        finally:
            process.terminate()


def serve_saved_app(folder: Path, *options: str, variables: dict[str, str] | None = None, port: int | None = None):
    """Run `up`."""
    port = port or find_free_port("127.0.0.1")
    arguments = ["ensemblectl", "up", str(folder / "ensemble.yaml"), "--port", str(port), *options]
    return _run_server(arguments, port, folder.with_suffix(".log"), "  curl", env=os.environ | (variables or {}))


def serve_own_app(project: Project, framework: str):
    """Run gunicorn or uvicorn."""
    port = find_free_port("127.0.0.1")
    arguments, ready = {
        "flask": (["gunicorn", "--bind", f"127.0.0.1:{port}", "--no-control-socket"], "Booting worker"),
        "fastapi": (["uvicorn", "--port", str(port)], "Uvicorn running"),
    }[framework]
    return _run_server(
        [*arguments, TARGETS[framework]], port, project.root.with_suffix(".log"), ready, cwd=project.root
    )
