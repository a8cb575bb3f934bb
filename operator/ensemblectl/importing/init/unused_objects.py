"""Reports the saved objects beside the members that the ensemble does not apply, such as a scaler."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path

from ensemble_runtime.data.saved_objects import SAVED_OBJECT_SUFFIXES, SavedObject, identify_saved_object
from ensemblectl.importing.init.discovery import ModelFile, SkippedFiles
from ensemblectl.importing.init.evidence import Hints

_MAX_SIBLINGS = 1000
_TRANSFORMER_MODULE = re.compile(
    r"sklearn\.(preprocessing|impute|decomposition|feature_|compose\._column)|category_encoders\.|feature_engine\."
)


def list_unused_objects(
    members: Sequence[ModelFile], rejected: Sequence[ModelFile], skipped: SkippedFiles, hints: Hints
) -> list[str]:
    """Return a guess for each pickle or skops file that the members may need.

    Args:
        members: The files that the ensemble is made of.
        rejected: The files of folders and artifacts that were inspected, and are not usable models.
        skipped: The other files of those folders.
    """
    others = [file.path for file in rejected if file.uri is None]
    for reason, paths in skipped.items():
        if reason != "hidden":
            others += paths
    local_members = [file.path for file in members if file.uri is None]
    guesses = _check_local_files(local_members, others, has_classes=bool(hints.classes))
    for file in rejected:
        if file.uri is not None and file.path.suffix.lower() in SAVED_OBJECT_SUFFIXES:
            guesses.append(_describe_unknown_object(file.path))
    return guesses


def _check_local_files(members: Sequence[Path], skipped: Collection[Path], *, has_classes: bool) -> list[str]:
    seen = {path.resolve() for path in members}
    guesses = []
    for path in (*skipped, *_list_siblings(members)):
        saved = identify_saved_object(path)
        if saved is None or path.resolve() in seen:
            continue
        seen.add(path.resolve())
        is_replaced = has_classes and saved.class_name == "LabelEncoder"
        # A user who lists the files has left the other models out on purpose.
        is_relevant = path in skipped or _is_transformer(saved)
        if is_relevant and not is_replaced:
            guesses.append(_describe_unused(path, saved))
    return guesses


def _list_siblings(members: Sequence[Path]) -> Iterator[Path]:
    """Yield the files beside the members that do not include their own preprocessing."""
    folders = {path.parent for path in members if not _is_pipeline(path)}
    for folder in sorted(folders):
        yield from sorted(islice(folder.glob("[!.]*"), _MAX_SIBLINGS))


def _is_pipeline(path: Path) -> bool:
    saved = identify_saved_object(path)
    return saved is not None and saved.class_name == "Pipeline"


def _is_transformer(saved: SavedObject) -> bool:
    return _TRANSFORMER_MODULE.match(saved.module) is not None and saved.class_name.isidentifier()


def _describe_unused(path: Path, saved: SavedObject) -> str:
    if saved.class_name == "LabelEncoder":
        return f"the LabelEncoder in {path} is not applied; pass its `classes_` with --classes, or move the file away"
    if _is_transformer(saved):
        return (
            f"the {saved.class_name[:80]} in {path} is not applied; if a model was fitted on its output, save both as "
            "`make_pipeline(transformer, model)` and pass only that file, and otherwise move it away"
        )
    return _describe_unknown_object(path)


def _describe_unknown_object(path: Path) -> str:
    return (
        f"the ensemble does not need the object in {path}; if it preprocesses the rows, save it in one Pipeline with "
        "the model, and otherwise list the models' files instead of their folder"
    )
