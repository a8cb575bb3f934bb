"""`make images` builds and pushes the images that the chart names. A script stands in for Docker."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from support.testbed.pythons import IMAGE_PYTHON

ROOT = Path(__file__).parents[3]
CHART = ROOT / "charts" / "ensembles"
REGISTRY = "registry.example.com/ml"


def run_make_images(folder: Path, *variables: str, failing: str = "") -> tuple[int, list[str]]:
    """Return make's exit code and the builder's calls. A call fails if it has the argument `failing`."""
    log = folder / "calls"
    log.touch()
    builder = folder / "builder.sh"
    builder.write_text(f'echo "$*" >>"{log}"\nfor word; do test "$word" != "{failing}" || exit 1; done\n')
    command = ["make", "images", f"BUILDER=sh {builder}", *variables]
    result = subprocess.run(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True)
    return result.returncode, log.read_text().splitlines()


def test_each_image_of_the_chart_is_built_and_then_pushed(tmp_path: Path) -> None:
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    options = {f"{values['image']['repository']}:{version}": "--file operator/Dockerfile"}
    for variant, image in values["runtime"].items():
        if isinstance(image, dict) and "repository" in image:
            name = f"{image['repository']}:{version}-{variant}"
            options[name] = f"--file runtime/Dockerfile --build-arg PYTHON={IMAGE_PYTHON} --build-arg VARIANT={variant}"

    expected = []
    for name, arguments in options.items():
        expected += [f"build --platform linux/amd64 {arguments} --tag {REGISTRY}/{name} .", f"push {REGISTRY}/{name}"]
    assert run_make_images(tmp_path, f"REGISTRY={REGISTRY}") == (0, expected)


def test_variants_select_the_runtime_images(tmp_path: Path) -> None:
    exit_code, calls = run_make_images(tmp_path, f"REGISTRY={REGISTRY}", "VARIANTS=onnx")
    assert exit_code == 0
    assert re.findall(r"VARIANT=(\w+)", "\n".join(calls)) == ["onnx"]


def test_runtime_images_with_the_oldest_python_have_tags_of_their_own(tmp_path: Path) -> None:
    """A shared tag would give the pods of one Python the image of the other."""
    exit_code, (build, push) = run_make_images(tmp_path, f"REGISTRY={REGISTRY}", "VARIANTS=onnx", "PYTHON=3.11")
    assert exit_code == 0
    assert "--build-arg PYTHON=3.11 " in build
    assert push.endswith("-onnx-py3.11")


def test_python_without_lock_files_is_rejected(tmp_path: Path) -> None:
    assert run_make_images(tmp_path, f"REGISTRY={REGISTRY}", "PYTHON=3.12") == (2, [])


def test_failed_build_is_an_error_and_is_not_pushed(tmp_path: Path) -> None:
    exit_code, calls = run_make_images(tmp_path, f"REGISTRY={REGISTRY}", failing="VARIANT=full")
    assert exit_code != 0
    assert "VARIANT=full" in calls[-1]


def test_nothing_is_built_without_a_registry(tmp_path: Path) -> None:
    assert run_make_images(tmp_path) == (2, [])


@pytest.mark.parametrize(
    "variable",
    [
        "PLATFORM=linux/arm64",
        "DOCKER_DEFAULT_PLATFORM=linux/arm64",
        "ARGS=--platform linux/arm64",
        "ARGS=--platform=linux/arm64",
    ],
)
def test_given_platform_replaces_amd64(tmp_path: Path, variable: str) -> None:
    exit_code, calls = run_make_images(tmp_path, f"REGISTRY={REGISTRY}", "VARIANTS=onnx", variable)
    assert exit_code == 0
    assert re.findall(r"--platform[ =](\S+)", "\n".join(calls)) == ["linux/arm64"] * 2


@pytest.mark.parametrize(
    "variables",
    [
        ["ARGS=--build-arg PIP_INDEX_URL=https://me:hidden@mirror"],
        ["ARGS=--build-arg='PIP_INDEX_URL=https://me:hidden@mirror'"],
        ["ARGS=--build-arg PIP_INDEX_URL", "PIP_INDEX_URL=https://me:hidden@mirror"],
    ],
    ids=["separate", "joined", "environment"],
)
def test_mirror_becomes_a_secret(tmp_path: Path, variables: list[str]) -> None:
    exit_code, calls = run_make_images(tmp_path, f"REGISTRY={REGISTRY}", "VARIANTS=onnx", *variables)
    assert exit_code == 0
    assert "\n".join(calls).count(" --secret id=PIP_INDEX_URL,env=PIP_INDEX_URL ") == 2
    assert not any("hidden" in call or "--build-arg PIP" in call for call in calls)


def test_torch_index_is_in_the_cache_key_without_its_credentials(tmp_path: Path) -> None:
    for url in ("https://me:hidden@mirror/cpu", "https://me:renewed@mirror/cpu", "https://mirror/hidden/cpu"):
        _, calls = run_make_images(
            tmp_path, f"REGISTRY={REGISTRY}", "VARIANTS=full", f"ARGS=--build-arg TORCH_INDEX={url}"
        )
    builds = "\n".join(call for call in calls if "VARIANT=full" in call)
    first, renewed, other = re.findall(r"--secret id=TORCH_INDEX,env=TORCH_INDEX --build-arg TORCH_INDEX=(\S+)", builds)
    assert first == renewed != other
    assert "hidden" not in builds
