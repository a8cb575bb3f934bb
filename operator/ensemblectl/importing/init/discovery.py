"""Expands the arguments of `init` into model files, and lists the files that it skips."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from glob import glob
from pathlib import Path
from urllib.parse import unquote, urlsplit

from ensemble_runtime.config.formats import is_model_file, model_suffixes
from ensemble_runtime.config.model_description import METADATA_FILES, ResolvedModel
from ensemble_runtime.data.model_files import identify_unsupported
from ensemble_runtime.data.saved_objects import may_hold_estimator
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.util.filesystems import is_bucket_uri, natural_key
from ensemblectl.importing.init.importers.registry import find_importer, reject_saved_ensemble
from ensemblectl.importing.init.preprocessing.image_graph import is_image_graph
from ensemblectl.util.messages import format_names, note

_SOURCE_FILES = frozenset({"MLmodel", "config.pbtxt"})
"""Files that make their folder an MLflow model or a Triton model."""
_PICKLE_SUFFIXES = (".pkl", ".pth")
_MAX_SKIPPED_NAMES = 200

SkippedFiles = dict[str, list[Path]]
"""The files that do not become members, by reason."""


@dataclass(frozen=True)
class ModelFile:
    """A file that may become a member."""

    path: Path
    """For a URI, a pseudo-path from which names are derived."""
    uri: str | None = None
    is_from_folder: bool = False
    source: str | None = None
    """A Triton or MLflow model, or a bucket, OCI or Hub URI, which `resolve_sources` replaces with its files."""
    resolved: ResolvedModel | None = None
    """The facts that such a source declares about this file."""


def find_model_files(arguments: Iterable[str]) -> tuple[list[ModelFile], SkippedFiles]:
    """Expand files, folders, globs and URIs in the order given; a folder or a glob expands in natural order.

    Raises:
        ModelUnavailableError: A path does not exist, or a folder contains no models.
        ModelInvalidError: A folder belongs to an ensemble that only its importer may read.
    """
    skipped: SkippedFiles = defaultdict(list)
    found = [file for argument in arguments for file in _expand_argument(argument, skipped)]
    files: dict[str | Path, ModelFile] = {}
    output = find_redirected_stdout()
    for file in found:
        key = file.uri or file.path.absolute()
        if key in files:
            skipped["listed twice"].append(file.path)
        elif file.uri is None and _is_external_data(file.path, [other.path for other in found]):
            skipped["external weights of a model"].append(file.path)
        elif is_image_graph(file.path):
            skipped["image preprocessing from an earlier run"].append(file.path)
        elif file.path.resolve() != output:
            files[key] = file
    return list(files.values()), skipped


def report_skipped(skipped: SkippedFiles) -> None:
    """Print one line for each reason."""
    for reason, paths in skipped.items():
        listed = format_names(map(str, paths), _MAX_SKIPPED_NAMES)
        note(f"skipped {listed} ({reason})")


def expand_pattern(text: str) -> list[Path]:
    """Return the path that exists under this name, or else the matches of the glob in natural order."""
    if Path(text).exists():
        return [Path(text)]
    return sorted(map(Path, glob(text, recursive=True)), key=natural_key)  # noqa: PTH207


def _expand_argument(text: str, skipped: SkippedFiles) -> list[ModelFile]:
    if text.startswith(("models:/", "runs:/", "oci://")):
        return [ModelFile(Path("/"), text, source=text)]
    if "://" in text:
        address = urlsplit(text)
        path = Path("/", address.hostname or "", unquote(address.path).strip("/"))
        is_source = address.scheme == "hf" or is_bucket_uri(text)
        return [ModelFile(path, text, source=text if is_source else None)]

    paths = expand_pattern(text)
    if not paths:
        raise ModelUnavailableError(f"{text}: No such file or folder")
    found = []
    for path in paths:
        if path.suffix in _PICKLE_SUFFIXES:
            _reject_ancestors(path)
        if path.name in _SOURCE_FILES:
            found += _search_folder(path.parent, skipped)
        elif path.is_dir():
            found += _search_folder(path, skipped)
        else:
            found.append(ModelFile(path))
    return found


def _search_folder(folder: Path, skipped: SkippedFiles) -> list[ModelFile]:
    """Return the models in a folder and its subfolders, and add its other entries to `skipped`."""
    _reject_ancestors(folder)
    entries, sources = _walk_folder(folder, skipped)
    for path in entries:
        importer = find_importer(path)
        if importer is not None and not importer.is_optional:
            raise ModelInvalidError(f"{path}: {importer.description}; pass it as an argument, and not its folder")
    models = sorted([*filter(_may_be_model, entries), *sources], key=natural_key)
    output = find_redirected_stdout()
    others = [path for path in entries if not _belongs_to_model(path, models) and path.resolve() != output]
    kinds = {path: identify_unsupported(path) for path in others[:_MAX_SKIPPED_NAMES] if path.is_file()}
    if not models:
        raise _explain_no_models(folder, others, kinds)
    for path in others:
        skipped[kinds.get(path) or f"not a supported model file: {', '.join(model_suffixes())}"].append(path)
    return [ModelFile(path, None, path != folder, str(path) if path in sources else None) for path in models]


def _may_be_model(path: Path) -> bool:
    return is_model_file(path) or may_hold_estimator(path)


def _reject_ancestors(path: Path) -> None:
    for ancestor in path.resolve().parents:
        reject_saved_ensemble(ancestor)


def _walk_folder(folder: Path, skipped: SkippedFiles) -> tuple[list[Path], set[Path]]:
    """Return the visible files in natural order, and the folders that are MLflow or Triton models."""
    entries: list[Path] = []
    sources: set[Path] = set()
    for parent, folders, names in os.walk(folder):
        here = Path(parent)
        reject_saved_ensemble(here)
        # In a Triton repository, a model needs no configuration of its own.
        is_versioned = here != folder and any(map(str.isdecimal, folders)) and any(here.parent.glob("*/config.pbtxt"))
        if is_versioned or _SOURCE_FILES.intersection(names):
            sources.add(here)
            folders.clear()
            continue
        for name in sorted([*folders, *names]):
            if name.startswith("."):
                skipped["hidden"].append(here / name)
            elif name not in folders:
                entries.append(here / name)
            elif (here / name).is_symlink():  # `os.walk` does not follow it
                skipped["link to a folder; pass it as an argument"].append(here / name)
        folders[:] = [name for name in folders if not name.startswith(".")]
    return sorted(entries, key=natural_key), sources


def _belongs_to_model(path: Path, models: Sequence[Path]) -> bool:
    return path in models or path.name in METADATA_FILES or _is_external_data(path, models)


def _explain_no_models(folder: Path, files: Sequence[Path], kinds: dict[Path, str | None]) -> ModelUnavailableError:
    """Return the error for a folder without models. `kinds` describes the unsupported files that were recognized."""
    convertible = sorted(filter(kinds.get, kinds), key=lambda path: "convert" not in str(kinds[path]))
    if convertible:
        return ModelUnavailableError(f"{folder}: no model found; {convertible[0]}: {kinds[convertible[0]]}")
    listed = format_names(str(path.relative_to(folder)) for path in files) or "no files"
    return ModelUnavailableError(
        f"{folder}: no model found; expected {', '.join(model_suffixes())} files, got {listed}"
    )


def _is_external_data(path: Path, models: Iterable[Path]) -> bool:
    """Return whether a file holds another file's weights, as ``x.onnx.data`` does for ``x.onnx``."""
    return any(
        path.parent == x.parent and re.fullmatch(rf"{re.escape(x.name)}[._]data[._\d]*", path.name) for x in models
    )


def find_redirected_stdout() -> Path | None:
    """Return the YAML file that stdout is redirected to, as in ``ensemblectl init models > x/ensemble.yaml``."""
    try:
        path = Path("/proc/self/fd/1").readlink()
    except OSError:
        return None
    return path if path.suffix in (".yaml", ".yml") and path.is_file() else None
