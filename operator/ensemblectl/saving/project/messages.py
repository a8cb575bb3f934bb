"""The pickled messages between the caller's process and the processes that import a project."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ensemble_runtime.programs.functions.project.index import Entry
from ensemblectl.saving.observing.predict.reference import ReferenceResults
from ensemblectl.saving.project.files.access import Accesses
from ensemblectl.saving.reading.file_records import FileArguments
from ensemblectl.saving.reading.project import UsedPaths, Variables
from ensemblectl.saving.running.ledger import RunLedger

NO_MEMBER = "none"
"""In `Request.members`: no model gets a member or an engine."""


@dataclass(frozen=True)
class Request:
    """The arguments of `save`. All paths are absolute."""

    destination: Path
    root: Path
    """The project's folder."""
    entry: Entry
    data: Any
    file_arguments: FileArguments = field(default_factory=FileArguments)
    data_files: Sequence[Path] = ()
    """Those from which `data` was read."""
    sent_files: Sequence[Path] = ()
    """Those within its records."""
    members: Sequence[str] = ()
    """Patterns that narrow the choice of the members."""
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    batched: bool = False
    verify: bool = True
    explain: bool = False
    manifest: Mapping[str, Any] | None = None
    ledger: RunLedger = field(default_factory=RunLedger)
    surveyed_rows: Sequence[int] | None = None
    """Those of the sample that the survey runs, if a live function with side effects has already run them all."""
    copies_folder: Path | None = None
    """Set for a survey without an overlay; see `diversion`."""


@dataclass(frozen=True)
class Survey:
    """The results and the accesses of a project in its own folder."""

    entry: Entry
    """That of the request, with the folders from which the user's own packages came."""
    reference: ReferenceResults
    file_arguments: FileArguments
    """Those that the function has accepted."""
    accesses: Accesses
    sources: Sequence[Path]
    """The files of the user's modules."""
    packages: Sequence[Path]
    """The top-level ones of those: a file, or the folder of a package."""
    modules: frozenset[str]
    """The installed modules that its code or its pickles name."""
    started_ns: int
    ledger: RunLedger = field(default_factory=RunLedger)
    rewritten: Sequence[str] = ()
    """The files that a library or a child process writes again for each record."""
    imported_ns: int = 0
    """The time between the import and the first record."""
    overlay_obstacle: str | None = None
    """Why the sample may have written into the project's real folder."""
    diverted: Collection[str] = ()
    """The files that it has left unchanged nevertheless."""


@dataclass(frozen=True)
class BuildRequest:
    """A stored project, from which the folder is to be written."""

    request: Request
    survey: Survey
    files: Mapping[str, Path]
    """By role."""
    digests: Mapping[str, str]
    originals: Sequence[Path]
    """See `ProjectFiles.originals`."""
    variables: Variables
    environment: Mapping[str, str]
    """See `ProjectFiles.environment`."""
    paths: UsedPaths
    obstacle: str | None = None
    """Set if no model is to become a member."""
