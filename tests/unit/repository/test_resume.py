"""`pytest --resume` repeats exactly the files that have not passed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.tiers import ROOT

pytestmark = pytest.mark.lengthy

HEADER = """
import os, pytest

@pytest.fixture(autouse=True)
def log(request):
    with open("ran", "a") as file:
        print(request.node.name.removeprefix("test_"), file=file)
    yield
    assert os.environ["FAULT"] != f"teardown of {request.node.name}"
"""
FILES = {
    "test_a.py": "def test_fast(): pass\ndef test_slow(): pass\ndef test_gpu(): pytest.skip('needs a GPU')",
    "test_b.py": "def test_cleanup(): pass",
    "test_c.py": "def test_first(): pass\ndef test_last():\n    if os.environ['FAULT'] == 'kill': os._exit(9)",
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "tests" / "unit").mkdir(parents=True)
    for name, source in FILES.items():
        (tmp_path / "tests" / "unit" / name).write_text(HEADER + source)
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    return tmp_path


def commit(project: Path) -> str:
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
    subprocess.run(["git", *identity, "commit", "--quiet", "--allow-empty", "-m", "Change"], cwd=project, check=True)
    return subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=project, text=True).strip()


def resume(project: Path, *arguments: str, fault: str = "", exit_code: int = 0) -> tuple[set[str], str]:
    """Return the tests that ran, and the output."""
    (project / "ran").write_text("")
    variables = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "FAULT": fault}
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", "support.resume", "--resume", *arguments]
    result = subprocess.run(command, cwd=project, env=os.environ | variables, capture_output=True, text=True)
    assert result.returncode == exit_code, result.stdout + result.stderr
    return set((project / "ran").read_text().split()), result.stdout


def test_killed_run_resumes_with_the_unfinished_file(project: Path) -> None:
    first = commit(project)
    resume(project, "-k", "not slow", fault="kill", exit_code=9)
    second = commit(project)

    ran, _ = resume(project, "-k", "not slow")
    _, status = resume(project, "--collect-only")

    assert ran == {"first", "last"}
    assert f"passed on {first}: 2 " in status
    assert f"passed on {second}: 2 " in status
    assert "skipped: 1 in tests/unit/test_a.py: needs a GPU" in status
    assert "remaining of the collected tests: 1 " in status


def test_failed_and_edited_files_are_repeated(project: Path) -> None:
    _, output = resume(project, "--numprocesses=1", fault="teardown of test_cleanup", exit_code=1)
    assert "remaining of the collected tests: 1 " in output
    edited = project / "tests" / "unit" / "test_c.py"
    edited.write_text(edited.read_text() + "\n")

    assert resume(project, "--numprocesses=1")[0] == {"cleanup", "first", "last"}
    assert resume(project, "--numprocesses=1")[0] == set()
