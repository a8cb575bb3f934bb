"""One version number names every release artifact. tests/cluster/test_release.py builds them."""

from __future__ import annotations

import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.doc_examples import ROOT

SCRIPT = ROOT / "tools" / "release.py"
RELEASE = runpy.run_path(str(SCRIPT))


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for pattern in RELEASE["_VERSION_COPIES"]:
        for file in ROOT.glob(pattern):
            copy = tmp_path / file.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
    return tmp_path


def test_set_version_updates_every_copy(checkout: Path) -> None:
    old = RELEASE["read_version"](checkout)
    RELEASE["set_version"]("31.4.15", checkout)
    assert RELEASE["read_version"](checkout) == "31.4.15"
    for name in ("charts/ensembles/Chart.yaml", "docs/tutorials/kubernetes.md", "examples/kubernetes/pvc.yaml"):
        assert "31.4.15" in (checkout / name).read_text() and old not in (checkout / name).read_text()


def test_differing_chart_version_is_rejected(checkout: Path) -> None:
    (checkout / "charts/ensembles/Chart.yaml").write_text("appVersion: 31.4.15\n")
    with pytest.raises(RELEASE["ReleaseError"], match=r"Chart\.yaml: got version 31\.4\.15"):
        RELEASE["read_version"](checkout)


@pytest.mark.parametrize("version", ["v1.2.3", "1.2", "1.2.3rc1", "01.2.3", ""])
def test_malformed_version_is_rejected(checkout: Path, version: str) -> None:
    with pytest.raises(RELEASE["ReleaseError"], match="MAJOR"):
        RELEASE["set_version"](version, checkout)


@pytest.mark.parametrize(("option", "value"), [("--tag", "v31.4.15"), ("--registry", "https://GHCR.io/Me")])
def test_wrong_option_builds_nothing(tmp_path: Path, option: str, value: str) -> None:
    result = subprocess.run([sys.executable, SCRIPT, "--out", tmp_path, option, value], capture_output=True, text=True)
    assert result.returncode == 1 and f"{option}: got '{value}'" in result.stderr
    assert not list(tmp_path.iterdir())
