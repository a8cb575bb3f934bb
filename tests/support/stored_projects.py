"""Stores a project as `save` does, but with given accesses instead of a survey."""

from __future__ import annotations

import os
import zipfile

from ensemble_runtime.programs.functions.project.index import INDEX_ENTRY, Entry, ProjectIndex
from ensemblectl.saving.observing.predict.reference import ReferenceResults
from ensemblectl.saving.project.files.access import Accesses
from ensemblectl.saving.project.messages import Request, Survey
from ensemblectl.saving.project.storing import store_project
from ensemblectl.saving.reading.file_records import FileArguments


def write(root, files):
    for name, content in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, int):
            with path.open("wb") as file:
                file.write(name.encode())
                file.truncate(content)
        else:
            path.write_text(content)


def store(root, *, earlier=None, include=(), exclude=(), app=None, sent=(), **used):
    """Return the index and the files of a project whose sample has used these relative paths."""
    accesses = Accesses(**{kind: {os.path.normpath(root / name) for name in names} for kind, names in used.items()})
    entry = Entry(module="infer", attribute="predict", working_folder=str(root), import_paths=(str(root),), app=app)
    sent_files = [root / name for name in sent]
    request = Request(root / "out", root, entry, [], sent_files=sent_files, include=include, exclude=exclude)
    survey = Survey(entry, ReferenceResults([]), FileArguments(), accesses, [], [], frozenset(), 2**63)
    files = store_project(request, survey, root.parent / "stored.zip", earlier)
    with zipfile.ZipFile(files.stored.files["project"]) as archive:
        return ProjectIndex.model_validate_json(archive.read(INDEX_ENTRY)), files


def list_stored(index, root):
    return {os.path.relpath(file.path, root) for file in index.files}
