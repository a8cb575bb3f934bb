"""`make images` builds and pushes the images that the chart names. A script stands in for Docker."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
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
            options[name] = f"--file runtime/Dockerfile --build-arg VARIANT={variant}"

    expected = []
    for name, arguments in options.items():
        expected += [f"build {arguments} --tag {REGISTRY}/{name} .", f"push {REGISTRY}/{name}"]
    assert run_make_images(tmp_path, f"REGISTRY={REGISTRY}") == (0, expected)


def test_variants_select_the_runtime_images(tmp_path: Path) -> None:
    exit_code, calls = run_make_images(tmp_path, f"REGISTRY={REGISTRY}", "VARIANTS=onnx")
    assert exit_code == 0
    assert re.findall(r"VARIANT=(\w+)", "\n".join(calls)) == ["onnx"]


def test_failed_build_is_an_error_and_is_not_pushed(tmp_path: Path) -> None:
    exit_code, calls = run_make_images(tmp_path, f"REGISTRY={REGISTRY}", failing="VARIANT=full")
    assert exit_code != 0
    assert "VARIANT=full" in calls[-1]


def test_nothing_is_built_without_a_registry(tmp_path: Path) -> None:
    assert run_make_images(tmp_path) == (2, [])
