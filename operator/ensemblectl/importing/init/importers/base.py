"""The interface of an importer, which converts what one library has saved into members or a whole manifest."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ensemble_runtime.data.versions.files import read_file_versions
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.uris import file_uri


@dataclass(frozen=True)
class ImportRequest:
    """The arguments of one import."""

    path: Path
    """The folder or file that the importer has recognized."""
    hints: Hints
    manifest_folder: Path
    export_folder: Path
    """A new, empty folder for the files that the importer writes. It is removed if `init` fails."""
    decisions: Decisions
    """Receives the importer's notes and guesses."""
    is_only_argument: bool = True

    def pin_file(self, file: Path) -> dict[str, object]:
        """Return the `uri` and `sha256` of a self-contained file, as the manifest lists them."""
        with file.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256").hexdigest()
        return {"uri": file_uri(file, self.manifest_folder), "sha256": digest}


@dataclass(frozen=True)
class ImportedEnsemble:
    """A complete ensemble, to which no other model can be added."""

    spec: Mapping[str, object]
    """The manifest's `spec`, with its field names and only JSON types."""


@dataclass(frozen=True)
class ImportedMembers:
    """Model files, which `init` inspects as if the user had listed them."""

    files: Sequence[Path]
    hints: Hints | None = None
    """Replaces the user's options, for example to name the classes. Only for the only argument."""
    edit_spec: Callable[[dict[str, Any]], None] | None = None
    """Changes the inferred `spec` in place, for example to add weights. Only for the only argument."""


@dataclass(frozen=True)
class Importer:
    """Reads the saved ensembles of one library."""

    description: str
    """What it reads, for messages, such as "an AutoGluon predictor"."""
    recognize: Callable[[Path], bool]
    """Whether a folder or file is such an ensemble. It is called for many paths, and must not unpickle or import."""
    convert: Callable[[ImportRequest], ImportedEnsemble | ImportedMembers]
    """Raises an `EnsembleError` for whatever it does not support."""
    needs_pickle: bool = False
    module: str | None = None
    """The top-level module of the library, if the import needs it."""
    extra: str | None = None
    """The project's extra that installs `module`, such as `autogluon`."""
    options: tuple[str, ...] | None = ()
    """The options that it applies, of those that override evidence, such as `--rule`. None allows all of them."""
    is_optional: bool = False
    """Whether such a file may also be an ordinary model or no model at all, so that a folder with it can be read."""
    read_versions: Callable[[Path], tuple[str, ...]] = read_file_versions
    """Returns the versions of training as `name==version`, for `--training-env`. It must not unpickle or import."""
