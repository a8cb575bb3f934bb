"""The files within a record or a result, and the names that travel beside the tensors of files."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

MAX_FILE_BYTES = 12 * 2**20
"""The limit of a path that is written as JSON. In base64, it has the 16 MiB of a result or of a tensor's element."""
NAME_SUFFIX = "#name"
TYPE_SUFFIX = "#type"
"""After the name of an input, these name the tensors with the name and the media type of its file, as UTF-8."""

Keys = tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class FileContent:
    """A file in memory. Its name and its media type are the sender's unchecked text, or empty."""

    content: bytes | memoryview
    name: str = ""
    media_type: str = ""
    sample_suffix: str = ""
    """The commonest suffix at its place in the sample."""


def read_path(path: Path) -> FileContent:
    """Return the content and the name of a file.

    Raises:
        ValueError: It is not a readable file, or is too large.
    """
    try:
        if not path.is_file():  # reading a device or a pipe may never end
            raise ValueError(f"the path {path.name!r} is not a file; use a string for a name")
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ValueError(f"the file {path.name!r} cannot be read: {error.strerror}") from None
    if len(content) > MAX_FILE_BYTES:
        raise ValueError(f"the file {path.name!r} is too large for JSON; expected at most {MAX_FILE_BYTES >> 20} MiB")
    return FileContent(content, spell_name(path.name))


def spell_name(name: str) -> str:
    """Return the name of a local file as valid Unicode, which it need not be."""
    return name.encode(errors="replace").decode()


def map_leaves(value: Any, convert: Callable[[Keys, Any], Any], keys: Keys = ()) -> Any:
    """Apply a function to each scalar and the keys that lead to it. Only a container that changes is copied."""
    if isinstance(value, Mapping):
        entries = {key: map_leaves(item, convert, (*keys, key)) for key, item in value.items()}
        return value if all(entries[key] is item for key, item in value.items()) else entries
    is_array = isinstance(value, np.ndarray) and value.dtype == object and value.ndim == 1
    if not is_array and not isinstance(value, list | tuple | set | frozenset):
        return convert(keys, value)
    items = [map_leaves(item, convert, keys) for item in value]
    if all(new is old for new, old in zip(items, value, strict=True)):
        return value
    if is_array:
        return np.fromiter(items, object)
    return value._make(items) if hasattr(value, "_make") else type(value)(items)


def map_paths(value: Any, convert: Callable[[Path], Any]) -> Any:
    """Apply a function to each path within a value."""
    return map_leaves(value, lambda _, leaf: convert(leaf) if isinstance(leaf, Path) else leaf)


def capture_files(result: Any) -> Any:
    """Return a result with the content of its files, which the function's next call may overwrite."""

    def capture(path: Path) -> Path | FileContent:
        with suppress(ValueError):  # writing the result reports the error
            return read_path(path)
        return path

    return map_paths(result, capture)
