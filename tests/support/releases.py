"""The sources of earlier releases, from the repository's history."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PREVIOUS_RELEASE = "bc5b4e5c"
PREVIOUS_VERSION = "0.10.0"
SUPPORTED_RELEASES = {10: "bc5b4e5c"}
"""The commits of the releases whose runtimes the operator builds pods for; see `api.runtime_releases`."""
UNSUPPORTED_RELEASE = "ce7b9f9c"
"""The last release, 0.9.0, whose pods only keep serving."""
RELEASE_10 = "bc5b4e5c"
"""The first release with the eviction webhook."""
RELEASE_4 = "a490328a"
"""The last release whose CRDs did not validate the options of transforms."""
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
