"""Runs the GPU tests on the CUDA stubs, with torch's real streams, allocator and CUDA graphs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.gpu.real_provider import environment

HERE = Path(__file__).parent
GPU_TESTS = HERE.parents[3] / "gpu"


@pytest.fixture(scope="session")
def stubs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Return the environment in which torch loads the stubs, also in subprocesses."""
    return environment(tmp_path_factory.mktemp("stubs")) | {"STUB_NVML_UUIDS": "GPU-0"}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("file", "which"),
    [
        pytest.param("test_executors.py", "not profiler", id="members"),
        pytest.param("test_traces.py", "", id="traces"),
        pytest.param("test_serving.py", "failed_assertion", id="an assertion on the device"),
        pytest.param("test_members.py", "torch_member or assertion", id="processes", marks=pytest.mark.slow),
        pytest.param("test_fusion.py", "rows-pt2", id="exported folds", marks=pytest.mark.slow),
        pytest.param("test_fusion.py", "rows-pt and not pt2", id="traced folds", marks=pytest.mark.slow),
    ],
)
@pytest.mark.extended
def test_gpu_tests_pass_on_stubs(stubs: dict[str, str], file: str, which: str) -> None:
    """Tests that measure time are excluded."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-p", "support.gpu.pytest_plugin", "-q", GPU_TESTS / file, "-k", which]
    done = subprocess.run(command, env=own | stubs, capture_output=True, text=True, cwd=HERE.parents[4])
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-2000:]
