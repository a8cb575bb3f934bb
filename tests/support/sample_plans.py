"""Ensembles and plans to build pods from."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import yaml

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.exposure import with_default_ports
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.replica import build_replica_objects, spans_nodes
from ensemble_operator.manifests.resources import split_plan_by_pod
from ensemble_operator.manifests.services import (
    build_disruption_budget,
    build_service,
    build_shard_network_policy,
    build_shards_service,
)
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.planner import Plan, PlanMember, Problem
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind

MIB = 2**20
UID = "6f1c0f6e-0000-4000-8000-000000000001"
SETTINGS = PodSettings(image_onnx="registry.example/runtime:onnx", image_full="registry.example/runtime:full")
DIGESTS = {name: digit * 64 for name, digit in (("one", "a"), ("two", "b"), ("three", "c"))}

Cells = Mapping[tuple[str, str], int]


def make_ensemble(
    name: str = "trio",
    *,
    models: Mapping[str, Mapping[str, Any]] | None = None,
    says: Mapping[str, Mapping[str, Any]] | None = None,
    **spec: Any,
) -> InferenceEnsemble:
    """Build an ensemble of three ONNX members, with overrides for their sources, their other fields and the spec."""
    members = [
        {
            "name": m,
            "model": {"uri": f"https://models.example/{m}.onnx", "format": "ONNX", **(models or {}).get(m, {})},
            **(says or {}).get(m, {}),
        }
        for m in DIGESTS
    ]
    document = {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": name, "namespace": "team"},
        "spec": {
            "members": members,
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
            **spec,
        },
    }
    return load_manifest(yaml.safe_dump(document), folder="/models").ensemble


def gpu(name: str, node: str = "node-a", product: str = "NVIDIA-A100-SXM4-40GB", uuid: str | None = None) -> Device:
    source, driver = ("ResourceSlices", "gpu.nvidia.com") if uuid else ("Labels", None)
    return Device(name, node, DeviceKind.GPU, product, 40_000 * MIB, uuid=uuid, source=source, driver=driver)


def cpu(name: str, node: str = "node-a", cores: int = 2) -> Device:
    return Device(name, node, DeviceKind.CPU, f"cpu-{cores}", 8192 * MIB, source="Node")


def simulated(name: str) -> Device:
    return Device(name, "local", DeviceKind.SIMULATED, "dream", 64 * MIB, source="manifest")


def make_plan(devices: Sequence[Device], cells: Cells) -> Plan:
    """Build a single-node plan from a mapping of (device, member) to batch size, without optimizing it."""
    return make_plan_on(devices, [(devices[0].node, device, m, size) for (device, m), size in cells.items()])


def make_plan_on(devices: Sequence[Device], cells: Sequence[tuple[str, str, str, int]]) -> Plan:
    """A plan of these cells: node, device, member, batch size."""
    placed = {(node, device, m): size for node, device, m, size in cells}
    types = {device.type for device in devices}
    points = tuple(Point(size, 0.001 * size, (100 + size) * MIB) for size in (1, 8, 32))
    members = tuple(PlanMember(m, {t: Profile(d, t, "FP32", points) for t in types}) for m, d in DIGESTS.items())
    matrix = tuple(tuple(placed.get((d.node, d.name, m), 0) for m in DIGESTS) for d in devices)
    work = tuple(tuple(float(size > 0) for size in row) for row in matrix)
    return Plan(Problem(tuple(devices), members), matrix, work, work, 1234.5, 2000.0, 600.0, devices[0].name, "one")


def children(
    ensemble: InferenceEnsemble,
    uid: str,
    copies: Sequence[Plan] | Mapping[int, Plan],
    digests: Mapping[str, str],
    settings: PodSettings,
) -> list[dict[str, Any]]:
    """Return all objects of the replicas, pods last, except for the random token."""
    owner = Owner.of(ensemble, uid)
    plans = dict(copies if isinstance(copies, Mapping) else enumerate(copies))
    common = [
        build_service(owner, with_default_ports(ensemble.spec.serving)),
        build_disruption_budget(owner, len(plans), sum(len(split_plan_by_pod(plan)) for plan in plans.values())),
    ]
    if spans_nodes(plans.values()):
        common += [build_shards_service(owner), build_shard_network_policy(owner)]
    made = [
        o for copy, plan in plans.items() for o in build_replica_objects(ensemble, uid, copy, plan, digests, settings)
    ]
    # Replicas with the same configuration share its ConfigMap.
    once = {(o["kind"], o["metadata"]["name"]): o for o in (*filter(None, common), *made)}
    return sorted(once.values(), key=lambda o: bool(o["kind"] == "Pod"))
