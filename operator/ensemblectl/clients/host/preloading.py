"""Derives from a request the libraries that a host imports for it.

A missing library costs only time, because the subcommand then imports it itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar, cast
from urllib.parse import unquote

from pydantic import BaseModel

from ensemble_runtime.commands.base import Command
from ensemble_runtime.commands.table import SERVE
from ensemble_runtime.config import Device, DeviceKind, ModelFormat, ModelSource
from ensemble_runtime.config.formats import format_info, has_magic, list_format_modules
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.config.transforms.spec import Transformable, TransformSpec, can_run_in_process
from ensemble_runtime.data.saved_objects import list_saved_libraries, may_hold_estimator
from ensemble_runtime.data.storage.named_libraries import list_named_libraries
from ensemble_runtime.util.processes.shared_imports import FORK_SAFE_PACKAGES
from ensemblectl.clients.host.libraries import Libraries

_Part = TypeVar("_Part")
_OWN_PACKAGES = ("ensemble_runtime.", "ensemblectl.")
_COMMANDS_WITHOUT_MODELS = ("devices", "evaluate", "fetch", "own-code", "resolve")
_ISOLATED_COMMANDS = ("doctor", "probe", "profile-transforms")
"""These check whether libraries can be imported, or measure the memory that this takes."""
_FORMATS_WITHOUT_SKLEARN = {ModelFormat.LIGHTGBM, ModelFormat.XGBOOST, ModelFormat.ONNX}


def find_libraries(command: Command[Any, Any], request: BaseModel | None) -> Libraries:
    """Return the libraries of a subcommand. An ensemble's spec may stand in for the request."""
    if command.name in _COMMANDS_WITHOUT_MODELS:
        return Libraries()
    # A process selects its GPU before it imports torch, and a plug-in's imports may not survive a fork.
    uses_gpu = any(device.kind is DeviceKind.GPU for device in _find_parts(request, Device))
    is_plugin = not command.handler.startswith(_OWN_PACKAGES)
    if uses_gpu or is_plugin or command.name in _ISOLATED_COMMANDS:
        return Libraries(is_isolated=True)

    sources = _list_sources(request)
    transforms = list(_find_parts(request, TransformSpec))
    modules = [command.handler.partition(":")[0], *command.preload]
    runs_in_process = command is SERVE and bool(transforms) and can_run_in_process(cast("Transformable", request))
    for source in sources:
        modules += _list_library_modules(source) if runs_in_process else _list_source_modules(source)
    for transform in transforms:
        modules += _list_transform_modules(transform)
    needs_sklearn = bool(transforms) or _needs_sklearn(command, sources)
    return Libraries(tuple(modules), needs_sklearn, named=_list_named_libraries(sources, transforms))


def _list_named_libraries(sources: Sequence[ModelSource], transforms: Sequence[TransformSpec]) -> tuple[str, ...]:
    files = list(sources)
    for transform in transforms:
        files += transform.sources.values()
    return list_named_libraries((file, _get_path(file)) for file in files if file.uri.startswith("file://"))


def _get_path(source: ModelSource) -> Path:
    return Path(unquote(source.uri.removeprefix("file://")))


def _needs_sklearn(command: Command[Any, Any], sources: Sequence[ModelSource]) -> bool:
    formats = {source.format for source in sources}
    # The reference of an XGBoost model is its estimator, and `init` verifies what it has described.
    if ModelFormat.XGBOOST in formats and command.name in ("describe", "verify"):
        return True
    return not formats or not formats <= _FORMATS_WITHOUT_SKLEARN


def _find_parts(value: object, kind: type[_Part]) -> Iterator[_Part]:
    """Yield the instances of a class at any depth of a request."""
    if isinstance(value, kind):
        yield value
    elif isinstance(value, BaseModel):
        yield from _find_parts(list(vars(value).values()), kind)
    elif isinstance(value, tuple | list):
        for item in value:
            yield from _find_parts(item, kind)


def _list_sources(request: BaseModel | None) -> list[ModelSource]:
    if not isinstance(request, DescriptionRequest):
        return list(_find_parts(request, ModelSource))
    sources = []
    for file in request.files:
        path = Path(file).absolute()
        model_format = _guess_format(path)
        sources.append(
            ModelSource.model_construct(uri=path.as_uri(), format=model_format, allow_pickle=request.allow_pickle)
        )
    return sources


def _guess_format(path: Path) -> str:
    """Return the probable format of a file. An unknown file counts as code, which may import anything."""
    for name in ModelFormat:
        if path.suffix.lower() in format_info(name).suffixes or (path.is_file() and has_magic(path, name)):
            return name
    return ModelFormat.SKLEARN if may_hold_estimator(path) else ModelFormat.PYTHON


def _list_source_modules(source: ModelSource) -> tuple[str, ...]:
    modules = list_format_modules(source.format, is_pickled=source.allow_pickle)
    if source.format == ModelFormat.SKLEARN and source.uri.startswith("file://"):
        modules += list_saved_libraries(_get_path(source))
    return modules


def _list_library_modules(source: ModelSource) -> tuple[str, ...]:
    """Leave out the backend and the engines of a tabular member, which the program server imports for all workers."""
    modules = _list_source_modules(source)
    if not format_info(source.format).is_tabular:
        return modules
    return tuple(module for module in modules if module.partition(".")[0] in FORK_SAFE_PACKAGES)


def _list_transform_modules(transform: TransformSpec) -> tuple[str, ...]:
    options = transform.parse_options()
    if not options.implementation.startswith(_OWN_PACKAGES):
        return options.preload
    return (*options.preload, options.implementation.partition(":")[0])
