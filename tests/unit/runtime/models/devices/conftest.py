"""A compiled NVML stub, which the real pynvml loads in a subprocess."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

Finished = subprocess.CompletedProcess[str]


@pytest.fixture(scope="session")
def stub_nvml(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile the stub and return the directory of its libnvidia-ml.so.1."""
    folder = tmp_path_factory.mktemp("nvml")
    source = Path(__file__).parents[4] / "support" / "gpu" / "stub_nvml.c"
    subprocess.run(
        ["gcc", "-shared", "-fPIC", "-Wall", "-Werror", "-o", folder / "libnvidia-ml.so.1", source], check=True
    )
    return folder


@pytest.fixture
def with_stub(stub_nvml: Path) -> Callable[..., Finished]:
    """A function that runs Python code against the stub, passing settings as STUB_NVML_* variables."""

    def run(code: str, **settings: str) -> Finished:
        variables = {f"STUB_NVML_{name.upper()}": value for name, value in settings.items()}
        environment = {**os.environ, "LD_LIBRARY_PATH": str(stub_nvml), **variables}
        return subprocess.run(
            [sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    return run


@pytest.fixture
def discovered(with_stub: Callable[..., Finished]) -> Callable[..., list[dict[str, Any]]]:
    """A function that returns the devices discovered against the stub."""
    code = (
        "import json; from ensemble_runtime.models.devices.discovery import discover;"
        "print(json.dumps([d.model_dump(mode='json') for d in discover()]))"
    )

    def run(**settings: str) -> list[dict[str, Any]]:
        finished = with_stub(code, **settings)
        assert finished.returncode == 0, finished.stderr
        found: list[dict[str, Any]] = json.loads(finished.stdout)
        return found

    return run
