"""Makes the plan and the engines of a generated manifest independent of any measured speed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from ensemble_operator.manifest_file import read_manifest
from ensemble_operator.manifests.transforms import get_transform_key

_POINTS = [{"batchSize": 1, "seconds": 0.001, "memoryMib": 100}]


def pin_plan(manifest: Path) -> Path:
    """Write a copy beside a manifest of `init`, for which `up` neither profiles nor autotunes, and return its path.

    The copy runs the reference models on one CPU core with a batch size of 1, and has fixed profiles for its members
    and transforms. The manifest must have the digest of each file.
    """
    ensemble = yaml.safe_load(manifest.read_text())
    ensemble["spec"]["devices"] = {"kinds": ["CPU"], "max": 1}
    for member in ensemble["spec"]["members"]:
        member["batchSizes"] = [1]
        member["engines"] = {"disable": ["*"]}
    pinned = manifest.with_stem("pinned")
    pinned.write_text(yaml.safe_dump(ensemble))

    # The digest of a profile covers the member's engines, so it comes from the copy.
    spec = read_manifest(pinned).ensemble.spec
    documents = [ensemble]
    for member in spec.members:
        documents.append(_build_profile(member.name, member.digest, "cpu-1"))
    if spec.transforms:
        ensemble["spec"].setdefault("serving", {})["transformWorkers"] = 1
        digest, device_type, *_ = get_transform_key(spec)
        documents.append(_build_profile("transforms", digest, device_type, transform={"rowsPerItem": 1}))

    pinned.write_text(yaml.safe_dump_all(documents))
    return pinned


def _build_profile(name: str, digest: str | None, device_type: str, **fields: Any) -> dict[str, Any]:
    return {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "ModelProfile",
        "metadata": {"name": name},
        "spec": {"model": {"sha256": digest}, "deviceType": device_type, "points": _POINTS, **fields},
    }
