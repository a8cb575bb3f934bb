"""Describes for the report what is stored of a project, and what is not. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path

from ensemblectl.saving.project.files.elsewhere import HUB_REPOSITORY_PREFIX
from ensemblectl.saving.project.files.rules import Reason
from ensemblectl.saving.project.files.selection import Selection
from ensemblectl.util.messages import format_names

_MAX_NAMED_FILES = 3
"""The report only counts the files of a folder that has more."""


def describe_selection(selection: Selection, root: Path, elsewhere: Collection[Path]) -> list[str]:
    """Return the lines of the report. `elsewhere` are the stored folders and single files outside of `root`."""
    size = sum(selection.stored.values()) / 2**20
    lines = [f"stored {len(selection.stored):,} files of the project ({size:,.1f} MiB)"]
    if elsewhere:
        lines.append(f"stored from elsewhere: {format_names(sorted(set(map(_name_origin, elsewhere))))}")
    for reason in Reason:
        names = list(_list_names(selection, reason, root))
        if names:
            lines.append(f"left out, {reason}: {format_names(names)}")
    return lines


def _name_origin(path: Path) -> str:
    """A model of Hugging Face has several folders, and its name says more than they do."""
    repositories = [part for part in path.parts if part.startswith(HUB_REPOSITORY_PREFIX)]
    return repositories[0].removeprefix(HUB_REPOSITORY_PREFIX).replace("--", "/") if repositories else str(path)


def _list_names(selection: Selection, reason: Reason, root: Path) -> Iterator[str]:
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
