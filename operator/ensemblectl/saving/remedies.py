"""Verifies a draft folder, and changes it if that resolves a mismatch. Each change is reported as a warning."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

from ensemble_runtime.config import ModelFormat
from ensemble_runtime.config.formats import format_info
from ensemblectl.messages import format_names
from ensemblectl.saving.cases import StoredCases
from ensemblectl.saving.check import ServerCheck, TooManyFlipsError, VerificationError, verify_in_new_process

WriteManifest = Callable[[dict[str, Any], StoredCases], object]
"""Writes the samples file and the manifest for a spec."""


def verify_draft(
    manifest: Path, write: WriteManifest, spec: dict[str, Any], cases: StoredCases, warnings: list[str]
) -> ServerCheck:
    """Serve the draft until it matches: without engines that flip many results, and without probes that it fails.

    Raises:
        SaveError: No remedy is left.
    """
    spec = deepcopy(spec)
    while True:
        try:
            return verify_in_new_process(manifest)
        except VerificationError as error:
            members = _choose_members(spec)
            if isinstance(error, TooManyFlipsError) and members:
                warnings.append(_disable_engines(members, error))
            elif cases.synthetic and cases.are_synthetic(error.records):
                cases = cases.drop_synthetic()
                warnings.append(_describe_failed_probes(error))
            else:
                raise
        write(spec, cases)


def _choose_members(spec: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the next members to lose their engines. Tabular ones are first, because they are then exact."""
    tabular = []
    networks = []
    for member in spec["members"]:
        file_format = member["model"]["format"]
        is_plain = file_format == ModelFormat.PYTHON or member.get("engines") == {"disable": ["*"]}
        if is_plain:
            continue
        if format_info(file_format).is_tabular:
            tabular.append(member)
        else:
            networks.append(member)
    return tabular or networks


def _disable_engines(members: list[dict[str, Any]], error: TooManyFlipsError) -> str:
    """Change the members in place, and return the warning."""
    for member in members:
        member["engines"] = {"disable": ["*"]}
        member["fuse"] = False
    names = format_names(member["name"] for member in members)
    return f"{names}: the engines are turned off, which is slower, because with their rounding {error.flips.describe()}"


def _describe_failed_probes(error: VerificationError) -> str:
    outcome = "returns other results than plain Python" if error.records else "fails"
    return (
        f"the server {outcome} for synthetic records with missing, empty, infinite or fractional values; if clients "
        "will send such values, add a record with them to `data`, and save again"
    )
