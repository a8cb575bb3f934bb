"""Turns the arguments of `save` into the request for a project."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ensemble_runtime.config.transforms.functions import MULTIPART_TYPE, AppOptions
from ensemble_runtime.programs.functions.project.index import Entry
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.project.apps import read_bodies
from ensemblectl.saving.project.messages import NO_MEMBER, Request
from ensemblectl.saving.reading.records.data_files import DataFiles, read_data
from ensemblectl.saving.reading.records.file_records import (
    FileArguments,
    describe_file_records,
    list_sent_files,
    locate_files,
)


@dataclass(frozen=True)
class Options:
    """See `save`."""

    include: Sequence[str]
    exclude: Sequence[str]
    batched: bool
    verify: bool
    explain: bool
    manifest: Mapping[str, Any] | None


def make_request(
    destination: Path, root: Path, entry: Entry, data: Any, options: Options, members: Any = None
) -> Request:
    """Return a request whose paths are absolute, because its processes change their working directories.

    Raises:
        EnsembleError: `data` cannot be read, or `members` has the wrong type.
    """
    if isinstance(members, Mapping) and members:
        raise SaveError("members: a project loads its own models; leave it out, or narrow them with a list of names")
    files = DataFiles((), data)
    if isinstance(data, str | os.PathLike):
        path = Path(data).expanduser().absolute()
        files = read_data(path, is_batched=options.batched) if entry.app is None else read_bodies(path, entry.app)
    records, file_arguments = _locate_files(files, root, entry.app)
    return Request(
        destination=destination.absolute(),
        root=root,
        entry=entry,
        data=records,
        file_arguments=file_arguments,
        data_files=list(map(_normalize, files.paths)),
        sent_files=list(map(_normalize, list_sent_files(records))),
        members=[NO_MEMBER] if members == {} else _to_list(members or ()),
        include=[_read_pattern(pattern, root) for pattern in _to_list(options.include)],
        exclude=[_read_pattern(pattern, root) for pattern in _to_list(options.exclude)],
        batched=options.batched,
        verify=options.verify,
        explain=options.explain,
        manifest=options.manifest,
    )


def _locate_files(files: DataFiles, root: Path, app: AppOptions | None) -> tuple[Any, FileArguments]:
    """Return the records with a `Path` for each file, and the form in which the function gets those."""
    if files.records is None:
        records, arguments = describe_file_records(files.paths)
        if app is not None and app.posts_json:
            remedy = f"pass --header 'Content-Type: {MULTIPART_TYPE}' for the field `file`, or their own media type"
            raise SaveError(f"data: got a folder of files, which JSON cannot hold; {remedy}")
        is_upload = app is not None and app.content_type == MULTIPART_TYPE
        return records, FileArguments() if is_upload else arguments
    if app is not None and app.content_type != MULTIPART_TYPE:
        return files.records, FileArguments()
    folders = [Path.cwd(), root, *(path.parent for path in files.paths[:1])]
    records, arguments = locate_files(files.records, folders)
    return records, arguments if app is None else FileArguments()


def _normalize(path: Path) -> Path:
    return Path(posixpath.normpath(path))


def _to_list(values: Any) -> list[str]:
    return [os.fspath(values)] if isinstance(values, str | os.PathLike) else list(map(os.fspath, values))


def _read_pattern(pattern: str, root: Path) -> str:
    """Return a pattern within the project as a relative one, and any other as an absolute one."""
    path = _normalize(root / Path(pattern.strip().replace("\\", "/")).expanduser())
    return str(path.relative_to(root) if path.is_relative_to(root) else path)
