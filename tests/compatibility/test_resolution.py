"""Every extra resolves on every declared Python, and with its lowest versions. Nothing is installed."""

from __future__ import annotations

import sys
from collections.abc import Iterable

import pytest
from packaging.requirements import Requirement

from support.doc_examples import ROOT
from support.environments import UV
from support.installations import PROJECT, PYTHON_VERSIONS, list_requirements
from support.main_job import run

# TensorRT's packages on PyPI have no wheels. Building them downloads gigabytes from NVIDIA's own index.
EXTRAS = sorted(set(PROJECT["optional-dependencies"]) - {"dev", "tensorrt", "tensorrt-cuda12"})
GPU_EXTRAS = ("gpu", "gpu-cuda12")
"""The alternatives to `runtime`. All other extras can be installed together."""
SOURCE_ONLY = ("acvl-utils",)
"""Pure Python packages that publish no wheel."""


def resolve(requirements: Iterable[object], python: str) -> None:
    """Fail unless Linux users can install the requirements without a compiler."""
    options = ["--python", sys.executable, "--python-version", python, "--python-platform", "x86_64-manylinux_2_34"]
    options += ["--only-binary", ":all:", *(f"--no-binary={name}" for name in SOURCE_ONLY)]
    run(UV, "pip", "compile", "-", *options, input="\n".join(map(str, requirements)))


def pin_lower_bounds(lines: Iterable[str]) -> list[Requirement]:
    """Turn each `>=1.2` into `==1.2.*`, which also admits a patch release if 1.2.0 was yanked."""
    pins = [Requirement(line) for line in lines if not line.startswith(PROJECT["name"])]
    for pin in pins:
        (bound,) = [specifier.version for specifier in pin.specifier if specifier.operator == ">="]
        pin.specifier &= f"=={bound}.*"
    return pins


@pytest.mark.parametrize("python", PYTHON_VERSIONS)
def test_every_extra_resolves(python: str) -> None:
    resolve(list_requirements(extra for extra in EXTRAS if extra not in GPU_EXTRAS), python)
    for extra in GPU_EXTRAS:
        resolve(list_requirements([extra]), python)


@pytest.mark.parametrize("extra", EXTRAS)
def test_extra_resolves_with_its_lower_bounds(extra: str) -> None:
    """A bound that cannot be installed is never tested, and so promises nothing."""
    pins = pin_lower_bounds(PROJECT["optional-dependencies"][extra])
    resolve([*pins, *list_requirements([extra])], PYTHON_VERSIONS[0])


def test_development_lock_file_resolves_on_the_newest_python() -> None:
    resolve([(ROOT / "requirements" / "dev.lock").read_text()], PYTHON_VERSIONS[-1])
