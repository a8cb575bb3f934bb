"""`save --app` posts the sample in the form that an app expects, and a wrong attempt names the right one."""

from __future__ import annotations

import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pandas
import pytest
import requests

import ensemblectl
from ensemblectl.saving.errors import SaveError
from support.projects import Project
from support.saving import read_spec
from support.testbed.processes import wait_for
from support.web_apps import BODIES, TARGETS, save_app, serve_saved_app, write_service

pytestmark = pytest.mark.timeout(1200)

FORMS = """
    import os
    from flask import Flask, abort, request

    app = Flask(__name__)

    @app.post("/predict")
    def predict():
        if request.headers.get("X-Api-Key") != os.environ.get("SERVICE_KEY"):
            abort(403, "wrong key")
        if request.files:
            return {"size": len(request.files["photo"].read()), "scale": int(request.form["scale"])}
        if request.form:
            return f"<p>{float(request.form['a']) * 2}</p>"
        if request.mimetype == "text/csv":
            return str(sum(map(float, request.get_data(as_text=True).split(","))))
        return [row["a"] for row in request.get_json()]

    @app.get("/lookup")
    def lookup():
        return {"twice": 2 * float(request.args["a"]), "unit": request.args["unit"]}
"""


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"service.py": FORMS, "rows.csv": "1,2\n3,4.5\n", "a.jpg": "x" * 9, "b.jpg": "x" * 20})
    project.write_records("fields.jsonl", BODIES[:4])
    project.write_records("lists.jsonl", [BODIES[:1], BODIES[1:4]])
    project.write_records("uploads.jsonl", [{"photo": "a.jpg", "scale": 1}, {"photo": "b.jpg", "scale": 2}])
    return project


@pytest.mark.parametrize(
    ("data", "content_type", "records"),
    [
        ("lists.jsonl", "application/json", 2),
        ("fields.jsonl", "application/x-www-form-urlencoded", 4),
        pytest.param("uploads.jsonl", "multipart/form-data", 2, marks=pytest.mark.slow),
        pytest.param("rows.csv", "text/csv", 2, marks=pytest.mark.slow),
    ],
)
def test_sample_is_posted_in_its_media_type(project, tmp_path, data, content_type, records):
    report = save_app(
        project, tmp_path / "saved", "service:app", "--header", f"Content-Type: {content_type}", data=data
    )
    assert f"the server matches plain Python on {records} records" in report


@pytest.mark.parametrize("data", ["fields.jsonl", "queries.txt"])
def test_sample_of_a_get_route_is_sent_as_queries(project, tmp_path, data):
    project.write({"queries.txt": "a=1&b=x y\n?a=2.5\n"})
    arguments = {"app": "service:app", "path": "/lookup?unit=m", "project": project.root, "verify": False}
    report = ensemblectl.save(tmp_path / "saved", method="get", data=project.root / data, **arguments)
    assert [output["name"] for output in read_spec(report.manifest)["transforms"][0]["options"]["outputs"]] == [
        "twice",
        "unit",
    ]


def test_credential_of_a_header_is_a_variable_and_is_not_stored(project, tmp_path, monkeypatch):
    monkeypatch.setenv("SERVICE_KEY", "s3cr3t-0f-the-service")
    arguments = {
        "app": "service:app",
        "path": "predict",
        "data": [BODIES[:2]],
        "project": project.root,
        "verify": False,
    }
    with pytest.raises(SaveError, match=r"POST /predict has got the status 403: .*wrong key"):
        ensemblectl.save(tmp_path / "saved", **arguments)
    with pytest.raises(SaveError, match=r"would hold the value of x-api-key; name an environment variable"):
        ensemblectl.save(tmp_path / "saved", headers={"X-Api-Key": "s3cr3t-0f-the-service"}, **arguments)

    report = ensemblectl.save(tmp_path / "saved", headers={"X-Api-Key": "$SERVICE_KEY"}, **arguments)
    assert "s3cr3t" not in report.manifest.read_text()
    options = read_spec(report.manifest)["transforms"][0]["options"]
    assert options["app"] == {"path": "/predict", "headers": {"x-api-key": "$SERVICE_KEY"}}
    assert options["requiredVariables"] == ["SERVICE_KEY"]


VIEWS = """
    import fastapi, flask
    from contextlib import asynccontextmanager

    web = flask.Flask(__name__)
    api = fastapi.FastAPI()
    count = 3

    @web.post("/v1/score")
    def score():
        return flask.request.get_json()

    @api.post("/rank")
    async def rank(request: fastapi.Request):
        return await request.json()

    @api.post("/slash/")
    def slash(record: dict):
        return record

    @web.get("/lookup")
    def lookup():
        return {}

    public = flask.Flask("public")
    public.config["TRUSTED_HOSTS"] = ["api.example.com"]
    demo = type("Blocks", (), {"__module__": "gradio.blocks", "__call__": lambda *inputs: None})()

    def django_view(request):
        return request.body

    @asynccontextmanager
    async def lifespan(app):
        raise OSError("no weights")
        yield

    def create_app(name, *, fails):
        return fastapi.FastAPI(title=name, lifespan=lifespan if fails else None)
"""


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"predict": "views:score"}, "got a view of a web app.*--app views:web --path /v1/score --data"),
        ({"predict": "views:rank"}, "got a view of a web app.*--app views:api --path /rank --data"),
        ({"predict": "views:web"}, "got a web app.*--app views:web --path"),
        ({"predict": "views:django_view"}, "got a view of a web app.*--app MODULE:APP"),
        ({"app": "views:web"}, "--app needs --path"),
        ({"app": "views:app", "path": "/rank"}, "views has no `app`; its web apps: web, api"),
        ({"app": "views:web", "path": "/lookup"}, "status 405: 405 Method Not Allowed [^<]*pass --method GET$"),
        ({"app": "views:web", "path": "/lookup", "method": "PUT"}, "--method: got 'PUT', expected GET or POST"),
        ({"app": "views:public", "path": "/"}, "status 400: [^<]*pass --header 'Host: NAME'"),
        ({"app": "views:demo", "path": "/"}, "^app: got a UI of Gradio.*--predict"),
        ({"app": "page:app", "path": "/"}, "^app: got a UI of Streamlit.*--predict"),
        ({"app": "views:count", "path": "/rank"}, "views:count is a int, expected a WSGI or an ASGI app"),
        ({"app": "views", "path": "/rank"}, "views has no `application`; its web apps: web, api"),
        ({"app": "views:api", "path": "/score"}, "^the app fails .* POST /score has got the status 404"),
        ({"app": "views:api", "path": "/slash"}, "redirected to http://localhost/slash/; pass that as --path"),
        ({"app": "views:api", "path": "/rank", "headers": {"Token": "$NO_SUCH_KEY"}}, "NO_SUCH_KEY is not set"),
        (
            {"app": "views:create_app('a', fails=True)", "path": "/"},
            "startup of the app has failed: OSError: no weights",
        ),
    ],
)
def test_wrong_attempt_names_the_cause_and_the_right_command(tmp_path, arguments, message):
    Project(tmp_path / "project").write({"views.py": VIEWS, "page.py": "import streamlit as st"})
    with pytest.raises(SaveError, match=message) as raised:
        ensemblectl.save(tmp_path / "saved", data=BODIES[:2], project=tmp_path / "project", **arguments)
    assert "\n" not in str(raised.value)


def test_live_view_leads_to_the_app(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"views.py": VIEWS})
    done = project.run(
        "-c", "import ensemblectl, views; ensemblectl.save('saved', predict=views.score, data=[{'a': 1}])"
    )
    assert "--app views:web --path /v1/score" in done.stderr


def test_side_effect_is_seen_in_the_thread_of_a_handler(tmp_path):
    project = Project(tmp_path / "project")
    source = """
        from fastapi import BackgroundTasks, FastAPI

        app = FastAPI()
        audit = open("audit.txt", "a", buffering=1)

        @app.post("/predict")
        def predict(record: dict, tasks: BackgroundTasks):
            tasks.add_task(audit.write, f"{record}\\n")
            return {"risk": record["a"]}
        """
    project.write({"service.py": source})
    project.write_records("bodies.jsonl", BODIES)
    report = save_app(project, tmp_path / "saved", "service:app", "--no-verify")
    assert "the app writes the file audit.txt" in report
    assert "function" not in report
    assert "predict" not in report
    assert read_spec(tmp_path / "saved/ensemble.yaml")["transforms"][0]["options"]["sideEffects"]


def test_long_name_of_a_file_in_the_settings_is_no_secret(tmp_path):
    project = Project(tmp_path / "project")
    name = "weights/the_scale_of_the_second_model_of_this_year.txt"
    source = """
        import pathlib
        from starlette.applications import Starlette
        from starlette.config import Config
        from starlette.responses import JSONResponse
        from starlette.routing import Route

        scale = float(pathlib.Path(Config(".env")("SCALE_FILE")).read_text())
        app = Starlette(routes=[Route("/predict", lambda request: JSONResponse(scale), methods=["POST"])])
        """
    project.write({"service.py": source, name: "2", ".env": f"SCALE_FILE=./{name}\n"})
    arguments = {"app": "service:app", "path": "/predict", "data": BODIES[:2], "project": project.root}
    report = ensemblectl.save(tmp_path / "saved", verify=False, **arguments)
    assert report.project[0].startswith("stored 3 files")


LIBRARY_APP = """
    import os, pathlib, time

    scale = float(pathlib.Path(os.environ["SCALE_FOLDER"], "scale.txt").read_text())
    offset = float(pathlib.Path(os.environ["OFFSET_URI"].removeprefix("file://")).read_text())

    def application(environ, start_response):
        start_response("200 OK", [("X-Time", str(time.time()))])
        return [str(scale * float(environ["wsgi.input"].read()) + offset).encode()]
"""


def test_app_of_a_library_finds_its_files_by_the_stored_variables(tmp_path):
    library = Project(tmp_path / "site-packages")
    library.write({"scoring_server.py": LIBRARY_APP})
    project = Project(tmp_path / "project")
    project.write({"weights/scale.txt": "2", "offset.txt": "1", "rows.txt": "1\n2\n"})
    locations = {"SCALE_FOLDER": "weights", "OFFSET_URI": (project.root / "offset.txt").as_uri()}
    project.variables = {"PYTHONPATH": str(library.root), **locations}
    options = ("--header", "Content-Type: text/plain", "--no-verify")
    report = save_app(project, tmp_path / "saved", "scoring_server", *options, data="rows.txt")
    assert "variables with a default in the manifest: OFFSET_URI, SCALE_FOLDER" in report
    assert "the app or a library reads the clock" in report

    shutil.rmtree(project.root)
    with serve_saved_app(tmp_path / "saved", variables={"PYTHONPATH": str(library.root)}) as server:
        assert server.post("/predict", data="5").json() == 11


@pytest.mark.parametrize("service", ["flask"], indirect=True)
def test_commands_take_the_manifest_of_an_app_but_not_its_url(service, tmp_path):
    manifest = service.folder / "ensemble.yaml"

    def run(*arguments):
        return service.project.run("-P", "-m", "ensemblectl", *arguments)

    with serve_saved_app(service.folder) as server:
        expected = [server.post("/predict", json=body).json()["risk"] for body in BODIES]
        attempts = [("bench", server.url), ("bench", manifest), ("predict", server.url, "--data", "bodies.jsonl")]
        for arguments in attempts:
            done = run(*arguments)
            assert done.returncode != 0
            (line,) = done.stderr.splitlines()
            assert "pass its manifest to `predict` or `score`" in line

    predicted = run("predict", manifest, "--data", "bodies.jsonl", "-o", "json")
    assert json.loads(predicted.stdout)["outputs"]["risk"] == expected
    scored = run("score", manifest, "--data", "bodies.jsonl", "--out", tmp_path / "scores")
    assert scored.returncode == 0, scored.stderr
    assert pandas.read_parquet(tmp_path / "scores")["risk"].tolist() == expected
    assert run("verify", manifest).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("framework", list(TARGETS))
def test_analysis_passes_a_retraining_and_rejects_a_wrong_one_without_a_failed_request(tmp_path, framework):
    folder = tmp_path / "saved"

    def save(slope):
        project = write_service(tmp_path / "project", framework, slope=slope)
        settings = {"spec": {"rollout": {"analysis": {"minRows": 50}}}}
        arguments = {"app": TARGETS[framework], "path": "/predict", "data": BODIES, "project": project.root}
        return ensemblectl.save(folder, manifest=settings, verify=False, **arguments)

    def send_until_stopped(server):
        statuses = set()
        while not stop.is_set():
            statuses.update(server.post("/predict", json=body).status_code for body in BODIES)
            statuses.add(server.get("/page").status_code)
        return statuses

    save(1.0)
    stop = threading.Event()
    with serve_saved_app(folder, "--watch") as server, ThreadPoolExecutor(2) as clients:
        first = server.post("/predict", json=BODIES[15]).json()["risk"]
        sending = [clients.submit(send_until_stopped, server) for _ in range(2)]
        endless = server.get("/stream?count=1000000&pause=0.1", stream=True) if framework == "fastapi" else None
        try:
            assert save(1.005).restart_cause == ""
            wait_for(lambda: "revision 2 is serving" in server.log.read_text(), "the update", seconds=400)
            second = server.post("/predict", json=BODIES[15]).json()["risk"]
            assert second != first
            save(-30.0)
            wait_for(lambda: "revision 3 is rejected" in server.log.read_text(), "the analysis", seconds=400)
        finally:
            stop.set()
        if endless is not None:  # it would have kept the first version, and with it the workers of the third
            with pytest.raises(requests.exceptions.ChunkedEncodingError):
                endless.content  # noqa: B018
        assert [future.result() for future in sending] == [{200}, {200}]
        assert server.post("/predict", json=BODIES[15]).json()["risk"] == second
