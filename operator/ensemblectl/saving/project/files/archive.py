"""Writes the index and the small files of a project into its archive. A large file stays where it is until `build`."""

from __future__ import annotations

import hashlib
import os
import shutil
import zipfile
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ensemble_runtime.config.transforms.functions import LARGE_FILE_ROLES, PROJECT_ROLE
from ensemble_runtime.programs.functions.project.index import INDEX_ENTRY, ProjectFile, ProjectIndex, relocate_paths
from ensemblectl.saving.packing.outside import stamp_file
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.project.files.rules import Reason
from ensemblectl.saving.project.files.selection import FileSelection

_LARGE_BYTES = 2**20
_ALWAYS_LARGE_BYTES = 4 * _LARGE_BYTES
_MAX_PLACEHOLDERS = 1000
"""A folder with more files that are left out is guarded as a whole."""
_READABLE_REASONS = (
    Reason.UNUSED,
    Reason.DATA,
    Reason.SAMPLE,
    Reason.SECRET,
    Reason.NOTEBOOK,
    Reason.EXCLUDED,
    Reason.UNREADABLE,
)
"""The code may test whether such a file exists."""
_GUARDED_REASONS = (Reason.VERSION_CONTROL, Reason.ENVIRONMENT, Reason.SAVED, Reason.UNREADABLE)
"""A library may probe a cache or its credentials, and expects the usual error."""


@dataclass
class StoredProject:
    """The files of the transform, before they are in the folder."""

    files: dict[str, Path]
    """By role."""
    digests: dict[str, str] = field(default_factory=dict)
    """Those of the large files, by role."""


@dataclass(frozen=True)
class ArchiveWriter:
    """Stores the selected files."""

    selection: FileSelection
    contents: Mapping[Path, bytes]
    """Those of the texts, and of the files that exist only in the copy."""
    earlier_large_files: int | None
    """Their number in the folder that is saved over."""

    def write(self, index: ProjectIndex, path: Path, progress: Progress) -> StoredProject:
        """Write the archive. `index` lacks the files and the folders."""
        stored = StoredProject({PROJECT_ROLE: path})
        contents = self.contents
        roles = self._assign_roles()
        entries = []
        with zipfile.ZipFile(path, "w") as archive:
            for count, file in enumerate(sorted({*self.selection.stored, *contents})):
                progress.show(f"storing the project: {count:,} of {len(self.selection.stored):,} files")
                entry = _describe_file(file, contents.get(file), index.relocated)
                if file in roles:
                    entry = entry.model_copy(update={"role": roles[file]})
                    stored.files[roles[file]] = file
                    stored.digests[roles[file]] = entry.sha256
                elif entry.sha256 not in archive.NameToInfo:
                    _write_entry(archive, entry.sha256, contents.get(file, file))
                entries.append(entry)
            changes = {"files": tuple(entries), **self._describe_folders()}
            _write_entry(archive, INDEX_ENTRY, index.model_copy(update=changes).model_dump_json().encode())
        return stored

    def _assign_roles(self) -> dict[Path, str]:
        """A version with another number of files needs new pods, so a size near the limit does not change it."""
        sizes = {path: size for path, size in self.selection.stored.items() if path not in self.contents}
        count = sum(size >= _LARGE_BYTES for size in sizes.values())
        least = sum(size >= _ALWAYS_LARGE_BYTES for size in sizes.values())
        if self.earlier_large_files is not None and least <= self.earlier_large_files <= len(sizes):
            count = self.earlier_large_files
        largest = sorted(sizes, key=lambda path: (-sizes[path], path))[: min(count, len(LARGE_FILE_ROLES))]
        return dict(zip(sorted(largest), LARGE_FILE_ROLES, strict=False))

    def _describe_folders(self) -> dict[str, object]:
        selection = self.selection
        readable = [path for path, reason in selection.left_out.items() if reason in _READABLE_REASONS]
        counts = Counter(path.parent for path in readable)
        crowded = {folder for folder, count in counts.items() if count > _MAX_PLACEHOLDERS}
        placeholders = {path for path in readable if path.parent not in crowded}
        absent = crowded.union(self._list_absent())

        missing = {*selection.left_out, *selection.left_out_folders} - placeholders
        listings = {}
        for folder, names in sorted(selection.listings.items()):
            listings[str(folder)] = tuple(name for name in names if folder / name not in missing)
        return {"listings": listings, "left_out": _to_texts(placeholders), "absent": _to_texts(absent)}

    def _list_absent(self) -> Iterator[Path]:
        yield from (path for path, reason in self.selection.left_out_folders.items() if reason in _GUARDED_REASONS)
        yield from (
            path for path, reason in self.selection.left_out.items() if reason in (Reason.LOG, Reason.CREDENTIAL)
        )


def _to_texts(paths: Collection[Path]) -> tuple[str, ...]:
    return tuple(sorted(map(str, paths)))


def _describe_file(path: Path, content: bytes | None, relocated: Sequence[str]) -> ProjectFile:
    if content is None:
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
    else:
        digest = hashlib.sha256(content).hexdigest()
    is_text = b"\0" not in (content or b"")  # a longer path would damage a database
    # A database may have changed only in its write-ahead log. Some files exist only in the copy.
    modified_ns = max((time_ns for time_ns, _ in filter(None, stamp_file(str(path)))), default=0)
    return ProjectFile(
        path=str(path),
        sha256=digest,
        modified_ns=modified_ns,
        is_executable=os.access(path, os.X_OK),
        has_paths=content is not None and is_text and relocate_paths(content, relocated, "/") != content,
    )


def _write_entry(archive: zipfile.ZipFile, name: str, content: bytes | Path) -> None:
    entry = zipfile.ZipInfo(name)  # unlike a name, it has a fixed timestamp
    if isinstance(content, bytes):
        archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
        return
    with content.open("rb") as source, archive.open(entry, "w", force_zip64=True) as target:
        shutil.copyfileobj(source, target)
