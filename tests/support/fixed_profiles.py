"""Spares a test the profiling of a manifest of `init`, and so makes its plan independent of any measured speed."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import yaml

from ensemble_operator.manifests.transforms import get_transform_key
from ensemblectl.util.manifests.files import read_manifest

OPENVINO = "onnx.cpu.openvino"
"""The engine that autotuning selects for most networks on a CPU."""


def add_fixed_profiles(manifest: Path) -> None:
    """Limit a manifest to one CPU core, and append profiles of its members and transforms.

    The manifest must have the digest of each file.
    """
    ensemble = yaml.safe_load(manifest.read_text())
    ensemble["spec"]["devices"] = {"kinds": ["CPU"], "max": 1}
    spec = read_manifest(manifest).ensemble.spec

    documents = [ensemble]
    for member in spec.members:
        documents.append(_build_profile(member.name, member.digest, "cpu-1", member.batch_sizes))
    if spec.transforms:
        ensemble["spec"].setdefault("serving", {})["transformWorkers"] = 1
        digest, device_type, *_ = get_transform_key(spec)
        documents.append(_build_profile("transforms", digest, device_type, [1], transform={"rowsPerItem": 1}))
    manifest.write_text(yaml.safe_dump_all(documents))


def pin_plan(manifest: Path, batch_size: int = 1, engine: str | None = None) -> Path:
    """Write a copy of a manifest for which `up` neither profiles nor autotunes, and return its path.

    The copy runs `engine`, or else the reference models. A test that sends many rows needs a large batch size, because
    one call for each row can exceed the request timeout on a busy CPU.
    """
    ensemble = yaml.safe_load(manifest.read_text())
    for member in ensemble["spec"]["members"]:
        member["batchSizes"] = [batch_size]
        member["engines"] = {"disable": ["*"]} if engine is None else {"pin": [engine]}
    pinned = manifest.with_stem("pinned")
    pinned.write_text(yaml.safe_dump(ensemble))
    add_fixed_profiles(pinned)
    return pinned


def _build_profile(
    name: str, digest: str | None, device_type: str, batch_sizes: Iterable[int], **fields: Any
) -> dict[str, Any]:
    points = [{"batchSize": size, "seconds": 0.001, "memoryMib": 100} for size in batch_sizes]
    return {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "ModelProfile",
        "metadata": {"name": name},
        "spec": {"model": {"sha256": digest}, "deviceType": device_type, "points": points, **fields},
    }
