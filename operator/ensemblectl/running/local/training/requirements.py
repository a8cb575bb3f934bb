"""Merges the versions that trained several models into those of one environment. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ensemble_runtime.config.pins import (
    PYTHON,
    SCIKIT_LEARN,
    XGBOOST,
    Pins,
    normalize_name,
    parse_release,
    select_required,
    split_pin,
)
from ensemble_runtime.errors import ModelInvalidError

OLDEST_VERSIONS = {PYTHON: "3.11", SCIKIT_LEARN: "1.3", XGBOOST: "2.0", "autogluon-tabular": "1.4"}
PROJECT = "ensemblectl"

_TRUSTED_PACKAGES = {PYTHON, SCIKIT_LEARN, XGBOOST, "catboost", "joblib", "lightgbm", "numpy", "pandas", "scipy"}
"""The packages that a model may name without the opt-in for code. Older versions of skops trust too much."""
_UNDECLARED_LIMITS = (
    (SCIKIT_LEARN, "1.4.2", "numpy<2"),
    (SCIKIT_LEARN, "1.5", "scipy<1.14"),
    (SCIKIT_LEARN, "1.8", "pandas<3"),
    (XGBOOST, "2.1", "numpy<2"),
    (XGBOOST, "3.2", "pandas<3"),
)
"""Releases of a library before this version predate a breaking release of a dependency, and do not exclude it."""


@dataclass(frozen=True)
class TrainedModel:
    """A member or a file, and its versions of training."""

    name: str
    pins: Pins
    may_run_code: bool = False
    """Whether the user trusts it. A package can run code just as a pickle can."""
    wheels: Mapping[str, Path] = field(default_factory=dict)
    """The packages of its folder that are on no index, by name."""


@dataclass
class TrainingVersions:
    """The versions of an environment, by name."""

    required: dict[str, str] = field(default_factory=dict)
    preferred: dict[str, str] = field(default_factory=dict)
    """These give way if the runtime or a required version needs another one."""
    untrusted: set[str] = field(default_factory=set)
    """The pins that are not installed, because their models have no opt-in for code."""
    wheels: dict[str, Path] = field(default_factory=dict)

    def list_limits(self) -> list[str]:
        """Return the upper bounds that the required libraries need."""
        limits = [limit for name, version, limit in _UNDECLARED_LIMITS if self.is_older(name, version)]
        has_numpy_1 = "numpy<2" in limits or self.is_older("numpy", "2")
        if has_numpy_1 and "pyarrow" not in self.required:
            limits.append("pyarrow<21")  # the newest releases need NumPy 2 without declaring it
        return limits

    def is_older(self, name: str, version: str) -> bool:
        """Return whether a library is required in a version before this one."""
        return name in self.required and parse_release(self.required[name]) < parse_release(version)

    @property
    def has_cpu_xgboost(self) -> bool:
        """Whether XGBoost's much smaller build without CUDA is known to exist in the required version."""
        if XGBOOST not in self.required:
            return True
        return self.is_older(XGBOOST, "3.5") and not self.is_older(XGBOOST, "2.1")

    def format_pins(self, packages: Mapping[str, str]) -> list[str]:
        """Return versions by name as requirements for an installer."""
        renamed = {XGBOOST: "xgboost-cpu"} if self.has_cpu_xgboost else {}
        return [f"{renamed.get(name, name)}=={version}" for name, version in packages.items() if name != PYTHON]


def parse_name(requirement: str) -> str:
    """Return the package of a requirement, as pins spell it."""
    return normalize_name(re.split(r"[^\w.-]", requirement)[0])


def substitute_cpu_build(requirement: str) -> str:
    """Return a requirement for a Linux environment of our own, in which XGBoost needs no CUDA."""
    return re.sub(rf"^{XGBOOST}(?![\w.-])", "xgboost-cpu", requirement)


def merge_versions(models: Iterable[TrainedModel], origin: str = "--training-env") -> TrainingVersions:
    """Return the versions of an environment that suits all models. Errors start with `origin`.

    Raises:
        ModelInvalidError: Two required versions conflict, or one is not supported.
    """
    versions = TrainingVersions()
    owners: dict[str, str] = {}
    for model in models:
        versions.wheels.update(model.wheels)
        required = select_required(model.pins)
        for pin in model.pins:
            name, version = split_pin(pin)
            if name == PROJECT:  # on an index, this name may belong to someone else
                continue
            if name not in _TRUSTED_PACKAGES and not model.may_run_code:
                versions.untrusted.add(pin)
            elif pin in required:
                _require_version(versions, pin, model.name, owners.setdefault(name, model.name), origin)
            elif name != PYTHON:
                # Newer versions read the files of older ones more often than the reverse.
                versions.preferred[name] = max(version, versions.preferred.get(name, version), key=parse_release)
    return versions


def _require_version(versions: TrainingVersions, pin: str, model: str, first_owner: str, origin: str) -> None:
    name, version = split_pin(pin)
    other = versions.required.setdefault(name, version)
    if other != version and first_owner == model:
        raise ModelInvalidError(
            f"{origin}: `trainedWith` and the file of '{model}' disagree on {name} ({other} and {version}); "
            "run `ensemblectl init --training-env` on the original files"
        )
    if other != version:
        raise ModelInvalidError(
            f"{origin}: '{first_owner}' needs {name} {other}, but '{model}' needs {version}, and all members "
            "share one environment; train them with the same version, or export one of them to ONNX"
        )
    if versions.is_older(name, OLDEST_VERSIONS.get(name, "0")):
        raise ModelInvalidError(
            f"{origin}: '{model}' needs {name} {version}, expected {OLDEST_VERSIONS[name]} or later; "
            "train it with a supported version, or export it to ONNX"
        )
