"""Compares a new manifest with the one that it replaces: what a server must do, and what clients would notice."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.api.signature import list_breaking_changes
from ensemble_operator.manifests.revision import check_fixed_fields, check_rollout_settings
from ensemble_runtime.config.transforms.base import ItemSignature
from ensemble_runtime.errors import ManifestError
from ensemblectl.running.local.training.wheels import PACKAGES
from ensemblectl.saving.packing.wheels import is_saved_wheel
from ensemblectl.saving.writing.folder import MANIFEST
from ensemblectl.util.manifests.files import read_text

_MAX_CHANGES = 4


def read_spec(folder: Path, draft: Path | None = None) -> EnsembleSpec | None:
    """Return the spec in a folder, or that of a draft as it will be there. Return None if it is not valid."""
    try:
        text, _ = read_text((draft or folder) / MANIFEST)
        return load_manifest(text, folder=str(folder.resolve()), source=MANIFEST).ensemble.spec
    except ManifestError:
        return None


def read_widths(folder: Path) -> dict[str, int]:
    """Return the width of each input that has spare columns in a folder."""
    spec = read_spec(folder)
    inputs = () if spec is None else spec.inputs
    return {tensor.name: math.prod(tensor.shape) for tensor in inputs if tensor.spare_columns}


def find_restart_cause(folder: Path, draft: Path, warnings: list[str]) -> str | None:
    """Return the value of `SaveReport.restart_cause`, and warn of the changes that clients would notice."""
    earlier = read_spec(folder)
    new = None if earlier is None else read_spec(folder, draft)
    if earlier is None or new is None:
        return None
    changes = list(_list_client_changes(earlier.request_signature, new.request_signature))
    if changes:
        warnings.append(f"clients of the earlier version would notice: {'; '.join(changes[:_MAX_CHANGES])}")
    has_other_wheels = _read_wheels(folder) != _read_wheels(draft)
    cause = check_fixed_fields(earlier, new) or check_rollout_settings(new)
    return cause or ("your own packages have changed" if has_other_wheels else "")


def has_update_reserve(folder: Path) -> bool:
    """Return whether the pods of the version in a folder have what they need to load its successor in place."""
    spec = read_spec(folder)
    return spec is not None and spec.rollout.reserves_for_updates


def _list_client_changes(earlier: ItemSignature, new: ItemSignature) -> Iterator[str]:
    before = _list_keys(earlier)
    after = _list_keys(new)
    yield from (f"input '{name}' is new" for name in after if name not in before)
    yield from (f"input '{name}' is gone" for name in before if name not in after)
    yield from list_breaking_changes(earlier, new)
    outputs = {spec.name: spec for spec in earlier.outputs}
    for spec in new.outputs:
        if spec.name not in outputs:
            yield f"output '{spec.name}' is new"
        elif spec.classes != outputs[spec.name].classes:
            yield f"output '{spec.name}' has other classes"


def _list_keys(signature: ItemSignature) -> list[str]:
    keys: list[str] = []
    for spec in signature.inputs:
        keys += spec.columns or (spec.name,)
    return keys


def _read_wheels(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (folder / PACKAGES).glob("*.whl") if is_saved_wheel(path)}
