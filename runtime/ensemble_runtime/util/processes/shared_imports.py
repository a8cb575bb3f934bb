"""Imports the libraries that a model's file names, so that forked processes share them.

A fork loses threads, and shares open files and sockets. An unfamiliar package is therefore first imported in a child
process. If it leaves any of those behind, or fails, each process that needs the package imports it by itself.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import redirect_stdout, suppress
from functools import partial
from importlib.machinery import PathFinder
from pathlib import Path

from ensemble_runtime.util.optional_dependencies import preload
from ensemble_runtime.util.processes.crash_isolation import run_in_child
from ensemble_runtime.util.processes.fork_safety import list_native_threads

logger = logging.getLogger(__name__)

FORK_SAFE_PACKAGES = frozenset(
    ("catboost", "cloudpickle", "joblib", "lightgbm", "numpy", "pandas", "scipy", "sklearn", "torch", "xgboost")
)
"""The built-in formats import these before a fork too."""
_UNSHARED_PACKAGES = frozenset(("jax", "keras", "polars", "tensorflow", "tf_keras"))
"""Their import fixes a backend, a device or a number of threads, which each process selects for itself."""

_rejected_packages = set(_UNSHARED_PACKAGES)


def preload_libraries(modules: Iterable[str]) -> None:
    """Import the installed modules that survive a fork. Errors are left for the model that needs the module."""
    by_package: dict[str, list[str]] = {}
    for module in modules:
        if module not in sys.modules:
            by_package.setdefault(module.partition(".")[0], []).append(module)
    # The trials come last, so that they do not repeat the imports of the familiar packages.
    for package in sorted(by_package, key=lambda package: package not in FORK_SAFE_PACKAGES):
        if _can_share(package, by_package[package]):
            with suppress(Exception), redirect_stdout(sys.stderr):
                preload(by_package[package])


def _can_share(package: str, modules: Sequence[str]) -> bool:
    if package in FORK_SAFE_PACKAGES or package == "ensemble_runtime":
        return True
    if package in _rejected_packages or not _is_installed(package):
        return False
    if run_in_child(partial(_try_import, modules)) == 0:
        return True
    logger.info("each process imports '%s' by itself, because its import fails or would not survive a fork", package)
    _rejected_packages.add(package)
    return False


def _is_installed(package: str) -> bool:
    """Return whether a package is in a folder that an installer has written to, unlike the user's source code."""
    for folder in sys.path:
        if PathFinder.find_spec(package, [folder]) is not None:
            return any(Path(folder).glob("*.dist-info"))
    return False


def _try_import(modules: Sequence[str]) -> None:
    before = _list_unshareable_state()
    preload(modules)
    if not _list_unshareable_state() <= before:
        raise RuntimeError("the import would not survive a fork")


def _list_unshareable_state() -> set[str]:
    state = set(_UNSHARED_PACKAGES & sys.modules.keys())
    state.update(f"thread {thread}" for thread in list_native_threads())
    state.update(os.listdir("/proc/self/fd"))  # noqa: PTH208 - only the numbers matter
    with suppress(KeyError, ValueError):  # numba is not imported, or has no thread pool yet
        state.add(sys.modules["numba"].threading_layer())
    return state


def reseed_libraries() -> None:
    """Give a forked process its own random numbers, as an import after the fork would."""
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
