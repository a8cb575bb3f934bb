"""Runs the importers on the arguments of `init`, and manages the folders that they write."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from ensemble_runtime.config.pins import Pins
from ensemble_runtime.errors import ManifestError, ModelUnavailableError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.discovery import expand_pattern
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.importers.base import ImportedEnsemble, ImportedMembers, ImportRequest
from ensemblectl.importing.init.importers.registry import check_requirements, find_importer


@dataclass
class Imports:
    """The arguments of `init` after the saved ensembles among them have been imported."""

    arguments: list[str] = field(default_factory=list)
    """The ordinary arguments, and the model files that importers have written."""
    ensemble: ImportedEnsemble | None = None
    members: ImportedMembers | None = None
    """The result of the import, if its files are all the arguments."""
    sources: list[Path] = field(default_factory=list)
    """The paths that were imported."""
    original_versions: dict[Path, Pins] = field(default_factory=dict)
    """For each written model file, the versions that trained the ensemble that it is from."""
    decisions: Decisions = field(default_factory=Decisions)


@contextmanager
def import_ensembles(arguments: Sequence[str], folder: Path, hints: Hints, options: Sequence[str]) -> Iterator[Imports]:
    """Import the arguments that an importer recognizes. If the block fails, the exported files are removed.

    Args:
        arguments: Files, folders, globs and URIs.
        folder: The folder of the manifest.
        hints: The user's options.
        options: The names of the options that the user has passed to override evidence.

    Raises:
        EnsembleError: An import fails, or a complete ensemble is not the only argument.
    """
    expanded = [text for argument in arguments for text in expand_argument(argument)]
    is_only_argument = len(expanded) == 1
    imports = Imports()
    with ExitStack() as export_folders:
        for text in expanded:
            path = Path(text)
            importer = None if "://" in text else find_importer(path)
            if importer is None:
                imports.arguments.append(text)
                continue
            check_requirements(importer, path, hints, options)
            export_folder = export_folders.enter_context(_create_export_folder(path, folder))
            request = ImportRequest(path, hints, folder, export_folder, imports.decisions, is_only_argument)
            imported = importer.convert(request)
            imports.sources.append(path)
            if any(export_folder.iterdir()):
                imports.decisions.add(f"{path}: {importer.description}; its members are in {export_folder}")
            if not isinstance(imported, ImportedEnsemble):
                imports.arguments += map(str, imported.files)
                imports.original_versions |= dict.fromkeys(imported.files, importer.read_versions(path))
                imports.members = imported if is_only_argument else None
            elif is_only_argument:
                imports.ensemble = imported
            else:
                raise ManifestError(f"{path}: {importer.description}, which is a whole ensemble; pass only this path")
        yield imports


def expand_argument(argument: str) -> list[str]:
    """Expand a glob that matches a saved ensemble, and leave any other argument as it is."""
    paths = [] if "://" in argument else expand_pattern(argument)
    return list(map(str, paths)) if any(map(find_importer, paths)) else [argument]


@contextmanager
def _create_export_folder(source: Path, parent: Path) -> Iterator[Path]:
    """Create a new folder, so that the files of an earlier manifest stay as they are."""
    name = source.resolve().name if source.is_dir() else source.stem
    for number in count(1):
        folder = parent / (f"{name}-members" if number == 1 else f"{name}-members-{number}")
        try:
            folder.mkdir()
        except FileExistsError:
            continue
        except OSError as error:
            raise ModelUnavailableError(f"{folder}: {error.strerror}; write the manifest to another folder") from error
        break
    try:
        yield folder
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    if not any(folder.iterdir()):
        folder.rmdir()
