"""`save` adds no row to a project's own files, and a saved app finds the rows that they had."""

from __future__ import annotations

import json
import sqlite3
import threading
from contextlib import closing

import pytest
import yaml

import ensemblectl
from ensemble_runtime.config.transforms.functions import REPLICA_VARIABLE, FunctionsOptions
from ensemble_runtime.errors import ModelUnavailableError
from ensemble_runtime.programs.functions.process.surroundings import Surroundings
from ensemblectl.saving.checking import namespaces
from support.projects import Project
from support.web_apps import serve_saved_app

pytestmark = pytest.mark.timeout(900)

SERVICE = """
    import json, logging, os, pathlib, sqlite3, subprocess
    from flask import Flask, request

    app = Flask(__name__)
    logging.basicConfig(filename="service.txt", level="INFO")
    if not os.path.exists("weights.bin"):
        pathlib.Path("weights.bin").write_bytes(b"2")
    weight = int(pathlib.Path("weights.bin").read_bytes())

    def read_table():
        return [row for (row,) in sqlite3.connect("app.db").execute("select customer from predictions")]

    @app.post("/predict")
    def predict():
        customer = request.json["customer"]
        logging.info(customer)
        for name in ("predictions.csv", "new.csv"):
            with open(name, "a") as file:
                print(customer, file=file)
        with sqlite3.connect("app.db") as database:
            database.execute("insert into predictions values (?)", [customer])
        seen = json.loads(pathlib.Path("seen.json").read_text())
        pathlib.Path("seen.draft").write_text(json.dumps([*seen, customer]))
        os.replace("seen.draft", "seen.json")
        subprocess.run(f"echo {customer} >> child.txt", shell=True, check=True)
        return {"score": weight * len(customer)}

    @app.get("/history")
    def history():
        return [open("predictions.csv").read().split(), read_table(), json.load(open("seen.json"))]
"""
SAMPLE = [{"customer": f"sample-{row}"} for row in range(4)]


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"service.py": SERVICE, "seen.json": '["old"]'})
    project.write(dict.fromkeys(["predictions.csv", "service.txt", "child.txt"], "old\n"))
    with closing(sqlite3.connect(project.root / "app.db")) as database:
        database.executescript("create table predictions (customer); insert into predictions values ('old')")
    return project


def save(project, folder):
    return ensemblectl.save(folder, app="service:app", path="/predict", data=SAMPLE, project=project.root, verify=False)


def list_files_with_sample(project):
    files = [path for path in project.root.iterdir() if path.is_file()]
    return sorted(path.name for path in files if b"sample-" in path.read_bytes())


def test_sample_leaves_no_row_and_the_old_service_and_the_saved_app_lose_none(project, tmp_path):
    is_saved = threading.Event()
    live_rows = []

    def run_old_service():
        while not is_saved.wait(0.05):
            live_rows.append(f"live-{len(live_rows)}")
            with (project.root / "predictions.csv").open("a") as file:
                print(live_rows[-1], file=file)

    old_service = threading.Thread(target=run_old_service)
    old_service.start()
    try:
        report = save(project, tmp_path / "saved")
    finally:
        is_saved.set()
        old_service.join()
    assert list_files_with_sample(project) == []
    assert (project.root / "predictions.csv").read_text().split() == ["old", *live_rows]
    assert any("earlier rows" in line and "predictions.csv" in line for line in report.project)
    assert "left out, logs: service.txt" in report.project

    with serve_saved_app(tmp_path / "saved") as server:
        assert server.post("/predict", json={"customer": "new"}).json() == {"score": 6}
        lines, table, seen = server.get("/history").json()
    assert [line for line in lines if line not in live_rows] == table == seen == ["old", "new"]


def test_without_an_overlay_python_adds_no_row_and_any_other_write_is_reported(project, tmp_path, monkeypatch):
    (tmp_path / "denied.py").write_text("raise SystemExit('unshare: Operation not permitted')")
    monkeypatch.setattr(namespaces, "__file__", str(tmp_path / "denied.py"))
    report = save(project, tmp_path / "saved")
    assert list_files_with_sample(project) == ["child.txt"]
    assert json.loads((project.root / "seen.json").read_text()) == ["old"]
    (warning,) = [warning for warning in report.warnings if "overlay" in warning]
    assert "has written child.txt in" in warning
    assert "Operation not permitted" in warning
    written = "app.db, child.txt, new.csv, predictions.csv, seen.json"
    assert written in str(report)


def test_replica_without_a_volume_rejects_the_files_that_other_routes_write(project, tmp_path, monkeypatch):
    feedback = """
        import sqlite3
        from flask import Flask, request

        app = Flask(__name__)

        @app.post("/predict")
        def predict():
            return {"score": len(request.json["customer"])}

        @app.post("/feedback")
        def feedback():
            with open("predictions.csv", "a") as file, sqlite3.connect("app.db") as database:
                print(request.json, file=file)
                database.execute("insert into predictions values (?)", [request.json])
    """
    project.write({"service.py": feedback})
    save(project, tmp_path / "saved")
    (transform,) = yaml.safe_load((tmp_path / "saved/ensemble.yaml").read_text())["spec"]["transforms"]
    options = FunctionsOptions.model_validate(transform["options"])
    assert options.writable_paths == ("app.db", "predictions.csv")

    monkeypatch.setenv(REPLICA_VARIABLE, "pod")
    with pytest.raises(ModelUnavailableError, match=r"writablePaths: app\.db"):
        Surroundings.from_options(options)
    assert Surroundings.from_options(options.model_copy(update={"discard_writes": True})).may_lose
