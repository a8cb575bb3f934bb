"""Pods recognize the GPU nodes of each provider."""

from __future__ import annotations

from ensemble_operator.inventory.node import parse_node
from ensemble_operator.manifests.node_selection import avoid_gpu_nodes

LABEL = "eks.amazonaws.com/instance-gpu-name"


def test_label_of_eks_auto_mode_names_the_gpu_type_and_repels_cpu_pods():
    node = parse_node({"metadata": {"name": "auto", "labels": {LABEL: "a10g"}}})
    assert node.type_labels == ((LABEL, "a10g"),)

    spec = {}
    avoid_gpu_nodes(spec)
    (term,) = spec["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert {"key": LABEL, "operator": "DoesNotExist"} in term["preference"]["matchExpressions"]
