"""Writes and reads the archive of pickled objects. Reading runs their code, which `allowCode` has permitted."""

from __future__ import annotations

import functools
import linecache
import logging
import os
import sys
import threading
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import CodeType, MappingProxyType
from typing import Any, NoReturn

from pydantic import BaseModel

from ensemble_runtime.config.pins import (
    IMAGE_REMEDY,
    PYTHON,
    SCIKIT_LEARN,
    normalize_name,
    select_required,
    to_versions,
)
from ensemble_runtime.data.versions.installed import REMEDY, describe_mismatch
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.migrations import proxies
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.devices.estimator_threads import limit_estimator_threads
from ensemble_runtime.models.devices.placement import ON_CPU, Placement, find_placed_class, load_pickle
from ensemble_runtime.programs.functions.layout import LAYOUT_FILE
from ensemble_runtime.programs.functions.process.settings import Settings, apply_settings
from ensemble_runtime.util.installation import is_image
from ensemble_runtime.util.optional_dependencies import preload

logger = logging.getLogger(__name__)

FORMAT_VERSION = 1
MODULES_KEY = "modules"
"""The entry of the pickled objects that holds the user's modules which functions import when they run."""
PLACEMENT_KEY = "placement"
"""The entry of the loaded objects with the `Placement` in which their code runs, or None if it runs as it is."""

_HEADER, _OBJECTS = "header.json", "objects.pkl"
_NO_FILES: Mapping[str, Path] = MappingProxyType({})
_modules_lock = threading.RLock()


class ArchiveHeader(BaseModel):
    """The metadata of the pickled objects, which can be read without loading them."""

    version: int = FORMAT_VERSION
    pins: tuple[str, ...]
    sources: dict[str, dict[int, str]] = {}
    """The lines of the user's code by file and number, for tracebacks. A notebook's cells exist in no file."""
    settings: dict[str, Settings] = {}
    """The changed global settings of libraries, by module."""
    modules: tuple[str, ...] = ()
    """The installed modules that the objects refer to, which a fork server imports beforehand."""
    had_gpu: bool = True
    """Whether the code may name a GPU. A `Placement` doubles the time of small operators, so it is avoided."""
    keras_backend: str | None = None
    """Keras chooses it when it is imported."""


class MemberStandIn:
    """Takes the place of a member that a function refers to, with only the attributes that the code names."""

    def __init__(self, name: str) -> None:
        self._member_name = name

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(self._explain(f"its `{name}`") if not name.startswith("_") else name)

    def __call__(self, *_: object, **__: object) -> NoReturn:
        raise TypeError(self._explain("a call"))

    def __getitem__(self, _: object) -> NoReturn:
        raise TypeError(self._explain("indexing"))

    def _explain(self, use: str) -> str:
        return (
            f"the functions run without the weights of member '{self._member_name}', which {use} needs; read its "
            "output in `combine`, or let the function use a copy from `copy.deepcopy`"
        )


def restore_constants(code: CodeType, constants: Mapping[int, object]) -> CodeType:
    """Return code with the constants that were pickled beside it, which are given by their index."""
    restored = tuple(constants.get(index, value) for index, value in enumerate(code.co_consts))
    return code.replace(co_consts=restored)


def add_cache(function: Callable[..., Any], parameters: Mapping[str, Any]) -> object:
    """Restore a pickled function that `functools.lru_cache` had wrapped."""
    return functools.lru_cache(parameters["maxsize"], parameters["typed"])(function)


def write_archive(path: Path, header: ArchiveHeader, layout: BaseModel, objects: bytes, **further: str) -> None:
    """Write an archive. `further` has the content of other entries. Equal arguments give equal files."""
    with zipfile.ZipFile(path, "w") as archive:
        write_entries(archive, "", header, layout, objects, **further)


def write_entries(
    archive: zipfile.ZipFile, prefix: str, header: ArchiveHeader, layout: BaseModel, objects: bytes, **further: str
) -> None:
    """Like `write_archive`, into the folder `prefix` of an open file."""
    entries: dict[str, str | bytes] = {
        _HEADER: header.model_dump_json(),
        LAYOUT_FILE: layout.model_dump_json(),
        _OBJECTS: objects,
        **further,
    }
    for name, content in entries.items():
        archive.writestr(zipfile.ZipInfo(prefix + name), content)  # unlike a name, a ZipInfo has a fixed timestamp


def list_folders(archive: zipfile.ZipFile) -> Iterator[tuple[zipfile.Path, bytes, int]]:
    """Yield each folder that `write_entries` has written, with its layout and the size of its pickle."""
    for folder in zipfile.Path(archive).iterdir():
        yield folder, (folder / LAYOUT_FILE).read_bytes(), archive.getinfo(f"{folder.name}/{_OBJECTS}").file_size


def read_layout(root: Path | zipfile.Path, files: Mapping[str, Path] = _NO_FILES) -> bytes:
    """Return the layout of an archive as JSON. `files` are those of its transform, if it belongs to one."""
    return proxies.migrate_layout((root / LAYOUT_FILE).read_bytes(), files)


def read_archive(
    root: Path | zipfile.Path,
    threads: int,
    placement: Placement = ON_CPU,
    files: Mapping[str, Path] = _NO_FILES,
) -> tuple[bytes, Mapping[str, Any]]:
    """Return the layout as JSON, and the unpickled objects, whose estimators use at most `threads` threads.

    Raises:
        ModelInvalidError: The archive is from another version of Python or a later release, or a package is missing.
    """
    header = ArchiveHeader.model_validate_json((root / _HEADER).read_bytes())
    _check_versions(header)
    for filename, lines in header.sources.items():
        text = [lines.get(number, "\n") for number in range(1, max(lines) + 1)]
        linecache.cache[filename] = (0, None, text, filename)  # without a time, the entry is never invalidated
    if header.keras_backend is not None:
        os.environ["KERAS_BACKEND"] = header.keras_backend
    try:
        objects = _load_objects(root, threads, placement, files)
    except ImportError as error:
        raise ModelInvalidError(f"{summarize_error(error)}; {_suggest_packages(header, error)}") from error
    if "torch" in to_versions(header.pins):
        preload(["torch"])  # `apply_placement` needs it before a function imports it
    apply_settings(header.settings, _list_used_modules(header))
    module_globals = [vars(module) for module in objects[MODULES_KEY].values()]
    limit_estimator_threads([objects, module_globals], threads)
    needs_placement = header.had_gpu or placement != ON_CPU
    with use_own_modules(objects):
        return read_layout(root, files), {**objects, PLACEMENT_KEY: placement if needs_placement else None}


def _load_objects(root: Path | zipfile.Path, threads: int, placement: Placement, files: Mapping[str, Path]) -> Any:
    def read_objects(folder: zipfile.Path, widens_halves: bool) -> Mapping[str, Any]:
        return read_archive(folder, threads, replace(placement, widens_halves=widens_halves))[1]

    with (root / _OBJECTS).open("rb") as file:
        if not proxies.has_proxies((root / LAYOUT_FILE).read_bytes()):
            return load_pickle(file, placement)
        find_class = functools.partial(find_placed_class, placement=placement)
        return proxies.load_with_models(file, files, proxies.Loaders(find_class, read_objects))


@contextmanager
def use_own_modules(objects: Mapping[str, Any]) -> Iterator[None]:
    """Make an archive's modules importable. Another member or version in this process may have some of their names."""
    if not objects[MODULES_KEY]:
        yield
        return
    with _modules_lock:
        sys.modules.update(objects[MODULES_KEY])
        yield


def _list_used_modules(header: ArchiveHeader) -> set[str]:
    """Return the loaded modules, and those that a function may import later. An image may lack all others."""
    modules = {name for name, module in list(sys.modules.items()) if module is not None}
    return modules | {"sklearn" if name == SCIKIT_LEARN else name for name in to_versions(header.pins)} | {"decimal"}


def _check_versions(header: ArchiveHeader) -> None:
    if header.version > FORMAT_VERSION:
        raise ModelInvalidError(f"got format version {header.version}, expected at most {FORMAT_VERSION}; upgrade")
    saved = to_versions(select_required(header.pins)).get(PYTHON)
    running = f"{sys.version_info.major}.{sys.version_info.minor}"
    if saved not in (None, running):  # its bytecode would crash the interpreter
        raise ModelInvalidError(
            f"saved with Python {saved}, but this is Python {running}; call `save` in Python {running}, or {REMEDY}"
        )
    mismatch = describe_mismatch(header.pins)
    if mismatch is not None:
        logger.warning("the saved code was %s, so the predictions may be wrong; %s", mismatch, REMEDY)


def _suggest_packages(header: ArchiveHeader, error: ImportError) -> str:
    if is_image():
        return IMAGE_REMEDY
    package = normalize_name((error.name or "").partition(".")[0])
    pins = [pin for pin in header.pins if pin.startswith(f"{package}==")]
    if pins:
        return f"install {pins[0]}"
    return "install the packages that `trainedWith` lists in the manifest, and any wheels in packages/ beside it"
