"""Decides which paths of a project stay unstored, because a stored copy would lose its writes or miss an update.

A file outside the project that is read at the import, or once, is a model's file, and is stored. One that is written,
that later records read again, or that is a database, belongs to the surroundings.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

from ensemblectl.saving.packing.outside import is_cache_file
from ensemblectl.saving.project.files.access import IMPORT, Accesses
from ensemblectl.saving.project.files.databases import is_database
from ensemblectl.saving.project.files.elsewhere import ProjectScope
from ensemblectl.saving.project.files.selection import FileSelection
from ensemblectl.saving.reading.project import UsedPaths

_MIN_LOOKUPS = 3


class WrittenFiles:
    """Tells the files that the code has fetched for itself from those that hold what the sample has produced."""

    def __init__(self, accesses: Accesses) -> None:
        self._accesses = accesses
        self._history = accesses.history
        self._writers = defaultdict[Path, set[int]](set)
        """By folder, the calls that have written into it."""
        for name, calls in self._history.writes.items():
            self._writers[Path(name).parent] |= calls

    def is_output(self, path: Path) -> bool:
        """Return whether a written file exists only because of the sample."""
        name = str(path)
        has_unseen_writer = name not in self._history.writes and name not in self._accesses.read
        return has_unseen_writer or (self._history.is_new(name) and not self.is_download(path))

    def is_download(self, path: Path) -> bool:
        """Return whether the code has fetched or unpacked a file that was missing, and has then loaded it."""
        name = str(path)
        history = self._history
        is_state = name in history.appended or name in history.updated or name in self._accesses.databases
        if is_state or not history.is_new(name) or len(history.writes[name]) > 1:
            return False
        is_loaded = name in history.reads and history.count_reads(name) <= 1
        is_output_of_record = IMPORT not in history.writes[name] and len(self._writers[path.parent]) > 1
        return is_loaded and not is_output_of_record

    def is_input(self, path: Path, status: os.stat_result, *, imported_ns: int) -> bool:
        """Return whether a server may need a file that did not exist before the survey."""
        name = str(path)
        if "__pycache__" in path.parts:
            return False
        if is_cache_file(path):
            return True
        if name in self._history.writes:
            return self.is_download(path)
        # A library or a child process has written it.
        if name.rpartition("-")[0] in self._accesses.databases:  # a journal
            return False
        is_from_import = status.st_ctime_ns < imported_ns
        is_loaded_once = name in self._history.reads and self._history.count_reads(name) <= 1
        is_rewritten = name in self._accesses.changed and self.is_output(path)
        return is_from_import or (is_loaded_once and not is_rewritten)


class UnstoredPaths:
    """The decisions for one survey."""

    def __init__(
        self,
        root: Path,
        accesses: Accesses,
        scope: ProjectScope,
        is_included: Callable[[Path], bool],
        *,
        has_repeated: bool,
    ) -> None:
        """`has_repeated` is whether the survey has run some records twice."""
        self._root = root
        self._accesses = accesses
        self._history = accesses.history
        self._scope = scope
        self._has_repeated = has_repeated
        self._written = WrittenFiles(accesses)
        self.written_files = set(self._list_written_files())
        read = {path for path in self._list_reread_paths() if not is_included(path)}
        self._outside = read | {path for path in self.written_files if root not in path.parents}
        self._stored_folders = self._list_stored_folders()
        self._outside -= self._stored_folders
        self._external = set(self._list_external_paths(read & self._outside))
        self._outside |= self._external

    def covers(self, path: Path) -> bool:
        """Return whether a path is outside of the project, and must not be stored."""
        return not self._outside.isdisjoint((path, *path.parents))

    def remove_from(self, selection: FileSelection) -> None:
        """Drop these paths, and the files that the sample has created: a server begins without them, as it did."""
        outputs = set(filter(self._written.is_output, self.written_files))
        for decisions in (selection.stored, selection.left_out, selection.listings):
            for path in {*outputs.intersection(decisions), *filter(self.covers, decisions)}:
                del decisions[path]
        for folder, names in selection.listings.items():
            names[:] = [name for name in names if folder / name not in outputs]

    def list_appended_files(self) -> set[Path]:
        """Return the project's files that had a past before the code appended to them, without those of a logger."""
        history = self._history
        appended = {Path(name) for name in history.appended - history.logs if not history.is_new(name)}
        return {path for path in self.written_files & appended if self._root in path.parents}

    def list_updated_files(self) -> set[Path]:
        """Return the files that a record reads and then overwrites, so that two records must not run at once."""
        return self.written_files.intersection(map(Path, self._history.updated))

    def list_initial_contents(self, selection: FileSelection) -> dict[Path, bytes]:
        """Return the stored files that the sample has read and changed, as they were before."""
        contents = self._history.contents
        stored = self.written_files.intersection(selection.stored)
        return {path: contents[str(path)] for path in stored if str(path) in contents}

    def describe(self) -> UsedPaths:
        """Return the paths for the manifest."""
        written = set()
        for path in self.written_files:
            name = path.relative_to(self._root) if self._root in path.parents else path
            written.add(str(name) if self._has_fixed_name(str(path)) else f"{name.parent}/")
        return UsedPaths.from_paths(map(str, self._external), written)

    def _has_fixed_name(self, path: str) -> bool:
        """The name of any other file may hold a value of its record."""
        history = self._history
        calls = history.writes.get(path) or history.mentions.get(path, set())
        has_existed = path in history.stamps and not history.is_new(path)
        return len(calls) > 1 or IMPORT in calls or (has_existed and path in self._accesses.read)

    def _list_written_files(self) -> Iterator[Path]:
        for path in map(Path, {*self._history.written, *self._accesses.changed}):
            if is_cache_file(path) or "__pycache__" in path.parts:
                continue
            is_outside = self._scope.is_outside(path) and not self._written.is_download(path)
            if is_outside or self._root in path.parents:
                yield path

    def _list_reread_paths(self) -> Iterator[Path]:
        lookups = self._list_lookups()
        for name in {*self._history.reads, *self._accesses.named, *self._accesses.databases}:
            path = Path(name)
            is_code_or_cache = path.suffix in (".py", ".pyc") or is_cache_file(path)
            if is_code_or_cache or not self._scope.contains(path):
                continue
            is_reread = self._history.count_reads(name) > 1 or path in lookups
            is_specific = path.is_file() or self._scope.is_specific_folder(path)
            # An open connection reads its file for each query, and a rare record may write to it.
            if is_specific and (is_reread or is_database(path)):
                yield path

    def _list_lookups(self) -> set[Path]:
        """Without a repetition, a file for each customer shows only in that most records open a new one."""
        if self._has_repeated:
            return set()
        history = self._history
        once = [Path(name) for name, calls in history.reads.items() if IMPORT not in calls]
        lookups = set()
        for paths in _group_by_kind(once):
            first_readers = {min(history.reads[str(path)]) for path in paths}
            if len(first_readers) >= max(_MIN_LOOKUPS, history.call / 2):
                lookups.update(paths)
        return lookups

    def _list_stored_folders(self) -> set[Path]:
        """Return the folders above the project and the files that it loads, which cannot stay unstored as a whole."""
        inputs = filter(Path.is_file, self._accesses.list_inputs() - self._outside)
        folders = set(self._root.parents)
        for path in filter(self._scope.contains, inputs):
            folders.update(path.parents)
        return folders

    def _list_external_paths(self, read: Collection[Path]) -> Iterator[Path]:
        """Yield those that a server must find. Files that depend on the record are named by their folder."""
        needed = {path for path in self._outside if str(path) in self._accesses.read}
        needed |= set(read) - self.written_files
        needed -= {parent for path in self.written_files for parent in path.parents}
        for paths in _group_by_kind(needed):
            for path in paths:
                if self._history.is_new(str(path)):
                    continue
                is_one_of_many = len(paths) > 1 and self._depends_on_record(path)
                yield path.parent if is_one_of_many else path

    def _depends_on_record(self, path: Path) -> bool:
        is_read_by_some = 0 < self._history.count_reads(str(path)) < self._history.call
        has_own_folder = path.parent not in self._stored_folders and self._scope.is_specific_folder(path.parent)
        return is_read_by_some and has_own_folder and path not in self.written_files


def _group_by_kind(paths: Iterable[Path]) -> Iterable[list[Path]]:
    groups = defaultdict(list)
    for path in paths:
        groups[path.parent, path.suffix].append(path)
    return groups.values()
