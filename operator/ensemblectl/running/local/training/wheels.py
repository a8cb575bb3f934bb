"""Finds the wheels that `save` has written for packages that are on no index."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import unquote

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config.pins import normalize_name

PACKAGES = "packages"
_MEMBERS = "members"


def find_wheels(spec: EnsembleSpec) -> dict[str, Path]:
    """Return the wheels by their normalized names. A package runs code, so only files with an opt-in bring some."""
    sources = [member.model for member in spec.members]
    for transform in spec.transforms or ():
        sources += transform.sources.values()
    wheels = {}
    for source in sources:
        may_run_code = source.allow_code or source.allow_pickle
        if not may_run_code or not source.uri.startswith("file://"):
            continue
        folder = Path(unquote(source.uri.removeprefix("file://"))).parent
        if folder.name == _MEMBERS:
            folder = folder.parent
        for path in sorted((folder / PACKAGES).glob("*.whl")):
            wheels[normalize_name(path.name.partition("-")[0])] = path
    return wheels
