"""`bench --own-code` runs a saved program without the server, and compares the two."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from support.saving import serve

PROJECT = """
import os

offset = float(os.environ.get("OFFSET", "0"))


def predict(record):
    if "PID_FOLDER" in os.environ:
        open(f"{os.environ['PID_FOLDER']}/{os.getpid()}", "w").close()
    total = sum(record["values"]) + offset
    return {"total": total, "size": "large" if total > 3 else "small"}
"""
RECORDS = [{"values": [0.5] * count} for count in (1, 2, 6, 8)]


def run_toolkit(folder, *arguments, code=0, **variables):
    command = [sys.executable, "-m", "ensemblectl", *arguments]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    project = tmp_path_factory.mktemp("own") / "project"
    project.mkdir()
    (project / "infer.py").write_text(PROJECT)
    (project / "records.jsonl").write_text("".join(json.dumps(record) + "\n" for record in RECORDS))
    run_toolkit(project, "save", "../saved", "--predict", "infer:predict", "--data", "records.jsonl")
    manifest = project.parent / "saved/ensemble.yaml"
    with serve(manifest) as (url, _):
        yield project, ["bench", manifest, "--port", url.rpartition(":")[2], "--own-code", "-s", "0.5"]


def test_own_code_runs_the_stored_records_in_one_and_in_several_processes(served, tmp_path):
    project, bench = served
    done = run_toolkit(project, *bench, "--processes", "2", "-o", "json", PID_FOLDER=str(tmp_path))

    own_code = json.loads(done.stdout)["ownCode"]
    assert [rate["processes"] for rate in own_code["rates"] if rate["rowsPerSecond"] > 0] == [1, 2]
    assert len(list(tmp_path.iterdir())) == 2
    assert (own_code["comparedRecords"], own_code["largestDifference"], own_code["unequalRecords"]) == (4, 0, 0)


def test_results_that_differ_are_reported(served):
    project, bench = served
    done = run_toolkit(project, *bench, "--processes", "1", "--data", "records.jsonl", OFFSET="0.25")

    assert "its results: 0.25, in 3 records" in done.stdout
    assert "1 of 4 records differ in a text" in done.stdout


def test_url_is_rejected(tmp_path):
    assert "expected the manifest" in run_toolkit(tmp_path, "bench", "http://127.0.0.1:1", "--own-code", code=65).stderr
