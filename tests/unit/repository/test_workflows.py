"""What can be checked of the GitHub Actions workflows without a runner. tests/cluster/test_release.py lints them."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import yaml

from support.doc_examples import KIND_TUTORIAL, ROOT, typed


def read_job(workflow: str, name: str) -> dict[str, Any]:
    return yaml.safe_load((ROOT / ".github" / "workflows" / workflow).read_text())["jobs"][name]


def run_step(job: dict[str, Any], name: str, **variables: str) -> list[str]:
    """Run a step with a `docker` that prints its arguments, and return the lines of its output."""
    (script,) = (step["run"] for step in job["steps"] if step.get("name") == name)
    command = ["bash", "-e", "-c", f'docker() {{ echo "$@"; }}\n{script}']
    return subprocess.check_output(command, cwd=ROOT, env=os.environ | variables, text=True).splitlines()


def test_kind_job_runs_every_command_of_the_tutorial(tmp_path: Path) -> None:
    run_step(read_job("kind.yml", "kind"), "Extract the commands", RUNNER_TEMP=str(tmp_path))
    script = (tmp_path / "tutorial.sh").read_text()
    assert script.count(" & sleep 5") == 1
    commands = [command.text for command in typed() if command.page == KIND_TUTORIAL]
    assert script.replace(" & sleep 5", "").splitlines() == commands


def test_version_tags_cover_every_image_and_architecture() -> None:
    variables = {"REGISTRY": "registry", "GITHUB_SHA": "abc", "GITHUB_REF_NAME": "v1.2.3"}
    lines = run_step(read_job("release.yml", "publish"), "Give the images the version's tags", **variables)
    tagged = {}
    for line in lines:
        if line.startswith("buildx imagetools create --tag"):
            tag, *sources = line.split()[4:]
            tagged[tag] = sources

    built: dict[str, list[str]] = {}
    for entry in read_job("release.yml", "images")["strategy"]["matrix"]["include"]:
        image = f"registry/{entry['image']}"
        built.setdefault(f"{image}:1.2.3{entry['suffix']}", []).append(f"{image}:abc{entry['suffix']}-{entry['arch']}")
    assert tagged == built
    assert len(tagged["registry/ensemble-operator:1.2.3"]) == len(tagged["registry/ensemble-runtime:1.2.3-onnx"]) == 2


def test_images_are_built_from_their_dockerfile_and_variant() -> None:
    job = read_job("release.yml", "images")
    (operator,) = run_step(job, "Build", IMAGE="ensemble-operator", SUFFIX="", STAGED="x")
    (runtime,) = run_step(job, "Build", IMAGE="ensemble-runtime", SUFFIX="-cuda12", STAGED="x")
    assert operator.startswith("build --file operator/Dockerfile --tag x ")
    assert runtime.startswith("build --file runtime/Dockerfile --build-arg VARIANT=cuda12 --tag x ")
