"""Reads the versions of training from a predictor's folder, without unpickling anything."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from ensemble_runtime.config.pins import (
    PYTHON,
    SCIKIT_LEARN,
    Pins,
    make_pins,
    normalize_name,
    parse_release,
    to_versions,
)
from ensemble_runtime.data.versions.files import read_file_versions
from ensemble_runtime.errors import ModelInvalidError

AUTOGLUON = "autogluon-tabular"

_OLDEST_VERSION = "1.4"
_MAX_FILE_BYTES = 2**24
_SHARED_PACKAGES = ("numpy", "pandas", "scipy")
_MODEL_PACKAGES = {"catboost": "catboost", "fastainn": "fastai", "lgb": "lightgbm", "tabular_nn": "torch"}
"""By AutoGluon's module. XGBoost needs no pin, because AutoGluon saves its models in their stable format."""


def read_versions(folder: Path) -> Pins:
    """Return the versions of AutoGluon, of Python, and of the libraries that a predictor's models use.

    Raises:
        ModelInvalidError: AutoGluon's version is missing or not supported.
    """
    autogluon = _read_autogluon_version(folder)
    needed = set(_SHARED_PACKAGES)
    trainer = _read_start(folder / "models" / "trainer.pkl")  # it names the class of every model
    for module, package in _MODEL_PACKAGES.items():
        if f"autogluon.tabular.models.{module}.".encode() in trainer:
            needed.add(package)

    versions = {}
    with suppress(ValueError, KeyError, TypeError, AttributeError, RecursionError):  # AutoGluon does not need the file
        metadata = json.loads(_read_start(folder / "metadata.json"))
        versions[PYTHON] = metadata["py_version"]
        versions |= {name: version for name, version in metadata["packages"].items() if normalize_name(name) in needed}
    return make_pins(versions | _read_sklearn_version(folder) | {AUTOGLUON: autogluon})


def _read_sklearn_version(folder: Path) -> dict[str, str]:
    """Return the version in the pickled estimators. A predictor that has none does not depend on it.

    Of a package that is on the path twice, metadata.json lists the shadowed copy. It therefore supplies only the
    packages that need no exact match, whose versions give way to AutoGluon's requirements.
    """
    for file in [folder / "learner.pkl", *sorted(folder.glob("models/**/model.pkl"))]:
        recorded = to_versions(read_file_versions(file)) if file.is_file() else {}
        if SCIKIT_LEARN in recorded:
            return {SCIKIT_LEARN: recorded[SCIKIT_LEARN]}
    return {}


def _read_autogluon_version(folder: Path) -> str:
    content = _read_start(folder / "version.txt") or _read_start(folder / "__version__")
    version = content.decode(errors="replace").strip()[:40]
    if not make_pins({AUTOGLUON: version}):
        raise ModelInvalidError(
            f"{folder}: has no valid version.txt; expected the complete folder of an AutoGluon predictor"
        )
    if parse_release(version) < parse_release(_OLDEST_VERSION):
        raise ModelInvalidError(
            f"{folder}: was trained with AutoGluon {version}, expected {_OLDEST_VERSION} or later; train it again, or "
            "call it from a Python member"
        )
    return version


def _read_start(file: Path) -> bytes:
    """Return the start of a regular file, or nothing if it cannot be read."""
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as stream:
                return stream.read(_MAX_FILE_BYTES)
    return b""
