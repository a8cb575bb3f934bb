"""Describes what saved code needs from a server, and a project that this process has imported.

`packing` finds the variables and the paths of live objects, and `saving.project` those of a project. The steps between
them need both, so the types are here.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ensemble_runtime.config.transforms.functions import MAX_PATHS, AppOptions
from ensemble_runtime.programs.functions.layout import ModelIdentity
from ensemblectl.saving.reading.plain_results import Result, VaryingKeys
from ensemblectl.util.messages import format_names

_MAX_LISTED = 20


@dataclass(frozen=True)
class Variables:
    """See `FunctionsOptions.variables` and `required_variables`."""

    defaults: Mapping[str, str] = field(default_factory=dict)
    required: tuple[str, ...] = ()

    def dump_options(self) -> dict[str, Any]:
        """Return the options of the transform."""
        options = {"variables": dict(self.defaults), "requiredVariables": list(self.required)}
        return {name: value for name, value in options.items() if value}

    def describe(self) -> list[str]:
        """Return the lines of the report."""
        lines = []
        if self.defaults:
            lines.append(f"variables with a default in the manifest: {format_names(self.defaults, _MAX_LISTED)}")
        if self.required:
            names = format_names(self.required, _MAX_LISTED)
            lines.append(f"variables that may be secret, and that the server's environment must have: {names}")
        return lines


@dataclass(frozen=True)
class UsedPaths:
    """The unstored paths that the functions use; see the options `externalPaths` and `writtenPaths`."""

    external: tuple[str, ...] = ()
    written: tuple[str, ...] = ()
    overwrites_files: bool = False
    """Whether pickled functions replace a file with a fixed name, which no lock protects from another worker."""
    writable: tuple[str, ...] = ()
    """The stored files that the sample has not written, but another route of a web app may."""

    @staticmethod
    def from_paths(external: Iterable[str], written: Iterable[str], *, overwrites_files: bool = False) -> UsedPaths:
        """Sort the paths. If there are too many for a manifest, their folders stand for them."""
        return UsedPaths(_limit_paths(set(external)), _limit_paths(set(written)), overwrites_files)

    def add_writable(self, paths: Iterable[str]) -> UsedPaths:
        """Return these paths with those of `writable`."""
        return replace(self, writable=_limit_paths(set(paths).difference(self.written)))

    def dump_options(self) -> dict[str, object]:
        """Return the options of the transform."""
        options = {
            "externalPaths": list(self.external),
            "writtenPaths": list(self.written),
            "writablePaths": list(self.writable),
            "stateful": self.overwrites_files,
        }
        return {name: value for name, value in options.items() if value}

    def describe(self) -> list[str]:
        """Return the lines of the report."""
        lines = []
        if self.external:
            lines.append(f"not stored, and needed by each server: {format_names(self.external)}")
        if self.written:
            lines.append(f"written by the sample, and kept by a server: {format_names(self.written)}")
        if self.writable:
            lines.append(f"may be written by other routes, and kept by a server: {format_names(self.writable)}")
        return lines


def _limit_paths(paths: set[str]) -> tuple[str, ...]:
    while len(paths) > MAX_PATHS:
        paths = {f"{Path(path).parent}/" for path in paths}
    return tuple(sorted(paths))


@dataclass(frozen=True)
class ModuleLoading:
    """When a project loads the torch modules that may run as they are. Each collection has their names."""

    root: str
    """That of the private copy."""
    identities: Mapping[str, ModelIdentity]
    after_import: Collection[str]
    """Each worker loads these itself."""
    in_records: Collection[str]
    """Only a record loads these."""
    thread: str | None
    """The name of a thread that the project has started for itself."""


@dataclass(frozen=True)
class ImportedProject:
    """A stored project, whose models are not pickled."""

    files: Mapping[str, Path]
    """Those of the transform, by role."""
    digests: Mapping[str, str]
    """Those that the index has for the large files, by role."""
    identities: Mapping[str, ModelIdentity]
    modules: Collection[str]
    """The installed modules that it names."""
    variables: Variables
    paths: UsedPaths
    app: AppOptions | None
    """Set if it is a web app."""
    results: Sequence[Result]
    """The reference for each record of the sample."""
    varying: VaryingKeys
    reason: str
    """Why no call is planned, if it has no members."""
    wrappers: Collection[str] = ()
    """The members that have networks within them, which are tried instead if none of their own calls is planned."""
    loading: ModuleLoading | None = None
    """Set if it may have torch modules."""
