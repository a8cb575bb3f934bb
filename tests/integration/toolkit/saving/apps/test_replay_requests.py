"""`verify --requests` compares a saved app with the same app under gunicorn or uvicorn."""

from __future__ import annotations

import json

import pytest

from support.web_apps import BODIES, serve_own_app, write_service

pytestmark = pytest.mark.timeout(1200)

PREDICTIONS = [{"path": "/predict", "json": body} for body in [*BODIES[:4], {"b": 1}]]


def replay(service, tmp_path, url, lines, *options):
    file = tmp_path / "requests.jsonl"
    file.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    arguments = ["verify", service.folder / "ensemble.yaml", "--requests", file, "--expected", url, *options]
    return service.project.run("-P", "-m", "ensemblectl", *arguments)


def test_saved_app_matches_its_own_server_on_the_allowed_routes(service, tmp_path):
    mark = service.project.root / "mark.txt"
    others = ["/login", "/page?name=Ann", "/missing", "/stream?count=2&mark=mark.txt"]
    lines = [*PREDICTIONS, *({"path": path} for path in others)]
    with serve_own_app(service.project, service.framework) as old:
        rejected = replay(service, tmp_path, old.url, lines)
        assert rejected.returncode != 0
        assert "--allow 'GET /login'" in rejected.stderr
        assert not mark.exists()
        done = replay(service, tmp_path, old.url, lines, "--allow", "GET *")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "9 of 9 responses match" in done.stdout
    assert not (service.folder / "written/mark.txt").exists()
    mark.unlink()


@pytest.mark.parametrize("service", ["flask"], indirect=True)
def test_service_with_another_model_is_a_mismatch(service, tmp_path):
    with serve_own_app(write_service(tmp_path / "old", "flask", slope=2), "flask") as old:
        done = replay(service, tmp_path, old.url, PREDICTIONS[2:], "-o", "json")
    assert done.returncode == 79, done.stderr
    differences = json.loads(done.stdout)["differences"]
    assert [(each["line"], each["route"]) for each in differences] == [(1, "POST /predict"), (2, "POST /predict")]
    assert "'risk' was" in differences[0]["cause"]
