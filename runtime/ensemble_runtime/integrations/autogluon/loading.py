"""Loads an AutoGluon predictor, after checking that the versions that trained it are installed."""

from __future__ import annotations

import sys
from importlib import metadata
from pathlib import Path
from typing import Any

from ensemble_runtime.config.pins import IMAGE_REMEDY, PYTHON, to_versions
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.versions import AUTOGLUON, read_versions
from ensemble_runtime.util.installation import is_image, suggest_packages


def get_python_version() -> str:
    """Return the running minor version, such as 3.11."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def require_versions(autogluon: str, python: str | None) -> None:
    """Check that the versions that trained a predictor are installed, as `TabularPredictor.load` does.

    Raises:
        ModelInvalidError: They are not.
    """
    remedy = (
        IMAGE_REMEDY if is_image() else "pass --training-env, or " + suggest_packages(f"autogluon.tabular=={autogluon}")
    )
    try:
        installed = metadata.version("autogluon.tabular")
    except metadata.PackageNotFoundError:
        raise ModelInvalidError(f"needs AutoGluon {autogluon}, which is not installed; {remedy}") from None
    if installed != autogluon:
        raise ModelInvalidError(f"was trained with AutoGluon {autogluon}, but {installed} is installed; {remedy}")
    if python not in (None, get_python_version()):
        remedy = IMAGE_REMEDY if is_image() else f"pass --training-env, or use Python {python}"
        raise ModelInvalidError(
            f"was trained on Python {python}, and AutoGluon does not load it on Python {get_python_version()}; {remedy}"
        )


def load_predictor(folder: Path) -> Any:
    """Unpickle a `TabularPredictor`. The caller must have the user's permission.

    Raises:
        ModelInvalidError: It needs other versions, or cannot be loaded.
    """
    versions = to_versions(read_versions(folder))
    try:
        require_versions(versions[AUTOGLUON], versions.get(PYTHON))
    except ModelInvalidError as error:
        raise ModelInvalidError(f"{folder}: {error}") from None

    from autogluon.tabular import TabularPredictor

    try:
        return TabularPredictor.load(str(folder), verbosity=0)
    except Exception as error:  # unpickling may raise anything
        cause = f"{type(error).__name__}: {error}".splitlines()[0]
        remedy = "expected a complete TabularPredictor, and the packages with which it was trained"
        raise ModelInvalidError(f"{folder}: cannot be loaded ({cause}); {remedy}") from error
