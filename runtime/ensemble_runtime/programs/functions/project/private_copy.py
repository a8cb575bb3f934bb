"""Writes the stored files of a project into a folder.

Even the largest are copied. With a link, a library that writes a file would change the cache or the saved folder.
"""

from __future__ import annotations

import os
import shutil
import zipfile
from collections.abc import Mapping
from pathlib import Path

from ensemble_runtime.programs.functions.project.file_guard import create_placeholder
from ensemble_runtime.programs.functions.project.index import ProjectFile, ProjectIndex, relocate_paths


def locate(root: Path, path: str) -> Path:
    """Return the place in the copy of a path of the machine of `save`."""
    return root / path.lstrip("/")


def write_copy(index: ProjectIndex, archive: zipfile.ZipFile, files: Mapping[str, Path], root: Path) -> None:
    """Write a project below `root`. `files` are those of the transform, by role."""
    folders = {index.entry.working_folder, *index.listings, *filter(None, [index.locations.get("HOME")])}
    for folder in folders:
        locate(root, folder).mkdir(parents=True, exist_ok=True)
    for name in index.left_out:
        create_placeholder(_prepare_path(root, name))
    for file in index.files:
        path = _prepare_path(root, file.path)
        _write_content(file, archive, files, path)
        if file.has_paths:
            path.write_bytes(relocate_paths(path.read_bytes(), index.relocated, str(root)))
        if file.is_executable:
            path.chmod(0o755)
        os.utime(path, ns=(file.modified_ns, file.modified_ns))


def _prepare_path(root: Path, stored: str) -> Path:
    path = locate(root, stored)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def _write_content(file: ProjectFile, archive: zipfile.ZipFile, files: Mapping[str, Path], path: Path) -> None:
    if file.role is None:
        with archive.open(file.sha256) as source, path.open("wb") as target:
            shutil.copyfileobj(source, target)
    elif file.role in files:
        shutil.copyfile(files[file.role], path)
    else:
        raise ValueError(f"the project needs its file `{file.role}`; restore it in the manifest, or save again")
