"""Runs the checks of a project where its own files, the home folder and the network are unavailable.

A check on the user's machine would otherwise pass with files that a pod lacks. Where the system cannot hide them, the
check runs anyway, with a warning.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import ensemble_operator
import ensemble_runtime
import ensemblectl
from ensemble_runtime.commands.base import DEFAULT_CACHE
from ensemble_runtime.config.transforms.functions import REHEARSAL_VARIABLE
from ensemble_runtime.util.installed_files import list_installed_entries
from ensemblectl.saving.checking import namespaces

_TRIAL_SECONDS = 60.0
_INITIAL_IMPORT_PATHS = tuple(filter(None, sys.path))
"""They are read before a project has changed `sys.path`."""


@dataclass(frozen=True)
class Isolation:
    """The access that the checks of a saved folder have."""

    environment: Mapping[str, str]
    hidden: Sequence[Path]
    external: Sequence[Path]
    obstacle: str | None = None
    """Why nothing is hidden."""

    def list_warnings(self) -> list[str]:
        """Return a warning if the checks could have used what a server will lack."""
        if self.obstacle is None:
            return []
        return [
            f"the check could not hide the project's folder, the home folder and the network ({self.obstacle}); run "
            "`ensemblectl verify` on another machine"
        ]


def plan_isolation(
    originals: Sequence[Path], environment: Mapping[str, str], external: Sequence[str] = ()
) -> Isolation:
    """Hide the originals and the home folder, but not the unstored paths in use. Try whether that works here.

    The checks get the environment of `save`.
    """
    home = [Path(environment["HOME"])] if environment.get("HOME") else []
    isolation = Isolation(
        {**environment, REHEARSAL_VARIABLE: "1"},
        [path for path in (*originals, *home) if path.name],
        list(map(Path, external)),
    )
    return replace(isolation, obstacle=_find_obstacle(isolation))


def prepare_python(
    arguments: Sequence[str], folder: Path, isolation: Isolation | None
) -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment of a new interpreter that checks a saved folder."""
    # Without -P, the working directory would be importable.
    command = [sys.executable, "-P", *arguments]
    if isolation is None:
        return command, dict(os.environ)
    return command if isolation.obstacle else _isolate(command, isolation, [folder]), dict(isolation.environment)


def _isolate(command: Sequence[str], isolation: Isolation, needed: Sequence[Path]) -> list[str]:
    kept = [
        *needed,
        *isolation.external,
        *_list_own_folders(isolation.environment),
        *_list_package_folders(isolation.hidden),
    ]
    paths = {"hidden": _resolve(isolation.hidden), "kept": _resolve(kept), "links": _list_links(kept)}
    return [sys.executable, "-I", "-S", namespaces.__file__, json.dumps(paths), *command]


def _resolve(paths: Sequence[Path]) -> list[str]:
    return sorted({str(path.resolve()) for path in paths if path.exists()})


def _list_links(paths: Sequence[Path]) -> dict[str, str]:
    """Return the links on the way to some paths, as an installer of Python puts them into the home folder."""
    links = {}
    pending = [part for path in (*paths, Path(sys.executable)) for part in (path, *path.parents)]
    while pending:
        path = pending.pop()
        place = str(path.parent.resolve() / path.name)
        if path.is_symlink() and place not in links:
            links[place] = str(path.readlink())
            target = path.parent / links[place]
            pending += [target, *target.parents]
    return links


def _list_own_folders(environment: Mapping[str, str]) -> list[Path]:
    """Return the folders of the interpreter, of this product, and of the server's own files."""
    DEFAULT_CACHE.parent.mkdir(parents=True, exist_ok=True)
    packages = [next(iter(package.__path__)) for package in (ensemble_operator, ensemble_runtime, ensemblectl)]
    libraries = filter(None, environment.get("LD_LIBRARY_PATH", "").split(":"))
    folders = [sys.prefix, sys.base_prefix, *packages, *libraries, tempfile.gettempdir()]
    return [*map(Path, folders), DEFAULT_CACHE.parent]


def _list_package_folders(hidden: Sequence[Path]) -> list[Path]:
    """Return the import paths with installed packages. A project stays hidden after `pip install --target .`."""
    hidden_paths = _resolve(hidden)
    folders = []
    for folder in map(Path, _INITIAL_IMPORT_PATHS):
        has_usual_name = folder.name.endswith(("-packages", ".zip", "lib-dynload"))
        has_packages = bool(list_installed_entries(folder))
        is_hidden = str(folder.resolve()) in hidden_paths
        if has_usual_name or (has_packages and not is_hidden):
            folders.append(folder)
    return folders


def _find_obstacle(isolation: Isolation) -> str | None:
    if sys.platform != "linux":
        return "that needs Linux"
    try:
        command = _isolate([sys.executable, "-P", "-c", "import ensemblectl, numpy"], isolation, [])
        done = subprocess.run(
            command, cwd="/", env=isolation.environment, capture_output=True, text=True, timeout=_TRIAL_SECONDS
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return None if done.returncode == 0 else "".join(done.stderr.strip().splitlines()[-1:])
