"""Weights that an ONNX file keeps in other files beside it, as `torch.onnx.export` does by default.

A local model's lie where it lies. Those of a model in the cache lie in a folder of its own, named after its entry.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any

from ensemble_runtime.errors import ModelInvalidError

EXTERNAL_DATA_SUFFIX = ".files"
"""Of the folder that holds the side files of an entry of the cache."""
_MAX_FILES = 4096
_LOCATION_MARKER = b"\x0a\x08location\x12"
"""How a reference to a side file begins in the bytes of a model."""


def external_data_folder(path: Path) -> Path:
    """Where a model's side files lie."""
    own = path.with_name(path.name + EXTERNAL_DATA_SUFFIX)
    return own if own.is_dir() else path.parent


def external_data_files(path: Path) -> tuple[str, ...]:
    """Names of the files that hold a model's weights, relative to its own folder, in order.

    Raises:
        ModelInvalidError: They lie outside of that folder, or are too many.
    """
    with path.open("rb") as file:
        if file.seek(0, 2) == 0:
            return ()
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            if content.find(_LOCATION_MARKER) < 0:  # most models: `onnx` is not even imported
                return ()
    try:
        names = sorted(set(_locations(path)))
    except Exception:  # no model at all: loading reports that
        return ()
    if len(names) > _MAX_FILES:
        raise ModelInvalidError(
            f"keeps its weights in {len(names)} files, at most {_MAX_FILES} are accepted; save it as one"
        )
    for name in names:
        parts = PurePosixPath(name).parts
        if not parts or ".." in parts or name.startswith("/") or "\\" in name or "\0" in name:
            raise ModelInvalidError(
                f"keeps weights in {name[:200]!r}, outside of its folder; save it anew with `onnx.save`"
            )
    return tuple(names)


def total_model_bytes(path: Path) -> int:
    """Of a model with its side files.

    Raises:
        ModelInvalidError: See `external_data_files`.
        OSError: One is missing.
    """
    return path.stat().st_size + sum(
        (external_data_folder(path) / name).stat().st_size for name in external_data_files(path)
    )


def _locations(path: Path) -> Iterator[str]:
    import onnx
    from onnx.external_data_helper import _get_all_tensors, uses_external_data

    for tensor in _get_all_tensors(onnx.load(str(path), load_external_data=False)):
        if uses_external_data(tensor):
            yield next(entry.value for entry in tensor.external_data if entry.key == "location")


@contextlib.contextmanager
def attach_external_data(path: Path, options: Any) -> Iterator[None]:
    """Give the options of a session of ONNX Runtime the content of a model's side files, while it is opened.

    Raises:
        ModelInvalidError: One is missing.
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
