"""The interface of a check of whole items, such as an integration's reference."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks.tolerances import Tolerance
from ensemblectl.checking.verify.commands import MemberCheck
from ensemblectl.checking.verify.expected.comparison import pair_with_expected
from ensemblectl.checking.verify.item_results import compare_pair
from ensemblectl.checking.verify.members import request_outputs
from ensemblectl.checking.verify.rows import Arrays, RowSource, SelectedRows
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.util.integration_registry import find_hook
from ensemblectl.util.messages import note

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


def compare_results(served: ServedItems, expected: Arrays, library: str) -> MemberCheck:
    """Request the results of the items, and compare them with a library's, which has one array for each output."""
    specs = served.server.outputs
    pairs = pair_with_expected(expected, request_outputs(served.server, served.rows.inputs), specs, note)
    rows = served.rows.indices
    comparisons = [compare_pair(name, specs.get(name), pair, rows, served.tolerance) for name, pair in pairs.items()]
    return MemberCheck(member=ENSEMBLE, library=library, comparisons=tuple(comparisons))
