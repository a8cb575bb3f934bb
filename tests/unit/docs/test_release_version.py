"""One version number names every release artifact. tests/cluster/test_release.py builds them."""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from support.doc_examples import ROOT
from support.installations import PROJECT, PYTHON_VERSIONS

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
    names = ("README.md", "charts/ensembles/Chart.yaml", "docs/start/kubernetes.md", "examples/kubernetes/pvc.yaml")
    for name in names:
        assert "31.4.15" in (checkout / name).read_text() and old not in (checkout / name).read_text()


def test_newest_release_in_the_changelog_is_this_version() -> None:
    headings = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    releases = [heading for heading in headings if heading != "Unreleased"]
    assert releases[0] == RELEASE["read_version"]()


def test_declared_and_documented_python_versions_agree() -> None:
    accepted = SpecifierSet(PROJECT["requires-python"])
    assert list(accepted.filter(f"3.{minor}" for minor in range(30))) == PYTHON_VERSIONS

    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *ROOT.glob("docs/**/*.md")]
    text = "\n".join(page.read_text() for page in pages)
    documented = set(re.findall(r"Python 3\.\d+ (?:to 3\.\d+|or later|or newer)", text))
    assert documented == {f"Python {PYTHON_VERSIONS[0]} to {PYTHON_VERSIONS[-1]}"}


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
