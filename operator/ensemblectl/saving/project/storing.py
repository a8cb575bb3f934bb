"""Stores the project that a survey has observed, and describes for the report what it leaves out.

A server has neither the user's folder nor their environment. So this chooses the `files` and the variables that the
code needs, without any secret.
"""

from __future__ import annotations

import os
import posixpath
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import filterfalse
from pathlib import Path, PurePath

from ensemble_runtime.programs.functions.project.index import ProjectIndex
from ensemblectl.saving.packing.installed import read_installation
from ensemblectl.saving.packing.variables import classify_variables, is_process_variable
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.project.apps import list_header_variables
from ensemblectl.saving.project.files.archive import ArchiveWriter, StoredProject
from ensemblectl.saving.project.files.databases import is_database, snapshot_open_databases
from ensemblectl.saving.project.files.elsewhere import (
    HUB_REPOSITORY_PREFIX,
    Elsewhere,
    ProjectScope,
    find_elsewhere,
    list_named_repositories,
)
from ensemblectl.saving.project.files.rules import Reason
from ensemblectl.saving.project.files.secret_files import remove_secret_files
from ensemblectl.saving.project.files.selection import FileSelection, Patterns, Usage, select_files
from ensemblectl.saving.project.files.texts import Mentions, read_text
from ensemblectl.saving.project.files.unstored import UnstoredPaths, WrittenFiles
from ensemblectl.saving.project.messages import Request, Survey
from ensemblectl.saving.reading.project import UsedPaths, Variables
from ensemblectl.util.messages import format_names

_WEB_FOLDERS = ("static", "staticfiles", "templates")
"""Frameworks read them by convention, so no code names them, and the sample requests none of their files."""

# fmt: off
_CACHE_VARIABLES = (
    "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_MODULES_CACHE", "TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME", "TORCH_HOME", "KERAS_HOME",
)
"""Libraries find their downloads by these, or else below HOME. The server must not have other values."""
# fmt: on
_LIBRARY_VARIABLES = ("KERAS_BACKEND", "TF_USE_LEGACY_KERAS", "TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD")

_MAX_NAMED_FILES = 3
"""The report only counts the files of a folder that has more."""


@dataclass(frozen=True)
class ProjectFiles:
    """A stored project, and what the report says about it."""

    stored: StoredProject
    originals: Sequence[Path]
    """The folders and single files that the copy replaces, and that the check must therefore lack."""
    lines: Sequence[str]
    warnings: Sequence[str]
    variables: Variables
    environment: Mapping[str, str]
    """What the checks need beside the environment of `save`, including the secrets of a `.env` file."""
    paths: UsedPaths


def store_project(request: Request, survey: Survey, archive: Path, earlier_large_files: int | None) -> ProjectFiles:
    """Write the archive of a project.

    Raises:
        SaveError: It has too many files, or needs one with a secret.
    """
    root = request.root
    accesses = survey.accesses
    patterns = Patterns(root, request.include, request.exclude)
    read = {*accesses.list_inputs(), *survey.sources}.difference(request.sent_files)
    scope = ProjectScope(root, accesses, request.sent_files, survey.started_ns)
    is_included = partial(patterns.matches, patterns=request.include)
    unstored = UnstoredPaths(root, accesses, scope, is_included, has_repeated=not survey.ledger.has_outside_effects)
    paths = unstored.describe()
    elsewhere = find_elsewhere(scope, accesses, survey.packages, unstored.covers)
    own_files = [path for path in read if root in path.parents]
    mentions = Mentions()
    mentions.add_files({*own_files, *survey.sources})
    if request.entry.app is not None:
        mentions.paths.update(_WEB_FOLDERS)
    elsewhere.whole_folders.update(list_named_repositories(mentions.literals))
    histories = None if request.entry.app is None else unstored.list_appended_files()
    samples = {*request.sent_files, *request.data_files}
    usage = Usage(read, set(map(Path, accesses.written)), samples, mentions, histories)
    selection = select_files(patterns, elsewhere, usage, request.destination.resolve())
    unstored.remove_from(selection)
    dotenv = remove_secret_files(selection, patterns, usage)
    if request.entry.app is not None:
        paths = paths.add_writable(_list_writable_files(selection, usage, root))

    outside = _list_outermost(path for path in (*selection.listings, *selection.stored) if root not in path.parents)
    outside = [path for path in outside if path != root]
    output_folders = {path for path in elsewhere.written_folders if not selection.listings.get(path)}
    stored_outside = sorted(set(outside) - output_folders)
    roots = [root, *stored_outside, *elsewhere.whole_folders]
    environment = {**os.environ, **dotenv}
    locations = select_locations(environment, roots, Path.home())
    others = {name: value for name, value in environment.items() if locations.get(name) is None}
    named = {*mentions.list_variables(others), *list_header_variables(request.entry.app)}
    named |= _list_path_variables(others, Path(survey.entry.working_folder), read)
    variables = select_variables(others, {*accesses.variables, *named, *dotenv}, roots)
    written_outside = filter(Path.is_absolute, map(Path, paths.written))  # a rehearsal writes these into its copy
    index = ProjectIndex(
        entry=survey.entry,
        folder=str(root),
        files=(),
        relocated=_list_relocated([root, *outside, *written_outside], accesses.named, elsewhere),
        locations=locations,
        rewrites_files=bool({*survey.rewritten, *unstored.list_updated_files()}),
    )
    writer = ArchiveWriter(selection, _read_contents(selection, survey, unstored), earlier_large_files)
    stored = writer.write(index, archive, Progress())
    lines = _describe_selection(selection, usage, root, stored_outside)
    warnings = [*_list_warnings(selection, survey), *_describe_real_writes(survey, root, unstored.written_files)]
    environment = {**dotenv, **variables.defaults}
    return ProjectFiles(stored, [root, *stored_outside], lines, warnings, variables, environment, paths)


def _list_writable_files(selection: FileSelection, usage: Usage, root: Path) -> Iterator[str]:
    """The sample calls one route, so nothing shows whether the others write to a database."""
    for path in selection.stored:
        if root in path.parents and (usage.is_history(path) or is_database(path)):
            yield _shorten(path, root)


def _read_contents(selection: FileSelection, survey: Survey, unstored: UnstoredPaths) -> dict[Path, bytes]:
    """Return `ArchiveWriter.contents`."""
    contents = snapshot_open_databases(selection)
    contents |= dict([*_list_texts(selection.stored), *_list_metadata(survey)])
    if survey.overlay_obstacle is not None:  # the real files may have the sample's rows
        contents |= unstored.list_initial_contents(selection)
    return contents


def _list_warnings(selection: FileSelection, survey: Survey) -> Iterator[str]:
    for pattern in selection.unmatched:
        yield f"the pattern '{pattern}' matches no file of the project"
    if survey.rewritten:
        yield (
            f"{format_names(Path(path).name for path in survey.rewritten)}: each record writes this file, so a replica "
            "runs one record at a time; use `tempfile` for a name of its own"
        )


def _describe_real_writes(survey: Survey, root: Path, written: Collection[Path]) -> list[str]:
    """Return a warning if the sample has written into the project's real folder."""
    diverted = set(map(Path, survey.diverted))
    real = [path for path in set(written) - diverted if root in path.parents]
    names = sorted(_shorten(path, root) for path in filterfalse(WrittenFiles(survey.accesses).is_download, real))
    if survey.overlay_obstacle is None or not names:
        return []
    return [
        f"the sample has written {format_names(names)} in the project's folder, on which `save` could not put an "
        f"overlay ({survey.overlay_obstacle}); if that matters, run `save` in a copy of the folder"
    ]


def _list_texts(paths: Collection[Path]) -> Iterator[tuple[Path, bytes]]:
    for path in paths:
        if (text := read_text(path)) is not None:
            yield path, text.encode(errors="surrogateescape")


def _list_outermost(paths: Iterator[Path]) -> list[Path]:
    candidates = set(paths)
    return sorted(path for path in candidates if candidates.isdisjoint(path.parents))


def _list_relocated(roots: Sequence[Path], named: Collection[str], elsewhere: Elsewhere) -> tuple[str, ...]:
    """Return the stored paths, and the folders above them from which the code has built a path."""
    parents = {parent for root in roots for parent in root.parents}.intersection(map(Path, named))
    return tuple(sorted(map(str, {*roots, *parents, *elsewhere.written_folders} - {Path("/")})))


def _list_metadata(survey: Survey) -> Iterator[tuple[Path, bytes]]:
    """Yield the metadata of each editable package, which may read its own version."""
    installation = read_installation()
    renamed = {Path(folder): module for module, folder in survey.entry.renamed_packages.items()}
    for path in survey.packages:
        import_path = Path(survey.entry.import_paths[0]) if path in renamed else path.parent
        for package in installation.find_editable_packages(renamed.get(path, path.stem), path):
            text = package.distribution.read_text("METADATA")
            if text is not None:
                folder = f"{package.name.replace('-', '_')}-{package.distribution.version}.dist-info"
                yield import_path / folder / "METADATA", text.encode()


def select_locations(
    environment: Mapping[str, str], roots: Collection[PurePath], home: PurePath
) -> dict[str, str | None]:
    """Return `ProjectIndex.locations`: the variables that name a cache, or a folder above stored files.

    Args:
        roots: The stored folders and single files.
    """
    locations: dict[str, str | None] = dict.fromkeys(_CACHE_VARIABLES) | {"HOME": str(home)}
    for name, value in sorted(environment.items()):
        path = _to_path(value)
        is_above_files = not home.is_relative_to(path) and any(path in root.parents for root in roots)
        if name in _CACHE_VARIABLES:
            locations[name] = str(path) if path.is_absolute() else None
        elif is_above_files and not is_process_variable(name):
            locations[name] = str(path)
    return locations


def select_variables(environment: Mapping[str, str], read: Collection[str], roots: Collection[PurePath]) -> Variables:
    """Return the variables that the project's own code reads, and those that name its stored files."""
    values = {}
    for name, value in environment.items():
        path = _to_path(value.removeprefix("file://"))
        if name in read or name in _LIBRARY_VARIABLES or any(map(path.is_relative_to, roots)):
            values[name] = value
    variables = classify_variables(values)
    if any(f"/{HUB_REPOSITORY_PREFIX}" in str(root) for root in roots):
        return replace(variables, defaults={**variables.defaults, "HF_HUB_OFFLINE": "1"})
    return variables


def _list_path_variables(environment: Mapping[str, str], folder: PurePath, read: Collection[PurePath]) -> set[str]:
    """Return the variables that lead from a folder to a file that was read, which a library may have found that way."""
    used: set[PurePath] = set()
    for file in read:
        if file.suffix not in (".py", ".pyc"):
            used.update(path for path in (file, *file.parents) if folder in path.parents)
    return {name for name, value in environment.items() if folder / _to_path(value) in used}


def _to_path(value: str) -> PurePath:
    return PurePath(posixpath.normpath(value))


def _describe_selection(selection: FileSelection, usage: Usage, root: Path, elsewhere: Collection[Path]) -> list[str]:
    """Return the lines of the report. `elsewhere` are the stored folders and single files outside of `root`."""
    size = sum(selection.stored.values()) / 2**20
    lines = [f"stored {len(selection.stored):,} files of the project ({size:,.1f} MiB)"]
    if elsewhere:
        lines.append(f"stored from elsewhere: {format_names(sorted(set(map(_name_origin, elsewhere))))}")
    histories = sorted(_shorten(path, root) for path in selection.stored if usage.is_history(path))
    if histories:
        lines.append(f"stored with their earlier rows, because the app appends to them: {format_names(histories)}")
    for reason in Reason:
        names = list(_list_names(selection, reason, root))
        if names:
            lines.append(f"left out, {reason}: {format_names(names)}")
    return lines


def _name_origin(path: Path) -> str:
    """A model of Hugging Face has several folders, and its name says more than they do."""
    repositories = [part for part in path.parts if part.startswith(HUB_REPOSITORY_PREFIX)]
    return repositories[0].removeprefix(HUB_REPOSITORY_PREFIX).replace("--", "/") if repositories else str(path)


def _list_names(selection: FileSelection, reason: Reason, root: Path) -> Iterator[str]:
    folders = [path for path, own in selection.left_out_folders.items() if own is reason]
    names = ["__pycache__" if path.name == "__pycache__" else _shorten(path, root) for path in sorted(folders)]
    yield from (f"{name}/" for name in dict.fromkeys(names))

    files = sorted(path for path, own in selection.left_out.items() if own is reason)
    counts = Counter(path.parent for path in files)
    yield from (_shorten(path, root) for path in files if counts[path.parent] <= _MAX_NAMED_FILES)
    for folder, count in counts.items():
        if count > _MAX_NAMED_FILES:
            yield f"{count:,} files in {_shorten(folder, root)}/"


def _shorten(path: Path, root: Path) -> str:
    return str(path.relative_to(root) if path.is_relative_to(root) else path)
