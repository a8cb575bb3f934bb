"""Spares a test the profiling of a manifest's members, without changing their engines or batch sizes."""

from __future__ import annotations

from pathlib import Path

import yaml

from ensemble_operator.manifest_file import read_manifest


def add_fixed_profiles(path: Path) -> None:
    """Limit a manifest of `init` to one CPU core, and append a profile for each member."""
    manifest = yaml.safe_load(path.read_text())
    manifest["spec"]["devices"] = {"kinds": ["CPU"], "max": 1}
    documents = [manifest]
    for member in read_manifest(path).ensemble.spec.members:
        points = [{"batchSize": size, "seconds": 0.001, "memoryMib": 100} for size in member.batch_sizes]
        profile = {"model": {"sha256": member.digest}, "deviceType": "cpu-1", "points": points}
        documents.append(manifest | {"kind": "ModelProfile", "metadata": {"name": member.name}, "spec": profile})
    path.write_text(yaml.safe_dump_all(documents))
