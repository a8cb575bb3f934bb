"""Chooses the folder that keeps what saved functions write on this machine."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import unquote

from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, WRITES_VARIABLE
from ensemble_runtime.config.transforms.spec import Transformable, find_functions_options

WRITTEN = "written"
"""The folder within a saved one. No `save` touches it."""


def describe_writes_folder(ensemble: Transformable) -> dict[str, str]:
    """Return the environment variable for a process that runs the functions of a saved folder, if it needs one."""
    options = find_functions_options(ensemble)
    if options is None or options.writes_folder is not None or not ensemble.transforms:
        return {}
    uri = ensemble.transforms[0].sources[FUNCTIONS_ROLE].uri
    if not uri.startswith("file://"):
        return {}
    return {WRITES_VARIABLE: str(Path(unquote(uri.removeprefix("file://"))).with_name(WRITTEN))}
