"""What a check of whole items receives."""

from __future__ import annotations

from dataclasses import dataclass

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.client.server import ServedModel
from ensemble_operator.verification.rows import RowSource, SelectedRows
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
