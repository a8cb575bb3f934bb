"""A test that times out in an xdist worker leaves its stack in the output."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.tiers import ROOT

pytestmark = pytest.mark.lengthy

HUNG_TEST = """
import contextlib, io, threading, pytest

def wait_forever():
    threading.Event().wait()

@pytest.mark.timeout(1, method="thread", func_only=True)
def test_hang():
    with contextlib.redirect_stderr(io.StringIO()):
        wait_forever()
"""


def test_output_names_the_test_and_the_function_that_hangs(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_hung.py").write_text(HUNG_TEST)
    variables = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = ["-p", "xdist.plugin", "-p", "pytest_timeout", "-p", "support.timeout_stacks"]
    command = [sys.executable, "-m", "pytest", *plugins, "--numprocesses", "1"]

    result = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)

    assert result.returncode == 1
    assert "Timeout in test_hung.py::test_hang" in result.stderr
    assert "in wait_forever" in result.stderr
