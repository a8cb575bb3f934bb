"""Verifies a draft folder, and changes it if that resolves a mismatch. Each change is reported as a warning."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from copy import deepcopy
from pathlib import Path
from typing import Any

from ensemble_runtime.config import DeviceKind, ModelFormat
from ensemble_runtime.config.formats import format_info
from ensemblectl.saving.checking.check import ServerCheck, ServerCheckError, TooManyFlipsError, verify_in_new_process
from ensemblectl.saving.checking.isolation import Isolation
from ensemblectl.saving.observing.cases import StoredCases
from ensemblectl.saving.writing.gpu_settings import is_eager_torch
from ensemblectl.util.messages import format_names

_GPU_WORDS = re.compile("CUDA|NVIDIA", re.IGNORECASE)

WriteManifest = Callable[[dict[str, Any], StoredCases], object]
"""Writes the samples file and the manifest for a spec."""


def verify_draft(
    manifest: Path,
    write: WriteManifest,
    spec: dict[str, Any],
    cases: StoredCases,
    warnings: list[str],
    gpu_members: Collection[str] = (),
    isolation: Isolation | None = None,
) -> ServerCheck:
    """Serve the draft until it matches: without engines that flip many results, and without probes that it fails.

    `gpu_members` are verified on a GPU, although the draft does not say so.

    Raises:
        SaveError: No remedy is left.
    """
    spec = deepcopy(spec)
    while True:
        try:
            return _verify_on_devices(manifest, write, spec, cases, gpu_members, isolation)
        except ServerCheckError as error:
            members = _choose_members(spec)
            gpu_member = _find_member_needing_gpu(spec, error)
            if gpu_member is not None:
                gpu_member["deviceKinds"] = [DeviceKind.GPU.value]
                warnings.append(f"{gpu_member['name']}: it calls CUDA directly, so it is planned only on GPUs")
            elif isinstance(error, TooManyFlipsError) and members:
                warnings.append(_disable_engines(members, error))
            elif cases.synthetic and cases.are_synthetic(error.records):
                cases = cases.drop_synthetic()
                warnings.append(_describe_failed_probes(error))
            else:
                raise
        write(spec, cases)


def _verify_on_devices(
    manifest: Path,
    write: WriteManifest,
    spec: dict[str, Any],
    cases: StoredCases,
    gpu_members: Collection[str],
    isolation: Isolation | None,
) -> ServerCheck:
    if not gpu_members:
        return verify_in_new_process(manifest, isolation)
    placed = deepcopy(spec)
    for member in placed["members"]:
        if member["name"] in gpu_members:
            member["deviceKinds"] = [DeviceKind.GPU.value]
    write(placed, cases)
    check = verify_in_new_process(manifest, isolation)
    write(spec, cases)
    return check


def _find_member_needing_gpu(spec: dict[str, Any], error: ServerCheckError) -> dict[str, Any] | None:
    """Return the member that has failed for the lack of a GPU, which a process for CPU cells does not see."""
    causes = "\n".join(filter(_GPU_WORDS.search, str(error).splitlines()))
    members: list[dict[str, Any]] = spec["members"]
    for member in filter(is_eager_torch, members):
        if "deviceKinds" not in member and f"member '{member['name']}'" in causes:
            return member
    return None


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


def _describe_failed_probes(error: ServerCheckError) -> str:
    outcome = "returns other results than plain Python" if error.records else "fails"
    return (
        f"the server {outcome} for synthetic records with missing, empty, infinite or fractional values; if clients "
        "will send such values, add a record with them to `data`, and save again"
    )
