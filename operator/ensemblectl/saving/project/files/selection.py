"""Walks the folders of a project, and decides for each file whether it is stored."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, filterfalse
from pathlib import Path, PurePath

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.project.files import rules
from ensemblectl.saving.project.files.elsewhere import HUB_REPOSITORY_PREFIX, Elsewhere, list_hub_folders
from ensemblectl.saving.project.files.rules import Reason
from ensemblectl.saving.project.files.texts import Mentions

_HUB_PREFIXES = (HUB_REPOSITORY_PREFIX, "datasets--", "spaces--")
_MAX_FILES = 100_000
_MAX_UNOPENED_BYTES_ELSEWHERE = 2**31
"""A folder from elsewhere with more than this is a store of data or of experiments, and not a part of the project."""


@dataclass(frozen=True)
class Patterns:
    """The user's `--include` and `--exclude`. Each is relative to the project's folder, or absolute."""

    root: Path
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()

    def matches(self, path: Path, patterns: Sequence[str]) -> bool:
        """Return whether one of some patterns matches a path."""
        if not patterns:
            return False
        if path.is_relative_to(self.root):
            return rules.matches(path.relative_to(self.root), patterns)
        return rules.matches(path, [pattern for pattern in patterns if pattern.startswith(("/", "*"))])

    def names_exactly(self, path: Path) -> bool:
        """Return whether `--include` has this very file, which alone stores a secret."""
        return any(self.root / pattern == path for pattern in self.include)

    def shorten(self, path: Path) -> str:
        """Return a path as the user would pass it."""
        return str(path.relative_to(self.root) if path.is_relative_to(self.root) else path)

    def reaches_into(self, folder: Path) -> bool:
        """Return whether `--include` names a folder, or something within it."""
        return any((self.root / pattern).is_relative_to(folder) for pattern in self.include)


@dataclass
class FileSelection:
    """The decisions."""

    stored: dict[Path, int] = field(default_factory=dict)
    """The size of each file."""
    left_out: dict[Path, Reason] = field(default_factory=dict)
    left_out_folders: dict[Path, Reason] = field(default_factory=dict)
    """Those that were not walked."""
    listings: dict[Path, list[str]] = field(default_factory=dict)
    unmatched: list[str] = field(default_factory=list)
    """The user's patterns that have matched nothing."""

    def leave_out(self, path: Path, reason: Reason) -> None:
        """Revoke the decision to store a file."""
        del self.stored[path]
        self.left_out[path] = reason


@dataclass(frozen=True)
class Usage:
    """The files that the survey has used."""

    read: Collection[Path]
    written: Collection[Path]
    samples: Collection[Path]
    """The files of `data`."""
    mentions: Mentions
    """The words of the texts that it has read. The selection adds those of the texts that these name."""
    histories: Collection[Path] | None = None
    """For a web app, the files to which the sample has appended. Another route may show their earlier rows."""

    def has_read(self, path: Path) -> bool:
        """Return whether the code has read a file, also through the target of a link, or needs its past."""
        return path in self.read or self.is_history(path) or (path.is_symlink() and path.resolve() in self.read)

    def is_history(self, path: Path) -> bool:
        """Return whether some route of a web app appends to a file."""
        if self.histories is None:
            return False
        return path in self.histories or (path.name in self.mentions.appended and path not in self.written)


def select_files(patterns: Patterns, elsewhere: Elsewhere, usage: Usage, destination: Path) -> FileSelection:
    """Return what is stored of the project's folder, and of the paths elsewhere.

    Raises:
        SaveError: There are too many files.
    """
    root = patterns.root
    selector = _Selector(patterns, usage, destination)
    selector.add_folder(root, only_related=True)
    included = [root / pattern for pattern in patterns.include if not (root / pattern).is_relative_to(root)]
    read_folders = {parent for path in usage.read for parent in path.parents}
    folder_names = {folder.name for folder in read_folders}
    repositories = filter(_is_hub_repository, read_folders)
    hub_folders = chain.from_iterable(list_hub_folders(repository, folder_names) for repository in repositories)
    for folder in sorted({*elsewhere.whole_folders, *hub_folders, *filter(Path.is_dir, included)}):
        selector.add_folder(folder)
    for folder in sorted(elsewhere.folders):
        selector.add_folder(folder, only_related=True, max_unopened_bytes=_MAX_UNOPENED_BYTES_ELSEWHERE)

    # The code may also read a file in a folder that is left out, such as a cache of downloads.
    skipped = filter(_is_no_package_file, (path for path in usage.read if root in path.parents))
    for path in sorted({*elsewhere.files, *filter(Path.is_file, [*included, *skipped])}):
        selector.add_file(path)
    for folder in elsewhere.written_folders:
        selector.selection.listings.setdefault(folder, [])
    return selector.finish()


def _is_hub_repository(folder: Path) -> bool:
    return folder.name.startswith(HUB_REPOSITORY_PREFIX)


def _is_no_package_file(path: Path) -> bool:
    is_in_environment = any((parent / "pyvenv.cfg").exists() for parent in path.parents)
    return {"__pycache__", "site-packages", "blobs"}.isdisjoint(path.parts) and not is_in_environment


class _Selector:
    def __init__(self, patterns: Patterns, usage: Usage, destination: Path) -> None:
        self.selection = FileSelection()
        self._patterns = patterns
        self._usage = usage
        self._destination = destination

    def add_folder(self, folder: Path, *, only_related: bool = False, max_unopened_bytes: int | None = None) -> None:
        """Decide on each file below a folder. `only_related` leaves out those that nothing connects with the code."""
        if folder in self.selection.listings:
            return
        sizes = dict(self._walk(folder, ancestors=frozenset()))
        reasons = self._classify_files(folder, sizes)
        if only_related:
            candidates = [path for path, reason in reasons.items() if reason is None]
            reasons |= dict.fromkeys(self._list_unrelated(folder, candidates), Reason.UNUSED)
        kept = [path for path, reason in reasons.items() if reason is None]
        unopened = list(filterfalse(self._usage.has_read, kept))
        if max_unopened_bytes is not None and sum(sizes[path] for path in unopened) > max_unopened_bytes:
            reasons |= dict.fromkeys(unopened, Reason.DATA)
        for path, size in sizes.items():
            self._decide(path, size, reasons[path])

    def _list_unrelated(self, folder: Path, paths: Collection[Path]) -> set[Path]:
        """Return the files that no record is likely to open. They may be private, and a server reports a mistake."""
        usage = self._usage
        relative = {path: path.relative_to(folder) for path in paths}
        opened = {relative[path] for path in filter(usage.has_read, paths)}
        peers = rules.select_peers(relative.values(), opened)
        inputs = rules.select_input_arrays(relative.values(), opened, {path.suffix for path in usage.samples})
        unrelated = set()
        for path, name in relative.items():
            is_in_used_folder = any(folder / parent in usage.read for parent in name.parents[:-1])
            may_be_model = rules.may_be_model(name) and name not in inputs
            if not (usage.has_read(path) or is_in_used_folder or name in peers or may_be_model):
                unrelated.add(path)

        # A module that a later record imports may name further files.
        named = relative.keys() - unrelated
        while True:
            usage.mentions.add_modules(named)
            named = {path for path in unrelated if usage.mentions.names_file(relative[path])}
            if not named:
                return unrelated
            unrelated -= named

    def _classify_files(self, folder: Path, sizes: Mapping[Path, int]) -> dict[Path, Reason | None]:
        relative: dict[Path, PurePath] = {path: path.relative_to(folder) for path in sizes}
        opened = {relative[path] for path in filter(self._usage.has_read, sizes)}
        data_sets = rules.select_data_sets({relative[path]: size for path, size in sizes.items()}, opened)
        reasons: dict[Path, Reason | None] = dict.fromkeys(sizes)
        for path, name in relative.items():
            if path in self._usage.samples and name not in opened:
                reasons[path] = Reason.SAMPLE
            elif name in data_sets:
                reasons[path] = Reason.DATA
            elif name not in opened:
                reasons[path] = rules.classify_unopened_file(name)
        return reasons

    def add_file(self, path: Path) -> None:
        """Decide on a file that the code has used or named, unless its folder has been walked."""
        if path in self.selection.stored or path in self.selection.left_out:
            return
        size = path.stat().st_size
        self._decide(path, size, self._classify_files(path.parent, {path: size})[path])

    def finish(self) -> FileSelection:
        """Return the selection."""
        selection = self.selection
        paths = [*selection.stored, *selection.left_out, *selection.listings, *selection.left_out_folders]
        for pattern in (*self._patterns.include, *self._patterns.exclude):
            if not any(self._patterns.matches(path, [pattern]) for path in paths):
                selection.unmatched.append(pattern)
        if len(selection.stored) > _MAX_FILES:
            raise SaveError(
                f"the project has {len(selection.stored):,} files, expected at most {_MAX_FILES:,}; run `save` in the "
                "project's own folder, or pass --exclude"
            )
        return selection

    def _decide(self, path: Path, size: int, reason: Reason | None) -> None:
        patterns = self._patterns
        is_output = path in self._usage.written and not self._usage.has_read(path)
        is_written_log = path in self._usage.written and rules.is_log(Path(*path.parts[-2:]))
        if is_output or (is_written_log and not self._usage.is_history(path)):
            reason = Reason.LOG
        if patterns.matches(path, patterns.exclude):
            reason = Reason.EXCLUDED
        is_included = patterns.matches(path, patterns.include) and not rules.is_credential(Path(*path.parts[-2:]))
        if is_included or patterns.names_exactly(path):
            reason = None
        if reason is None and not os.access(path, os.R_OK):
            reason = Reason.UNREADABLE
        if reason is None:
            self.selection.stored[path] = size
        else:
            self.selection.left_out[path] = reason

    def _walk(self, folder: Path, ancestors: frozenset[Path]) -> Iterator[tuple[Path, int]]:
        """Yield each regular file with its size. Links are followed, unless they lead to a folder above them."""
        target = folder.resolve()
        if any(ancestor.is_relative_to(target) for ancestor in ancestors) or folder in self.selection.listings:
            return
        try:
            entries = [entry for entry in os.scandir(folder) if _is_unicode(entry.name)]
        except OSError:
            self.selection.left_out_folders[folder] = Reason.UNREADABLE
            return
        names = [entry.name for entry in entries]
        reason = self._classify_folder(folder, names) if ancestors else None
        if reason is not None:
            self.selection.left_out_folders[folder] = reason
            return
        self.selection.listings[folder] = names
        for entry in entries:
            if entry.is_dir():
                yield from self._walk(Path(entry.path), ancestors | {target})
            elif entry.is_file():
                yield Path(entry.path), entry.stat().st_size

    def _classify_folder(self, folder: Path, names: Sequence[str]) -> Reason | None:
        if folder.resolve() == self._destination:
            return Reason.SAVED
        if folder.name == "blobs" and _is_hub_repository(folder.parent):
            return Reason.CACHE
        if self._patterns.reaches_into(folder):
            return None
        if folder.name.startswith(_HUB_PREFIXES):  # a cache is shared, and `select_files` adds the models in use
            is_named = folder.name.partition("--")[2].replace("--", "/") in self._usage.mentions.literals
            return None if is_named else Reason.CACHE
        return rules.classify_folder(folder.name, names)


def _is_unicode(name: str) -> bool:
    """The index is JSON, which cannot hold any other name."""
    return not any("\ud800" <= character <= "\udfff" for character in name)
