"""The files that `ensemblectl init` derives from a predictor: one line of magic, one of JSON, and then a pickle.

The pickle holds only built-in types, arrays and objects of the libraries, so that our own classes can be renamed.
"""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ensemble_runtime.config import Schema
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.loading import require_versions

_MAGIC = b"ensembles autogluon 1\n"
_MAX_HEADER_BYTES = 2**16


class FoldHeader(Schema):
    """A file's metadata, which can be read without unpickling it."""

    autogluon: str | None = None
    """The version of AutoGluon that the pickle needs; None for a fold on a fast path."""
    python: str | None = None
    """The minor version of Python that AutoGluon's objects need, such as 3.11."""
    input_width: int = 0
    """For a fold, the number of features and stacked predictions that it receives."""
    output_width: int = 0
    is_classifier: bool = False


def write_file(path: Path, header: FoldHeader, content: dict[str, Any]) -> None:
    """Write a file."""
    with path.open("wb") as file:
        file.write(_MAGIC)
        file.write(header.model_dump_json().encode() + b"\n")
        pickle.dump(content, file, protocol=5)


def has_magic(path: Path) -> bool:
    """Return whether `write_file` has written a file."""
    with path.open("rb") as file:
        return file.read(len(_MAGIC)) == _MAGIC


def read_header(path: Path) -> FoldHeader:
    """Read a file's header, which runs no code.

    Raises:
        ModelInvalidError: `init` did not write the file.
    """
    with path.open("rb") as file:
        magic = file.read(len(_MAGIC))
        line = file.readline(_MAX_HEADER_BYTES)
    error = ModelInvalidError("expected a file that `ensemblectl init` has derived from an AutoGluon predictor")
    if magic != _MAGIC:
        raise error
    try:
        return FoldHeader.model_validate_json(line)
    except ValidationError:
        raise error from None


def read_content(path: Path, *, allow_pickle: bool) -> dict[str, Any]:
    """Unpickle a file.

    Raises:
        ModelInvalidError: The opt-in is missing, or the file needs other versions.
    """
    header = read_header(path)
    if not allow_pickle:
        raise ModelInvalidError("holds a pickle, which can run code; if you trust it, set `allowPickle: true`")
    if header.autogluon is not None:
        require_versions(header.autogluon, header.python)
    with path.open("rb") as file:
        file.readline()  # the magic
        file.readline()  # the header
        content: dict[str, Any] = pickle.load(file)  # noqa: S301 - the opt-in is checked above
    return content
