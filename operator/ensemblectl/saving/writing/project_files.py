"""Copies the archive and the large files of a project into the draft folder."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from ensemble_runtime.config.transforms.functions import PROJECT_ROLE
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.project import ImportedProject
from ensemblectl.saving.writing.folder import PROJECT, PROJECT_ARCHIVE
from ensemblectl.saving.writing.manifest import describe_file


def write_project_files(project: ImportedProject, folder: Path) -> dict[str, Any]:
    """Return the entries of the transform's files by role. A large file is named after its digest, and stored once.

    Raises:
        SaveError: A file has changed since it was hashed.
    """
    (folder / PROJECT).mkdir(exist_ok=True)
    entries = {}
    for role, source in project.files.items():
        path = folder / PROJECT / (PROJECT_ARCHIVE if role == PROJECT_ROLE else project.digests[role])
        if not path.exists():
            shutil.copyfile(source, path)
        entries[role] = describe_file(path, folder)
        if role != PROJECT_ROLE and entries[role]["sha256"] != project.digests[role]:
            raise SaveError(f"{source} has changed during `save`; wait until it is written, and save again")
    return entries
