"""A saved project is scored, pushed and retrained like any other folder, and leaves nothing behind."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import ensemblectl
from ensemblectl.saving.checking import isolation
from ensemblectl.saving.errors import SaveError
from support.projects import Project, write_scaled_project
from support.saving import predict_concurrently, read_spec, serve
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(1200)

RECORDS = [{"x": row / 7} for row in range(100)]


def list_prices(results):
    return [result["price"] for result in results]


def list_digests(folder):
    return {file["sha256"] for file in read_spec(folder / "ensemble.yaml")["transforms"][0]["files"].values()}


@pytest.mark.slow
@pytest.mark.parametrize("has_log", [False, True])
def test_retraining_changes_only_its_files_and_switches_in_place(tmp_path, monkeypatch, has_log):
    (tmp_path / "scratch").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "scratch"))
    folder = tmp_path / "saved"
    settings = {} if has_log else {"spec": {"rollout": {"analysis": {"minRows": 50}}}}

    def save(slope):
        project = write_scaled_project(tmp_path / "project", slope, has_log=has_log)
        (project.root / "requests.log").touch()
        expected = list_prices(project.predict(RECORDS))
        data = project.root / "records.jsonl"
        report = ensemblectl.save(folder, predict="infer:predict", data=data, project=project.root, manifest=settings)
        return report, expected

    _, first = save(2.0)
    digests = list_digests(folder)
    log = (tmp_path / "project/requests.log").read_text()
    assert "inf" not in log, "a synthetic record has reached the user's own folder"
    with serve(folder / "ensemble.yaml", "--watch") as (url, _):
        assert list_prices(predict_concurrently(url, RECORDS)) == pytest.approx(first)
        assert (tmp_path / "project/requests.log").read_text() == log

        report, second = save(2.02)
        assert report.restart_cause == ""
        assert len(digests & list_digests(folder)) == 1, "only the table is unchanged"
        deadline = time.monotonic() + 300
        while "revision 2 is serving" not in (folder / "ensemble.log").read_text():
            predict_concurrently(url, RECORDS)
            assert time.monotonic() < deadline, (folder / "ensemble.log").read_text()
        assert list_prices(predict_concurrently(url, RECORDS)) == pytest.approx(second)
    wait_for(lambda: not list((tmp_path / "scratch").glob("ensembles-project-*")), "the removal of the copies")

    shutil.rmtree(tmp_path / "project")
    elsewhere = Project(tmp_path)
    elsewhere.write_records("new.jsonl", RECORDS)
    scored = elsewhere.run(
        "-m",
        "ensemblectl",
        "score",
        "saved/ensemble.yaml",
        "--data",
        "new.jsonl",
        "--out",
        "scores",
        "--format",
        "jsonl",
    )
    assert scored.returncode == 0, scored.stderr
    lines = [line for path in sorted((tmp_path / "scores").glob("*.jsonl")) for line in path.read_text().splitlines()]
    assert list_prices(map(json.loads, lines)) == pytest.approx(second)


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("def score(record): ...", "infer has no `predict`; its functions: score"),
        ("import missing_library", r"No module named 'missing_library' \(in infer.py, line 1\)"),
        ("import os\nos.abort()", "was killed by signal 6"),
    ],
)
def test_project_that_cannot_run_names_the_cause_and_writes_nothing(tmp_path, source, cause):
    Project(tmp_path / "project").write({"infer.py": source})
    with pytest.raises(SaveError, match=cause):
        ensemblectl.save(tmp_path / "saved", predict="infer:predict", data=RECORDS[:2], project=tmp_path / "project")
    assert not (tmp_path / "saved").exists()


def test_file_with_a_secret_that_the_code_needs_stops_save(tmp_path):
    source = """
        import dotenv

        def predict(record):
            return {"delivery_time": 1.5 * len(dotenv.dotenv_values(".env")["API_KEY"]), "unit": "min"}
        """
    Project(tmp_path / "project").write({"infer.py": source, ".env": "API_KEY=abc"})
    with pytest.raises(SaveError, match=r"\.env, line 1: .*--include \.env"):
        ensemblectl.save(tmp_path / "saved", predict="infer:predict", data=RECORDS[:2], project=tmp_path / "project")


def test_check_lacks_the_project_the_home_folder_and_the_network(tmp_path):
    Project(tmp_path).write({"project/a": "", "project/draft/b": "", "home/c": ""})
    code = "import glob, socket, sys; print(glob.glob(sys.argv[1] + '/**/?', recursive=True), socket.if_nameindex())"
    planned = isolation.plan_isolation([tmp_path / "project"], os.environ | {"HOME": str(tmp_path / "home")})
    assert planned.list_warnings() == []
    command, environment = isolation.prepare_python(["-c", code, str(tmp_path)], tmp_path / "project/draft", planned)
    output = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    assert output.startswith(f"['{tmp_path}/project/draft/b'] [(1, 'lo')")
    assert "eth" not in output
    assert (tmp_path / "project/a").exists()


def test_check_says_if_it_cannot_hide_anything(tmp_path, monkeypatch):
    (tmp_path / "denied.py").write_text("raise SystemExit('unshare: Operation not permitted')")
    monkeypatch.setattr(isolation.namespaces, "__file__", str(tmp_path / "denied.py"))
    planned = isolation.plan_isolation([tmp_path], os.environ)
    assert "Operation not permitted" in planned.list_warnings()[0]
    assert isolation.prepare_python(["-V"], tmp_path, planned)[0] == [sys.executable, "-P", "-V"]


def test_copy_is_shared_and_outlives_all_but_its_last_process(tmp_path):
    code = """
import sys
from ensemble_runtime.programs.functions.project.scratch import share_folder
print(share_folder("key", lambda folder: (folder / sys.argv[1]).touch()), flush=True)
input()
"""
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": os.environ | {"TMPDIR": str(tmp_path)}}
    with subprocess.Popen([sys.executable, "-c", code, "first"], **options) as first:
        folder = first.stdout.readline().decode().strip()
        with subprocess.Popen([sys.executable, "-c", code, "second"], **options) as second:
            assert second.stdout.readline().decode().strip() == folder
            first.send_signal(signal.SIGKILL)
            first.wait()
            assert [path.name for path in Path(folder).iterdir()] == ["first"]
            second.send_signal(signal.SIGKILL)
    wait_for(lambda: not list(tmp_path.iterdir()), "the removal of the copy")
