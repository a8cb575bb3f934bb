"""Compares the versions of training with the installed ones."""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import metadata

from ensemble_runtime.config.pins import (
    IMAGE_REMEDY,
    PYTHON,
    SCIKIT_LEARN,
    Pins,
    make_pins,
    select_required,
    split_pin,
    to_versions,
)
from ensemble_runtime.util.installation import is_image

REMEDY = IMAGE_REMEDY if is_image() else "pass --training-env to ensemblectl, or install the versions of training"
REPORTED_VARIABLE = "ENSEMBLES_VERSIONS_REPORTED"
"""Set for a runtime whose parent has warned about the members that are local or have `trainedWith`."""

_XGBOOST_WARNING = "If you are loading a serialized model"


@cache
def read_installed_versions() -> dict[str, str]:
    """Return the version of Python and of each package that this interpreter would import, by name."""
    versions = to_versions(make_pins({PYTHON: sys.version}))
    for distribution in metadata.distributions():
        # Parsing all of the metadata would take a second in a large environment.
        text = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or ""
        name = re.search(r"^Name: (\S+)", text, re.MULTILINE)
        version = re.search(r"^Version: (\S+)", text, re.MULTILINE)
        if name and version:
            versions = to_versions(make_pins({name[1]: version[1]})) | versions  # the first on the path counts
    return versions


def describe_mismatch(
    pins: Pins, installed: Mapping[str, str] | None = None, place: str = "this environment"
) -> str | None:
    """Name both versions of each library that does not support the difference. Return None if there is none.

    Args:
        installed: The versions by name; by default, those of this interpreter.
        place: What has these versions.
    """
    trained = []
    running = []
    for name, version in map(split_pin, select_required(pins)):
        current = (installed or read_installed_versions()).get(name)
        if current != version:
            trained.append(f"{name} {version}")
            running.append(f"{name} {current}" if current else f"no {name}")
    if not trained:
        return None
    return f"trained with {' and '.join(trained)}, but {place} has {' and '.join(running)}"


def explain_load_error(message: str, pins: Pins) -> str:
    """Put a difference of versions before the message of a failed load, since it is the likely cause."""
    mismatch = describe_mismatch(pins)
    return message if mismatch is None else f"{mismatch}; {REMEDY} (the error was: {message})"


@contextmanager
def collect_version_warnings() -> Iterator[dict[str, str]]:
    """Keep the libraries from warning about each unpickled object, and yield the versions that their warnings name."""
    versions: dict[str, str] = {}
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "Trying to unpickle estimator")
        yield versions
    for warning in caught:
        if version := getattr(warning.message, "original_sklearn_version", None):
            versions[SCIKIT_LEARN] = version
        elif _XGBOOST_WARNING not in str(warning.message):
            warnings.showwarning(warning.message, warning.category, warning.filename, warning.lineno)
