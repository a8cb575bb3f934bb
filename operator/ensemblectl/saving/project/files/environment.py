"""Chooses the environment variables that a stored project needs."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import PurePath

from ensemblectl.saving.packing.capture.variables import classify_variables, is_process_variable
from ensemblectl.saving.project.files.elsewhere import HUB_REPOSITORY_PREFIX
from ensemblectl.saving.reading.variables import Variables

# fmt: off
_CACHE_VARIABLES = (
    "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_MODULES_CACHE", "TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME", "TORCH_HOME", "KERAS_HOME",
)
"""Libraries find their downloads by these, or else below HOME. The server must not have other values."""
# fmt: on
_LIBRARY_VARIABLES = ("KERAS_BACKEND", "TF_USE_LEGACY_KERAS", "TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD")


def select_locations(
    environment: Mapping[str, str], roots: Collection[PurePath], home: PurePath
) -> dict[str, str | None]:
    """Return `ProjectIndex.locations`: the variables that name a cache, or a folder above stored files.

    Args:
        roots: The stored folders and single files.
    """
    locations: dict[str, str | None] = dict.fromkeys(_CACHE_VARIABLES) | {"HOME": str(home)}
    for name, value in sorted(environment.items()):
        path = _to_path(value)
        is_above_files = not home.is_relative_to(path) and any(path in root.parents for root in roots)
        if name in _CACHE_VARIABLES:
            locations[name] = str(path) if path.is_absolute() else None
        elif is_above_files and not is_process_variable(name):
            locations[name] = str(path)
    return locations


def select_variables(environment: Mapping[str, str], read: Collection[str], roots: Collection[PurePath]) -> Variables:
    """Return the variables that the project's own code reads, and those that name its stored files."""
    values = {}
    for name, value in environment.items():
        path = _to_path(value.removeprefix("file://"))
        if name in read or name in _LIBRARY_VARIABLES or any(map(path.is_relative_to, roots)):
            values[name] = value
    variables = classify_variables(values)
    if any(f"/{HUB_REPOSITORY_PREFIX}" in str(root) for root in roots):
        return replace(variables, defaults={**variables.defaults, "HF_HUB_OFFLINE": "1"})
    return variables


def list_path_variables(environment: Mapping[str, str], folder: PurePath, read: Collection[PurePath]) -> set[str]:
    """Return the variables that lead from a folder to a file that was read, which a library may have found that way."""
    used: set[PurePath] = set()
    for file in read:
        if file.suffix not in (".py", ".pyc"):
            used.update(path for path in (file, *file.parents) if folder in path.parents)
    return {name for name, value in environment.items() if folder / _to_path(value) in used}


def _to_path(value: str) -> PurePath:
    return PurePath(posixpath.normpath(value))
