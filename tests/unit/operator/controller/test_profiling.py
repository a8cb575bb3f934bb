"""Deletion of profiling pods. tests/cluster covers the rest of profiling."""

import pytest

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import NODES, PODS
from ensemble_operator.controller.profiling import ProfilingManager
from ensemble_operator.manifests.settings import PodSettings

IMAGES = PodSettings("runtime:onnx", "runtime:full")


def node(name, ready="True", cordoned=False):
    conditions = [{"type": "Ready", "status": ready}]
    metadata = {"name": name, "uid": name, "resourceVersion": "1"}
    return {"metadata": metadata, "spec": {"unschedulable": cordoned}, "status": {"conditions": conditions}}


def pod(bound=True, phase="Running", deleting=False):
    labels = {"app.kubernetes.io/managed-by": "ensemble-operator", "app.kubernetes.io/component": "profiler"}
    metadata = {"name": "profile-x", "namespace": "n", "uid": "x", "resourceVersion": "1", "labels": labels}
    metadata |= {"creationTimestamp": "2026-01-01T00:00:00Z"}
    held = '[{"name":"gpu0","node":"home","kind":"GPU","type":"t","memoryBytes":1,"cores":[],"uuid":null,"source":""}]'
    metadata |= {"annotations": {"ensembles.dev/devices": held}}
    metadata |= {"deletionTimestamp": "2026-01-01T00:01:00Z"} if deleting else {}
    return {"metadata": metadata, "spec": {"nodeName": "home"} if bound else {}, "status": {"phase": phase}}


def forced_deletions(one, *nodes):
    """Return, for each deleted pod, whether its deletion is forced."""
    cache = ObjectCache()
    for each in nodes:
        cache.observe(NODES, each)
    cache.observe(PODS, one)
    return [removed.lost for removed in ProfilingManager().next_actions([], cache, IMAGES, 0.0).delete]


@pytest.mark.parametrize(
    ("one", "nodes"),
    [
        pytest.param(pod(), [node("home", ready="Unknown")], id="its node is silent"),
        pytest.param(pod(deleting=True), [node("home", ready="Unknown")], id="its node cannot confirm its end"),
        pytest.param(pod(), [node("other")], id="its node is no more"),
        pytest.param(pod(bound=False), [node("home", cordoned=True)], id="its node is cordoned"),
    ],
)
def test_pod_on_an_unavailable_node_is_force_deleted(one, nodes):
    assert forced_deletions(one, *nodes) == [True]


def test_other_pods_are_deleted_gracefully():
    assert forced_deletions(pod(), node("home")) == [False]
    assert forced_deletions(pod(), node("home", cordoned=True)) == [False], "it runs there"
    assert forced_deletions(pod()) == [False], "who may not read nodes does not know"
    assert forced_deletions(pod(deleting=True), node("home")) == []
