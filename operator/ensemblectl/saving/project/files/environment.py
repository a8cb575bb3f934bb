"""Chooses the environment variables that a stored project needs. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import PurePath

from ensemblectl.saving.project.files.elsewhere import HUB_REPOSITORY_PREFIX
from ensemblectl.saving.project.files.redaction import PLACEHOLDER, has_secret_name, is_harmless

# fmt: off
_CACHE_VARIABLES = (
    "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_MODULES_CACHE", "TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME", "TORCH_HOME", "KERAS_HOME",
)
"""Libraries find their downloads by these, or else below HOME. The server must not have other values."""
_LIBRARY_VARIABLES = ("KERAS_BACKEND", "TF_USE_LEGACY_KERAS", "TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD")
_PROCESS_VARIABLES = frozenset((
    "_", "PWD", "OLDPWD", "PATH", "TMPDIR", "TEMP", "TMP", "SHELL", "USER", "LOGNAME", "HOSTNAME", "VIRTUAL_ENV",
    "PYTHONPATH", "LD_LIBRARY_PATH", "CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS", "MKL_NUM_THREADS",
))
"""These describe the process and its machine."""
# fmt: on


@dataclass
class Variables:
    """See `ProjectIndex` for the first two."""

    locations: dict[str, str | None] = field(default_factory=dict)
    defaults: dict[str, str] = field(default_factory=dict)
    withheld: list[str] = field(default_factory=list)
    """Those whose default is only a placeholder."""


def select_variables(
    environment: Mapping[str, str], read: Collection[str], roots: Collection[PurePath], home: PurePath
) -> Variables:
    """Return the variables of a project.

    Args:
        environment: That of `save`.
        read: The names that the project's own code has read.
        roots: The stored folders and single files.
    """
    wanted = {*read, *_LIBRARY_VARIABLES}
    variables = Variables()
    variables.locations = dict.fromkeys(_CACHE_VARIABLES) | {"HOME": str(home)}
    for name, value in sorted(environment.items()):
        if name in _PROCESS_VARIABLES or name == "HOME":
            continue
        path = PurePath(posixpath.normpath(value))
        is_stored_path = any(map(path.is_relative_to, roots))
        if _is_location(name, path, roots, home):
            variables.locations[name] = str(path)
        elif is_stored_path or (name in wanted and is_harmless(name, value)):
            variables.defaults[name] = value
        elif name in wanted:
            variables.defaults[name] = PLACEHOLDER
            variables.withheld.append(name)

    if any(f"/{HUB_REPOSITORY_PREFIX}" in str(root) for root in roots):
        variables.defaults["HF_HUB_OFFLINE"] = "1"
    return variables


def _is_location(name: str, path: PurePath, roots: Collection[PurePath], home: PurePath) -> bool:
    """Return whether a variable names a cache, or a folder above stored files."""
    if name in _CACHE_VARIABLES:
        return path.is_absolute()
    return not home.is_relative_to(path) and any(path in root.parents for root in roots)


def list_secrets(environment: Mapping[str, str]) -> set[str]:
    """Return the values of the variables whose names suggest secrets."""
    return {value for name, value in environment.items() if has_secret_name(name)}
