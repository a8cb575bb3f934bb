"""Restores a stored project in a private copy, and imports it. That runs its code, which `allowCode` has permitted."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import secrets
import site
import sys
import zipfile
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from ensemble_runtime.config.transforms.functions import PROJECT_ROLE, REPLICA_VARIABLE
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.migrations.projects import list_rewritten_files, split_variables
from ensemble_runtime.models.devices.estimator_threads import limit_estimator_threads
from ensemble_runtime.programs.functions.process.surroundings import Surroundings
from ensemble_runtime.programs.functions.project.entry import Guard, import_entry
from ensemble_runtime.programs.functions.project.file_guard import FileGuard
from ensemble_runtime.programs.functions.project.index import FORMAT_VERSION, INDEX_ENTRY, ProjectIndex, relocate_paths
from ensemble_runtime.programs.functions.project.links import Links
from ensemble_runtime.programs.functions.project.listing_order import ListingOrder
from ensemble_runtime.programs.functions.project.private_copy import locate, write_copy
from ensemble_runtime.programs.functions.project.scratch import share_folder
from ensemble_runtime.programs.functions.project.write_lock import WriteLock
from ensemble_runtime.util.processes.variables import apply_variables

logger = logging.getLogger(__name__)

_roots: dict[str, Path] = {}
"""The private copy of this process's project, by the digest of its index."""


def load_project(files: Mapping[str, Path], variables: Collection[str], surroundings: Surroundings) -> Path:
    """Import the project among a transform's files, unless this process has, and return the root of its copy.

    Args:
        variables: The names of the environment variables that may hold the path of a stored file.

    Raises:
        EnsembleError: The copy cannot be written. The import itself may raise anything.
    """
    if PROJECT_ROLE not in files:
        raise ModelInvalidError(f"the function needs its project; restore the file `{PROJECT_ROLE}`")
    with zipfile.ZipFile(files[PROJECT_ROLE]) as archive:
        text = archive.read(INDEX_ENTRY)
        digest = hashlib.sha256(text).hexdigest()
        if digest in _roots:
            return _roots[digest]
        if _roots:
            raise ModelInvalidError("this process has imported another project; run one version at a time")
        document = _parse_index(text)
        _warn_about_rewritten_files(list_rewritten_files(document, archive))
        old_defaults, old_required = split_variables(document)
        apply_variables(old_defaults, old_required)
        index = ProjectIndex.model_validate(document)
        links = Links(index, surroundings)
        index = links.exempt_from_relocation()
        root = _provide_copy(digest, partial(_fill_copy, index, archive, files, links))

    _set_environment(index, root, {*variables, *old_defaults})
    ListingOrder({str(locate(root, folder)): names for folder, names in index.listings.items()}).install()
    links.follow_writes(root)  # its hook comes before that of the write lock, which resolves the links
    try:
        import_entry(index.entry, str(root), _make_guard(index, root, links))
    except SystemExit as error:
        raise ModelInvalidError(f"importing {index.entry} has exited with {error.code!r}") from error
    limit_estimator_threads([list(vars(module).values()) for module in list_project_modules(root)], 1)
    _roots[digest] = root
    return root


def list_project_modules(root: Path) -> list[ModuleType]:
    """Return the loaded modules whose files are in a private copy."""
    modules = [module for module in list(sys.modules.values()) if type(module) is ModuleType]
    return [module for module in modules if str(vars(module).get("__file__")).startswith(f"{root}/")]


def _make_guard(index: ProjectIndex, root: Path, links: Links) -> Guard:
    write_lock = WriteLock(root, [root, *links.list_shared_folders()] if index.rewrites_files else [])
    if not index.left_out and not index.absent:
        return write_lock.cover_call
    file_guard = FileGuard(index, root)

    @contextmanager
    def guard() -> Iterator[Collection[Path]]:
        with write_lock.cover_call() as locked_folders, file_guard.enforce():
            yield locked_folders

    return guard


def _parse_index(text: bytes) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(text)
    version = document.get("version", FORMAT_VERSION)
    if version > FORMAT_VERSION:
        raise ModelInvalidError(f"got a project of format {version}, expected at most {FORMAT_VERSION}; upgrade")
    return document


def _warn_about_rewritten_files(paths: Collection[str]) -> None:
    if paths:
        logger.warning(
            "%s: an earlier `save` has replaced values in this file, so results may be wrong; save the project again",
            ", ".join(paths),
        )


def _fill_copy(
    index: ProjectIndex, archive: zipfile.ZipFile, files: Mapping[str, Path], links: Links, root: Path
) -> None:
    write_copy(index, archive, files, root)
    links.create(root)


def _provide_copy(digest: str, fill: Callable[[Path], None]) -> Path:
    replica = os.environ.get(REPLICA_VARIABLE) or secrets.token_hex(8)
    try:
        return share_folder(f"{replica}-{digest[:12]}", fill)
    except OSError as error:
        remedy = "set TMPDIR to a writable folder with space for its files"
        raise ModelUnavailableError(f"the project cannot be copied: {error}; {remedy}") from error


def _set_environment(index: ProjectIndex, root: Path, variables: Collection[str]) -> None:
    os.environ.setdefault("PYTHONUSERBASE", site.getuserbase())  # a child process must find the same packages
    os.environ.setdefault("TORCH_COMPILE_DISABLE", "1")  # an image has no compiler
    for name, path in index.locations.items():
        if path is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = str(locate(root, path))
    for key in map(os.fsencode, variables):
        os.environb[key] = relocate_paths(os.environb[key], index.relocated, str(root))
