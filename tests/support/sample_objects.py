"""Kubernetes objects for the controller's tests: GPU nodes, ensembles, profiles and node pools."""

from __future__ import annotations

from typing import Any

from ensemble_operator.controller.decision import ClusterState
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES, NODES, PODS, PROFILES, QUOTAS, REVISIONS, VOLUMES
from ensemble_operator.manifests.settings import PodSettings

A100, L4 = "NVIDIA-A100-SXM4-40GB", "NVIDIA-L4"
_STATE_FIELDS = {
    "InferenceEnsemble": ("ensembles", ENSEMBLES),
    "ModelProfile": ("profiles", PROFILES),
    "ControllerRevision": ("revisions", REVISIONS),
    "Node": ("nodes", NODES),
    "Pod": ("pods", PODS),
    "PersistentVolume": ("volumes", VOLUMES),
    "ResourceQuota": ("quotas", QUOTAS),
}
FAST_FAILOVER = {
    "tolerations": [
        {"key": f"node.kubernetes.io/{state}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
        for state in ("not-ready", "unreachable")
    ]
}
"""A placement whose pods are evicted as soon as their node is lost, instead of after five minutes."""
IMAGES = PodSettings("runtime:onnx", "runtime:full")
Body = dict[str, Any]


def pool(name: str = "a100", type_: str = A100, count: int = 1, **fields: Any) -> Body:
    gpus = {"type": type_, "count": count, "memoryMib": 40960}
    return {
        "name": name,
        "labels": {"pool": name},
        "gpus": gpus,
        "cores": 8,
        "memoryMib": 65536,
        "maxNodes": 4,
    } | fields


def make_object(kind: str, name: str, **rest: Any) -> Body:
    metadata = {"name": name, "namespace": "n", "uid": f"uid-{name}", "resourceVersion": "1", "generation": 1}
    return {"kind": kind, "metadata": metadata | {"creationTimestamp": "2026-01-01T00:00:00Z"}, **rest}


def node(name: str, type_: str = A100, gpus: int = 1, memory: int = 40960, **labels: str) -> Body:
    told = {"nvidia.com/gpu.product": type_, "nvidia.com/gpu.memory": str(memory)} if gpus else {}
    body = make_object("Node", name)
    body["metadata"]["labels"] = {**told, **labels}
    allocatable = {"cpu": "8", "memory": "64Gi", **({"nvidia.com/gpu": str(gpus)} if gpus else {})}
    return body | {"status": {"allocatable": allocatable, "conditions": [{"type": "Ready", "status": "True"}]}}


def ensemble(name: str = "digits", members: str = "a", **spec: Any) -> Body:
    tensor = {"datatype": "FP32", "shape": [4]}
    model = {"uri": "https://m/a.onnx", "format": "ONNX", "sha256": "a" * 64}
    whole = {
        "members": [{"name": member, "model": model, "batchSizes": [1, 8]} for member in members],
        "inputs": [{"name": "x", **tensor}],
        "outputs": [{"name": "y", **tensor}],
        "devices": {"kinds": ["GPU"]},
    }
    return make_object("InferenceEnsemble", name, spec=whole | spec)


def profile(type_: str = A100, memory_mib: int = 1024) -> Body:
    points = [{"batchSize": size, "seconds": 0.01, "memoryMib": memory_mib} for size in (1, 8)]
    body = make_object("ModelProfile", type_, apiVersion="ensembles.dev/v1alpha1")
    body["metadata"]["name"] = type_.lower()
    return body | {"spec": {"model": {"sha256": "a" * 64}, "deviceType": type_, "points": points}}


def cluster_state(*bodies: Body, **fields: Any) -> ClusterState:
    """Return the scheduler's input for these objects, with further `fields` of ClusterState."""
    for body in bodies:
        (name, resource), meta = _STATE_FIELDS[body["kind"]], body["metadata"]
        if (record := parse_record(resource, body)) is not None:
            fields.setdefault(name, {})[meta["namespace"] if resource.namespaced else "", meta["name"]] = record
    return ClusterState(**fields)
