"""Lists the importers, finds the one for a path, and checks what it needs before it runs."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Sequence
from functools import cache
from importlib.util import find_spec
from pathlib import Path, PurePosixPath

from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemble_runtime.util.installation import suggest_extras, suggest_packages
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.importers import lightgbm_cv, scikit_learn
from ensemblectl.importing.init.importers.base import Importer
from ensemblectl.running.local.training.selection import is_in_training_environment
from ensemblectl.util.integration_registry import list_hooks


@cache
def list_importers() -> Sequence[Importer]:
    """Return the importers of the integrations, followed by those of single files."""
    return (*list_hooks("importer"), lightgbm_cv.IMPORTER, scikit_learn.IMPORTER)


def find_importer(path: Path) -> Importer | None:
    """Return the first importer that recognizes a folder or file."""
    return next((importer for importer in list_importers() if importer.recognize(path)), None)


def reject_saved_ensemble(folder: Path) -> None:
    """Reject a folder that only its importer may read, because its models alone would give other predictions.

    Raises:
        ModelInvalidError: An importer recognizes the folder.
    """
    importer = find_importer(folder)
    if importer is not None:
        raise ModelInvalidError(
            f"{folder}: {importer.description}, whose files are only parts of it; pass exactly this folder"
        )


def reject_remote_ensemble(source: str, files: Sequence[str]) -> None:
    """Like `reject_saved_ensemble`, for the files of a bucket or an artifact, of which only the names are known.

    Raises:
        ModelInvalidError: An importer recognizes a folder of empty files with these names.
    """
    paths = [PurePosixPath(file) for file in files]
    for parent in dict.fromkeys(path.parent for path in paths):
        with tempfile.TemporaryDirectory() as folder:
            for name in {path.relative_to(parent).parts[0] for path in paths if parent in path.parents}:
                with contextlib.suppress(OSError, ValueError):  # not every key is a valid file name
                    Path(folder, name).touch(exist_ok=False)
            importer = find_importer(Path(folder))
        if importer is not None:
            raise ModelInvalidError(
                f"{source}: holds {importer.description}, whose files are only parts of it; "
                "download it, and pass its folder"
            )


def check_requirements(importer: Importer, path: Path, hints: Hints, options: Sequence[str]) -> None:
    """Check the options, the opt-in and the library of an import. `options` are those that the user has passed.

    Raises:
        EnsembleError: The message names what to remove, pass or install.
    """
    subject = f"{path}: {importer.description}"
    for option in options:
        if importer.options is not None and option not in importer.options:
            raise ManifestError(f"{option}: does not apply to {path}, which is {importer.description}; remove it")
    if importer.needs_pickle and not hints.allow_pickle:
        raise ModelInvalidError(f"{subject}, whose pickles can run code; if you trust it, pass --allow-pickle")
    if is_in_training_environment():  # the library is installed there
        return
    if importer.module is not None and find_spec(importer.module) is None:
        remedy = suggest_extras(importer.extra) if importer.extra else suggest_packages(importer.module)
        raise ModelInvalidError(f"{subject}, but {importer.module} is not installed; {remedy}")
