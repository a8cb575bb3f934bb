"""Release 0.9.0 replaced the secrets of a project with a text, which no later server takes for a value in silence."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).parents[2] / "unit" / "stored" / "ce7b9f9c" / "saved" / "project-secrets"
LOAD = """
import pathlib, sys
from ensemble_runtime.programs.functions.project.loading import load_project
from ensemble_runtime.programs.functions.process.surroundings import Surroundings

load_project({"project": pathlib.Path(sys.argv[1])}, (), Surroundings())
print(sys.modules["infer"].TOKEN, sys.modules["infer"].SCALE)
"""


def test_replaced_variable_is_required_and_replaced_files_are_named(tmp_path: Path) -> None:
    def load(**variables: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", LOAD, str(FOLDER / "project" / "stored.zip")]
        environment = os.environ | {"TMPDIR": str(tmp_path), **variables}
        return subprocess.run(command, env=environment, capture_output=True, text=True)

    assert "ManifestError: EXAMPLE_API_TOKEN: not set" in load().stderr

    loaded = load(EXAMPLE_API_TOKEN="invented")
    assert loaded.stdout.split() == ["invented", "1.5"]
    (warning,) = [line for line in loaded.stderr.splitlines() if "save the project again" in line]
    assert [Path(path).name for path in warning.partition(":")[0].split(", ")] == [".env", "config.json"]
