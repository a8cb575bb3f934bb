"""ONNX external data: weights stored in separate files, as `torch.onnx.export` does by default.

For a local model the files are in the model's folder. A cached model has a folder named after its cache entry.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Hashable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import Any

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.filesystems import file_stamp

EXTERNAL_DATA_SUFFIX = ".files"
"""Suffix of the folder that holds a cache entry's external data."""
_MAX_FILES = 4096
_MIN_REMEMBERED_BYTES = 2**25
_WINDOW_BYTES = 2**24
"""A search maps this much at a time, because mapped pages count as resident memory."""
_LOCATION_MARKER = b"\x0a\x08location\x12"
"""The bytes that start an external data reference in a serialized model."""


def external_data_folder(path: Path) -> Path:
    """Return the folder of a model's external data files."""
    own = path.with_name(path.name + EXTERNAL_DATA_SUFFIX)
    return own if own.is_dir() else path.parent


def has_bytes(path: Path, *markers: bytes) -> bool:
    """Return whether a file contains one of the markers, such as the name of an operator, without parsing it."""
    return any(_find_bytes(path, identify_content(path), marker) for marker in markers)


def has_marker(model: bytes | str, *markers: bytes) -> bool:
    """Like `has_bytes`, for a serialized model or its path."""
    if isinstance(model, bytes):
        return any(marker in model for marker in markers)
    try:
        return has_bytes(Path(model), *markers)
    except (ValueError, OSError):  # creating the session reports an unreadable file
        return False


def identify_content(path: Path) -> Hashable:
    """Return a key under which this process may remember the result of reading a large file."""
    status = path.stat()
    if status.st_size < _MIN_REMEMBERED_BYTES:  # it could be rewritten within one tick of the file system's clock
        return object()
    return file_stamp(status)


@lru_cache(maxsize=256)
def _find_bytes(path: Path, _content: Hashable, marker: bytes) -> bool:
    with path.open("rb") as file:
        size = file.seek(0, 2)
        for offset in range(0, size, _WINDOW_BYTES):
            length = min(_WINDOW_BYTES + len(marker), size - offset)
            with mmap.mmap(file.fileno(), length, access=mmap.ACCESS_READ, offset=offset) as window:
                if window.find(marker) >= 0:
                    return True
    return False


def external_data_files(path: Path) -> tuple[str, ...]:
    """Return the sorted names of a model's external data files, relative to its folder.

    Raises:
        ModelInvalidError: A file is outside that folder, or there are too many.
    """
    if not has_bytes(path, _LOCATION_MARKER):  # the common case, which avoids importing onnx
        return ()
    try:
        names = sorted(set(_locations(path)))
    except Exception:  # not a valid model; loading reports that
        return ()
    if len(names) > _MAX_FILES:
        raise ModelInvalidError(
            f"keeps its weights in {len(names)} files, at most {_MAX_FILES} are accepted; save them in one file"
        )
    for name in names:
        parts = PurePosixPath(name).parts
        if not parts or ".." in parts or name.startswith("/") or "\\" in name or "\0" in name:
            raise ModelInvalidError(
                f"keeps weights in {name[:200]!r}, outside of its folder; save it again with `onnx.save`"
            )
    return tuple(names)


def list_model_files(path: Path, modules: Sequence[str] = ()) -> list[Path]:
    """Return a model's file, followed by its `external_data_files` and by the `modules` of its source."""
    names = (*external_data_files(path), *modules)
    return [path, *(external_data_folder(path) / name for name in names)]


def total_model_bytes(path: Path) -> int:
    """Return the size of a model including its external data.

    Raises:
        ModelInvalidError: See `external_data_files`.
        OSError: A file is missing.
    """
    return sum(file.stat().st_size for file in list_model_files(path))


def _locations(path: Path) -> Iterator[str]:
    import onnx
    from onnx.external_data_helper import _get_all_tensors, uses_external_data

    for tensor in _get_all_tensors(onnx.load(str(path), load_external_data=False)):
        if uses_external_data(tensor):
            yield next(entry.value for entry in tensor.external_data if entry.key == "location")


@contextlib.contextmanager
def attach_external_data(path: Path, options: Any) -> Iterator[None]:
    """Map a model's external data and add it to ONNX Runtime session options for the duration of the context.

    Raises:
        ModelInvalidError: A file is missing.
    """
    with contextlib.ExitStack() as stack:
        names = external_data_files(path)
        contents = []
        for name in names:
            try:
                file = stack.enter_context((external_data_folder(path) / name).open("rb"))
                contents.append(stack.enter_context(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)))
            except OSError as error:
                raise ModelInvalidError(f"its weights are in '{name}' beside it: {error.strerror}") from error
        if names:
            options.add_external_initializers_from_files_in_memory(names, contents, [len(x) for x in contents])
        yield
