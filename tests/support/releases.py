"""The sources of earlier releases, from the repository's history."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RELEASE_9 = "ce7b9f9c"
"""It had the version 0.9.0."""
PREVIOUS_RELEASE = "72232c88"
PREVIOUS_VERSION = "0.8.0"
RELEASE_7 = "91e13555"
"""It had the version 0.7.0."""
RELEASE_6 = "f7ceee30"
"""It had the version 0.6.0."""
RELEASE_5 = "5f9acb54"
"""It had the version 0.5.0."""
RELEASE_4 = "a490328a"
"""The oldest release whose runtime the operator supports. It had the version 0.1.0."""
_PATHS = ("operator", "runtime", "crds", "charts", "pyproject.toml", "README.md", "LICENSE")


def extract_release(commit: str, folder: Path) -> Path:
    """Write the source of a release into a folder, and return that."""
    archive = subprocess.run(["git", "-C", str(ROOT), "archive", commit, *_PATHS], capture_output=True, check=False)
    if archive.returncode != 0:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"this checkout lacks commit {commit}")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return folder


def read_upgrade_command() -> list[str]:
    """Return the arguments of `helm` in the upgrade guide, with the chart's absolute path."""
    lines = (ROOT / "docs" / "lifecycle/cluster/upgrade.md").read_text().splitlines()
    command = next(line for line in lines if line.startswith("helm upgrade"))
    return [str(ROOT / word) if word.startswith("charts/") else word for word in command.split()[1:]]
