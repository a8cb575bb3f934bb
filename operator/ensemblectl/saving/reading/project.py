"""Describes a project that this process has imported, for the later steps; see `saving.project`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ensemble_runtime.config.transforms.functions import MAX_PATHS, AppOptions
from ensemble_runtime.programs.functions.layout import ModelIdentity
from ensemblectl.saving.reading.records.plain_results import Result, VaryingKeys
from ensemblectl.saving.reading.variables import Variables
from ensemblectl.util.messages import format_names


@dataclass(frozen=True)
class UsedPaths:
    """The paths that the functions use in place; see the options `externalPaths` and `writtenPaths`."""

    external: tuple[str, ...] = ()
    written: tuple[str, ...] = ()
    overwrites_files: bool = False
    """Whether pickled functions replace a file with a fixed name, which no lock protects from another worker."""

    @staticmethod
    def from_paths(external: Iterable[str], written: Iterable[str], *, overwrites_files: bool = False) -> UsedPaths:
        """Sort the paths. If there are too many for a manifest, their folders stand for them."""
        return UsedPaths(_limit_paths(set(external)), _limit_paths(set(written)), overwrites_files)

    def dump_options(self) -> dict[str, object]:
        """Return the options of the transform."""
        options = {
            "externalPaths": list(self.external),
            "writtenPaths": list(self.written),
            "stateful": self.overwrites_files,
        }
        return {name: value for name, value in options.items() if value}

    def describe(self) -> list[str]:
        """Return the lines of the report."""
        lines = []
        if self.external:
            lines.append(f"read in place, and needed by each server: {format_names(self.external)}")
        if self.written:
            lines.append(f"written by the sample, and kept by a server: {format_names(self.written)}")
        return lines


def _limit_paths(paths: set[str]) -> tuple[str, ...]:
    while len(paths) > MAX_PATHS:
        paths = {f"{Path(path).parent}/" for path in paths}
    return tuple(sorted(paths))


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
