"""Ensembles on simulated devices, and their plans as `ensemblectl up` makes them."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from ensemble_operator.api.ensemble import API_VERSION
from ensemble_operator.planner import Plan, make_plan
from ensemble_runtime.config import Listen, RuntimeConfig
from ensemblectl.data.sample import SampleFile
from ensemblectl.running.local.planning import prepare_planning
from ensemblectl.running.local.serving import local_runtime_config

Document = dict[str, Any]
NAME = "simulated"


def declare_member(name: str, batch_sizes: Sequence[int], **fields: object) -> Document:
    """Return a member for simulated devices, which load no file."""
    model = {"uri": f"file:///{name}.onnx", "format": "ONNX", "sha256": _hash_name(name)}
    return {"name": name, "model": model, "batchSizes": list(batch_sizes), **fields}


def declare_profile(member: str, device_type: str, seconds: Mapping[int, float]) -> Document:
    """Return the ModelProfile of a member, from its seconds by batch size."""
    points = [{"batchSize": size, "seconds": value, "memoryMib": 2048} for size, value in seconds.items()]
    spec = {"model": {"sha256": _hash_name(member)}, "deviceType": device_type, "points": points}
    return _build_object("ModelProfile", f"{member}-{device_type}", spec)


def plan_simulated(
    spec: Document, profiles: Sequence[Document], data: SampleFile | None = None
) -> tuple[Plan, RuntimeConfig]:
    """Plan an ensemble named `NAME`. Its transforms are profiled on `data`, or on a synthetic item."""
    with TemporaryDirectory() as folder:
        manifest = Path(folder) / "ensemble.yaml"
        manifest.write_text(yaml.safe_dump_all([_build_object("InferenceEnsemble", NAME, spec), *profiles]))
        prepared = prepare_planning(manifest, [], data=data)
    plan = make_plan(prepared.problem)
    return plan, local_runtime_config(prepared, plan, Listen())


def _hash_name(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()


def _build_object(kind: str, name: str, spec: Document) -> Document:
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}
