"""The description of a stored project, which is the entry `index.json` of its archive. Pure.

Every path is the absolute one on the machine of `save`. Each other entry of the archive is named after its digest.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict

from ensemble_runtime.config.transforms.functions import AppOptions

INDEX_ENTRY = "index.json"
FORMAT_VERSION = 1


def _check_path(path: str) -> str:
    if not path.startswith("/") or posixpath.normpath(path) != path:
        raise ValueError(f"got '{path}', expected an absolute path without '..'")
    return path


AbsolutePath = Annotated[str, AfterValidator(_check_path)]


class _Stored(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Entry(_Stored):
    """The function of a project, and the folders from which it is imported."""

    module: str
    attribute: str
    """A dotted name within the module."""
    working_folder: AbsolutePath
    import_paths: tuple[AbsolutePath, ...]
    renamed_packages: dict[str, AbsolutePath] = {}
    """The folder of each editable package that no import path leads to, as with `package-dir` of setuptools."""
    app: AppOptions | None = None
    """Set if the name is that of a web app, or of its factory."""
    factory_arguments: str | None = None
    """The literals in the parentheses of a name such as ``create_app("production")``."""

    def __str__(self) -> str:
        call = "" if self.factory_arguments is None else f"({self.factory_arguments})"
        return f"{self.module}:{self.attribute}{call}"


class ProjectFile(_Stored):
    """A file of the project, or one from elsewhere."""

    path: AbsolutePath
    sha256: str
    role: str | None = None
    """That of a large file among the transform's files. Any other file is in the archive."""
    modified_ns: int
    """Code may select the latest checkpoint by this time."""
    is_executable: bool = False
    has_paths: bool = False
    """Whether it is a text that names some of `ProjectIndex.relocated`."""


class ProjectIndex(_Stored):
    """All that a server needs to restore and import a project."""

    version: int = FORMAT_VERSION
    entry: Entry
    folder: AbsolutePath | None = None
    """That of the project. The default is the working folder."""
    files: tuple[ProjectFile, ...]
    listings: dict[AbsolutePath, tuple[str, ...]] = {}
    """Each folder, with its entries in the order of the file system of `save`."""
    left_out: tuple[AbsolutePath, ...] = ()
    """The files that exist in the copy, but cannot be read. Code that found none might fall back in silence."""
    absent: tuple[AbsolutePath, ...] = ()
    """The other files and folders that were left out, and in which the code must not read what it has not written."""
    relocated: tuple[AbsolutePath, ...] = ()
    """The paths that texts and variables may name."""
    locations: dict[str, AbsolutePath | None] = {}
    """The environment variables that locate stored files. None means unset."""
    rewrites_files: bool = False
    """See `WriteLock`, whose lock each call then holds."""


def relocate_paths(text: bytes, paths: Sequence[str], root: str) -> bytes:
    """Return a text with `root` before each of these paths, and before each path below one."""
    if not paths:
        return text
    alternatives = b"|".join(re.escape(path.encode()) for path in paths)
    # A path that follows a name, a variable or a placeholder is relative to that.
    pattern = rb"(?<![\w.~})\]-])(?=(?:" + alternatives + rb")(?![\w.-]))"
    return re.sub(pattern, lambda _: root.encode(), text)
