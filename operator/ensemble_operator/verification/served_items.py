"""The interface of a check of whole items, such as an integration's reference."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.client.server import ServedModel
from ensemble_operator.integration_registry import find_hook
from ensemble_operator.verification.rows import RowSource, SelectedRows
from ensemble_runtime.commands.library_check import MemberCheck
from ensemble_runtime.config.tolerances import Tolerance

ENSEMBLE = "(ensemble)"
"""The name in the report of a check that covers the transforms, the members and their combination."""


@dataclass(frozen=True)
class ServedItems:
    """The user's items, and an ensemble with transforms that runs on this machine."""

    spec: EnsembleSpec
    """The ensemble as it runs: with pinned models and files, and without shadows."""
    server: ServedModel
    source: RowSource
    rows: SelectedRows
    tolerance: Tolerance
    """That of `--tolerance`, or else the loosest of the members."""
    requested_tolerance: float | None = None
    """The value of `--tolerance`."""


CheckEnsemble = Callable[[ServedItems], MemberCheck]
"""Requests the results of the items, and compares them with the library's own. It names its check `ENSEMBLE`."""


def find_reference(spec: EnsembleSpec) -> CheckEnsemble | None:
    """Return the check against the library that the ensemble was imported from, if there is one."""
    reference: CheckEnsemble | None = find_hook("reference", (transform.type for transform in spec.transforms or ()))
    return reference
