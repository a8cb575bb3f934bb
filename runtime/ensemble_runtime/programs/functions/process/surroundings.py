"""The paths that saved functions use where they are, instead of in a stored copy; see docs/reference/save.md.

A process either serves clients, or rehearses: `save`, a profile and a check also load the functions. A rehearsal of a
project writes only into its private copy.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ensemble_runtime.config.transforms.functions import (
    REHEARSAL_VARIABLE,
    REPLICA_VARIABLE,
    WRITES_VARIABLE,
    FunctionsOptions,
)
from ensemble_runtime.errors import ModelUnavailableError
from ensemble_runtime.util.filesystems import can_write

ANY_FILE = "file"
"""Stands for the files of a written folder."""
_TEMPORARY_FOLDER = "ensembles-written"


@dataclass(frozen=True)
class Surroundings:
    """See the options of `FunctionsOptions` with similar names."""

    external: Sequence[str] = ()
    written: Sequence[str] = ()
    folder: str | None = None
    may_lose: bool = False
    is_serving: bool = False
    contents: Mapping[str, bytes] = field(default_factory=dict)
    """For the rehearsal of `save`: the external files as they were before the sample changed them."""

    @staticmethod
    def from_options(options: FunctionsOptions) -> Surroundings:
        """Return those of this process. On the user's machine, the toolkit chooses the folder for writes.

        Raises:
            ModelUnavailableError: A server would lose what another route writes.
        """
        folder = options.writes_folder or os.environ.get(WRITES_VARIABLE)
        is_serving = REPLICA_VARIABLE in os.environ and REHEARSAL_VARIABLE not in os.environ
        if is_serving and options.writable_paths and folder is None and not options.discard_writes:
            raise describe_unkept_path(options.writable_paths[0], option="writablePaths")
        return Surroundings(options.external_paths, options.written_paths, folder, options.discard_writes, is_serving)

    def find_written_file(self) -> Path | None:
        """Return a file that an earlier server has kept, such as a retrained model. Logs change no result."""
        if not self.is_serving or self.folder is None:
            return None
        for path in Path(self.folder).rglob("*"):
            if ".log" not in path.suffixes and path.is_file() and path.stat().st_size:
                return path
        return None

    def require_external_paths(self) -> None:
        """Raise `ModelUnavailableError` if a server lacks a path that the functions read."""
        for path in self.external:
            if self.is_serving and not os.path.exists(path):  # noqa: PTH110 - `Path` raises without a permission
                raise ModelUnavailableError(
                    f"options.externalPaths: {path} does not exist, and the functions read it; provide it, in a "
                    "cluster with `placement.volumes`, or save a project again with --include to store a frozen copy"
                )

    def prepare_pickled_writes(self) -> None:
        """Check the paths that pickled functions write. In a pod, also change to a writable working directory.

        Raises:
            ModelUnavailableError: A path cannot be kept.
        """
        relative = [path for path in self.written if not path.startswith("/")]
        if self.is_serving and relative and WRITES_VARIABLE not in os.environ:
            folder = Path(self.folder or Path(tempfile.gettempdir(), _TEMPORARY_FOLDER))
            has_place = self.folder is not None or self.may_lose
            if not has_place or not can_write(folder / ANY_FILE):
                raise describe_unkept_path(relative[0])
            os.chdir(folder)
        for path in self.written:
            if self.is_serving and not can_write(Path(path, ANY_FILE if path.endswith("/") else "")):
                raise describe_unkept_path(path)


def describe_unkept_path(path: str, option: str = "writtenPaths") -> ModelUnavailableError:
    """Return the error of a replica that has no lasting place for a path."""
    is_absolute = Path(path).is_absolute()
    remedy = "make its folder writable" if is_absolute else "set the option `writesFolder` to a writable folder"
    return ModelUnavailableError(
        f"options.{option}: {path} cannot be kept, and the functions may write it; {remedy}, in a cluster with "
        "`placement.volumes`, or set the option `discardWrites`"
    )
