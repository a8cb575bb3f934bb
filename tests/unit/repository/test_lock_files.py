"""The lock files satisfy pyproject.toml, and the images install them."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml
from packaging.utils import canonicalize_name

from support.doc_examples import ROOT
from support.installations import PROJECT, list_requirements
from support.testbed.pythons import IMAGE_PYTHON, OLDEST_PYTHON

WITH_MIRRORS = ROOT / "operator/ensemblectl/cluster/push/images/data/with-mirrors.sh"


def pins(name: str) -> dict[str, str]:
    """Return the pinned version of each package in a lock file."""
    text = (ROOT / "requirements" / f"{name}.lock").read_text()
    return {canonicalize_name(package): version for package, version in re.findall(r"^([\w.-]+)==(\S+)", text, re.M)}


@pytest.mark.parametrize(
    ("lock", "extras"),
    [
        ("operator", ["operator"]),
        ("runtime-onnx", ["runtime", "s3", "grpc", "otel"]),
        ("runtime-full", ["gpu", "s3", "grpc", "otel", "torch-extras"]),
        ("runtime-cuda12", ["gpu-cuda12", "s3", "grpc", "otel", "torch-extras"]),
        ("runtime-onnx-py3.11", ["runtime", "s3", "grpc", "otel", "tokenizers"]),
        ("runtime-full-py3.11", ["gpu", "s3", "grpc", "otel", "torch-extras"]),
        ("runtime-cuda12-py3.11", ["gpu-cuda12", "s3", "grpc", "otel", "torch-extras"]),
        ("demo", ["demo"]),
        ("dev", ["dev"]),
    ],
)
def test_lock_file_satisfies_requirements(lock: str, extras: list[str]) -> None:
    found = pins(lock)
    python = OLDEST_PYTHON if lock.endswith(OLDEST_PYTHON) else IMAGE_PYTHON
    for requirement in list_requirements(extras):
        if requirement.marker and not requirement.marker.evaluate({"python_version": python}):
            continue
        name = canonicalize_name(requirement.name)
        assert name in found, f"{name} is not in {lock}.lock: run `make lock`"
        assert requirement.specifier.contains(found[name]), f"{lock}.lock: run `make lock`"


@pytest.mark.parametrize(
    ("lock", "absent"),
    [
        ("demo", "torch"),
        ("operator", "torch"),
        ("runtime-onnx", "torch"),
        ("runtime-full", "kopf"),
        ("runtime-full", "onnxruntime"),
        ("runtime-cuda12", "onnxruntime"),
        ("runtime-cuda12", "nvidia-cudnn-cu13"),
    ],
)
def test_lock_files_exclude_unneeded_packages(lock: str, absent: str) -> None:
    assert absent not in pins(lock)


@pytest.mark.parametrize("lock", ["operator", "runtime-onnx", "runtime-full"])
def test_images_have_the_libraries_of_the_tests(lock: str) -> None:
    tested = pins("dev")  # of several versions, this has the last, which is that for the newest Python
    differing = {name for name, version in pins(lock).items() if tested.get(name, version) != version}
    assert not differing, "run `make lock`"


def test_dockerfiles_and_chart_name_the_versions_of_the_images() -> None:
    for file in ("operator/Dockerfile", "runtime/Dockerfile"):
        assert f"\nARG PYTHON={IMAGE_PYTHON}\n" in (ROOT / file).read_text(), "run `make lock`"
    locked = pins("runtime-onnx")
    values = yaml.safe_load((ROOT / "charts/ensembles/values.yaml").read_text())
    assert values["runtime"]["versions"] == [
        f"python=={IMAGE_PYTHON}",
        f"scikit-learn=={locked['scikit-learn']}",
        f"xgboost=={locked['xgboost-cpu']}",
    ]


def test_only_the_images_substitute_the_cpu_build_of_xgboost() -> None:
    """The two distributions write the same files, so an extra would replace a notebook's GPU build."""
    assert "xgboost-cpu" not in {
        requirement.name for requirement in list_requirements(PROJECT["optional-dependencies"])
    }
    for lock in ("runtime-onnx", "runtime-full", "runtime-cuda12"):
        assert pins(lock).keys() & {"xgboost", "xgboost-cpu"} == {"xgboost-cpu"}


def test_notebook_extra_has_no_training_library_and_no_kubernetes_client() -> None:
    names = {requirement.name for requirement in list_requirements(["notebook"])}
    assert names.isdisjoint({"catboost", "keras", "kubernetes", "lightgbm", "scikit-learn", "torch", "xgboost"})


@pytest.mark.parametrize("lock", sorted((ROOT / "requirements").glob("*.lock")), ids=lambda path: path.stem)
def test_every_pin_has_a_hash_and_no_file_names_an_index(lock: Path) -> None:
    text = lock.read_text()
    assert "index-url" not in text and "find-links" not in text
    blocks = re.split(r"^(?=[a-z])", text, flags=re.MULTILINE)[1:]
    assert blocks and all("--hash=sha256:" in block for block in blocks)


@pytest.mark.parametrize(
    "file", ["operator/Dockerfile", "runtime/Dockerfile", "Makefile", ".github/workflows/release.yml"]
)
def test_pip_does_not_resolve_a_lock_file_again(file: str) -> None:
    """For `PyJWT[crypto]`, pip 23 selects the newest release instead of the pinned one, and then rejects it."""
    lines = (ROOT / file).read_text().splitlines()
    pip_commands = [line for line in lines if "--require-hashes" in line and "UV_INSTALL" not in line]
    assert pip_commands
    assert [command for command in pip_commands if "--no-deps" not in command] == []


@pytest.mark.parametrize(("python", "lock"), [(IMAGE_PYTHON, "runtime-full"), (OLDEST_PYTHON, "runtime-full-py3.11")])
def test_full_image_with_torch_index_lacks_only_gpu_packages(tmp_path: Path, python: str, lock: str) -> None:
    """Runs the Dockerfile's installation step, with a pip that prints what it would install."""
    dockerfile = (ROOT / "runtime" / "Dockerfile").read_text().replace("\\\n", "")
    (step,) = re.findall(r"^RUN (?:--mount=\S+ +)*(.*TORCH_INDEX.*)", dockerfile, re.MULTILINE)
    (tmp_path / "requirements").symlink_to(ROOT / "requirements")
    variables = {"VARIANT": "full", "TORCH_INDEX": "https://example.com/cpu", "INSTALL": "cat", "PATH": os.defpath}
    variables["PYTHON"] = python

    script = step.replace("/opt/builder/bin/pip", "echo").replace("/src/with-mirrors.sh", str(WITH_MIRRORS))
    output = subprocess.check_output(["sh", "-c", script], cwd=tmp_path, env=variables, text=True)

    locked = pins(lock)
    assert f"numpy=={locked['numpy']} " in output
    assert (
        f"torch=={locked['torch']} torchvision=={locked['torchvision']} --index-url https://example.com/cpu\n" in output
    )
    installed = {canonicalize_name(name) for name in re.findall(r"([\w.-]+)==", output)}
    for name in locked.keys() - installed:
        assert name.startswith(("cuda-", "nvidia-", "onnxruntime-gpu", "triton"))
