"""Builds a release and installs its files, and checks the GitHub Actions workflows with actionlint."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.doc_examples import ROOT
from support.releases import PREVIOUS_RELEASE
from support.testbed.binaries import CONTROL_PLANE, missing, provide
from support.testbed.controlplane import ControlPlane
from support.testbed.helm import Helm

pytestmark = pytest.mark.timeout(900)  # the first test builds the release, while other workers start clusters

IMAGES = ("operator", "runtime-onnx", "runtime-full", "runtime-cuda12")
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
REGISTRY = "registry.example.com/ml"


def require(*programs: str) -> dict[str, Path]:
    if reason := missing(programs):
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(reason)
    return provide(programs, print)


@pytest.fixture(scope="module")
def dist(helm: Helm, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("dist")
    options = ["--out", folder, "--registry", REGISTRY, "--tag", f"v{VERSION}"]
    subprocess.run([sys.executable, ROOT / "tools" / "release.py", *options], check=True)
    return folder


@pytest.fixture(scope="module")
def actionlint() -> Path:
    return require("actionlint")["actionlint"]


def test_checksums_cover_every_artifact(dist: Path) -> None:
    result = subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd=dist, capture_output=True, text=True)
    assert set(result.stdout.splitlines()) == {
        f"{name}: OK"
        for name in (
            f"ensemblectl-{VERSION}-py3-none-any.whl",
            f"ensemblectl-{VERSION}.tar.gz",
            f"ensembles-{VERSION}.tgz",
            "install.yaml",
            *(f"ensemble-{image}-{VERSION}.cdx.json" for image in IMAGES),
        )
    }


def test_wheel_contains_every_source_file(dist: Path) -> None:
    """The wheel is built from the sdist, so this covers both."""
    sources = {
        str(file.relative_to(ROOT / folder))
        for folder in ("operator", "runtime")
        for file in (ROOT / folder).glob("ensemble*/**/*")
        if file.is_file() and "__pycache__" not in file.parts and file.parent.suffix != ".egg-info"
    }
    with zipfile.ZipFile(next(dist.glob("*.whl"))) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == sources


def test_chart_and_install_yaml_name_the_released_images(dist: Path) -> None:
    with tarfile.open(dist / f"ensembles-{VERSION}.tgz") as chart:
        assert yaml.safe_load(chart.extractfile("ensembles/Chart.yaml"))["appVersion"] == VERSION
        assert yaml.safe_load(chart.extractfile("ensembles/values.yaml"))["global"]["imageRegistry"] == REGISTRY
    images = set(re.findall(r"[\w./]+/ensemble-(?:operator|runtime):[\w.-]+", (dist / "install.yaml").read_text()))
    jobs = yaml.safe_load((ROOT / ".github" / "workflows" / "release.yml").read_text())["jobs"]
    pushed = jobs["images"]["strategy"]["matrix"]["include"]
    assert images == {f"{REGISTRY}/{one['image']}:{VERSION}{one['suffix']}" for one in pushed}


def render_operator(helm: Helm, chart: Path) -> dict[str, Any]:
    objects = yaml.safe_load_all(helm("template", "ensembles", str(chart), "--show-only", "templates/deployment.yaml"))
    (deployment,) = objects
    return deployment["spec"]


def test_upgrade_from_the_previous_chart_replaces_the_operator(helm: Helm, tmp_path: Path) -> None:
    """A Deployment replaces its pods only if their template changes, and its selector must not change."""
    archive = subprocess.run(["git", "archive", PREVIOUS_RELEASE, "charts", "crds"], cwd=ROOT, capture_output=True)
    if archive.returncode != 0:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"this checkout lacks {PREVIOUS_RELEASE}")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)

    old = render_operator(helm, tmp_path / "charts" / "ensembles")
    new = render_operator(helm, ROOT / "charts" / "ensembles")

    (old_container,) = old["template"]["spec"]["containers"]
    (new_container,) = new["template"]["spec"]["containers"]
    assert new_container["image"].endswith(f"/ensemble-operator:{VERSION}")
    assert new_container["image"] != old_container["image"]
    assert new["selector"] == old["selector"]


def test_install_yaml_installs_into_an_empty_cluster(dist: Path, tmp_path: Path) -> None:
    programs = require(*CONTROL_PLANE)
    with ControlPlane(programs, tmp_path) as plane:
        plane.kubectl("apply", "--server-side", "-f", str(dist / "install.yaml"), namespace="ensembles")
        plane.kubectl("wait", "crd/inferenceensembles.ensembles.dev", "--for=condition=Established")
        plane.kubectl("apply", "-f", str(ROOT / "examples/kubernetes/digits-cpu.yaml"), namespace="default")
        (deployment,) = json.loads(plane.kubectl("get", "deployments", "-o", "json", namespace="ensembles"))["items"]
        user = f"system:serviceaccount:ensembles:{deployment['spec']['template']['spec']['serviceAccountName']}"
        assert "digits" in plane.kubectl("get", "inferenceensembles", "--all-namespaces", "--as", user)
        assert not plane.kubectl("get", "pods", "-o", "name", "--field-selector=spec.restartPolicy=Never", "-A")


@pytest.mark.parametrize("image", IMAGES)
def test_sbom_lists_the_locked_packages(dist: Path, image: str) -> None:
    sbom = json.loads((dist / f"ensemble-{image}-{VERSION}.cdx.json").read_text())
    locked = re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "requirements" / f"{image}.lock").read_text(), re.MULTILINE)
    assert sbom["metadata"]["component"]["version"] == VERSION
    assert {(package["name"], package["version"]) for package in sbom["components"]} == set(locked)


def test_workflows_pass_actionlint(actionlint: Path) -> None:
    workflows = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
    assert len(workflows) >= 2
    result = subprocess.run([actionlint, *workflows], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_actionlint_rejects_an_unknown_job(actionlint: Path) -> None:
    broken = (ROOT / ".github" / "workflows" / "release.yml").read_text().replace("needs: publish", "needs: absent")
    result = subprocess.run([actionlint, "-"], input=broken, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 1 and "absent" in result.stdout
