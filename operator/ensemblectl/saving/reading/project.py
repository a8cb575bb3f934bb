"""Describes a project that this process has imported, for the later steps; see `saving.project`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ensemble_runtime.functions.layout import ModelIdentity
from ensemblectl.saving.reading.records.plain_results import Result, VaryingKeys
from ensemblectl.saving.reading.variables import Variables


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
    results: Sequence[Result]
    """The reference for each record of the sample."""
    varying: VaryingKeys
    reason: str
    """Why no call is planned, if it has no members."""
    wrappers: Collection[str] = ()
    """The members that have networks within them, which are tried instead if none of their own calls is planned."""
