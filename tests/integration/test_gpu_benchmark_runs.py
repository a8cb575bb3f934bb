"""`make bench NAME=gpu` completes on the CUDA stubs with small models."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.gpu.real_provider import environment

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_every_available_variant_reports_throughput(tmp_path: Path) -> None:
    """LitServe and mosec are measured only if their wheels are present."""
    options = ["--small", "--ensembles", "D", "--seconds", "0.5", "--rounds", "1", "--record", tmp_path / "table.md"]
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.gpu.gpu", *options],
        cwd=ROOT,
        env=os.environ | environment(tmp_path),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    rows = [line.split(" | ") for line in (tmp_path / "table.md").read_text().splitlines() if line.startswith("| D")]
    found = {side: rate for _, side, rate, *_ in rows}
    assert len(found) == 9
    missing = {side for side, rate in found.items() if rate.startswith("not measured")}
    assert missing <= {"LitServe", "mosec"}, found


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("workflow", ["image", "image-any", "text"])
def test_documented_workflow_is_measured_with_and_without_engines(tmp_path: Path, workflow: str) -> None:
    command = [sys.executable, "-m", "benchmarks.gpu.gpu_workflows", "--small", "--seconds", "0.5"]
    done = subprocess.run(
        [*command, "--workflows", workflow],
        cwd=ROOT,
        env=os.environ | environment(tmp_path),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    (row,) = [line.strip("| ").split(" | ") for line in done.stdout.splitlines() if line.startswith(f"| {workflow} ")]
    assert len(row) == 5 and float(row[4]) > 0, row
