"""Background profiling of fusion costs, whose pods must not hold devices without running."""

import json
from dataclasses import replace

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.decision import (
    MissingProfile,
    ProfilingDecision,
)
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES, PODS, PROFILES
from ensemble_operator.controller.profiling import ProfilingManager, ProfilingRequest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.labels import annotate_devices
from ensemble_operator.manifests.objects import make_profiling_name
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.profiles.profile import Point
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.util.termination_message import pack

IMAGES = PodSettings("runtime:onnx", "runtime:full")
DIGEST, URI = "a" * 64, "https://m/a.onnx"
CORE = Device("cpu0", "node", DeviceKind.CPU, "cpu-1", 2**30)
WANT = (DIGEST, "cpu-1", "FP32", None)
POD = "profile-x"


def make_object(kind, name, **rest):
    metadata = {"name": name, "namespace": "n", "uid": name, "resourceVersion": "1", "generation": 1}
    metadata |= {"creationTimestamp": "2026-01-01T00:00:00Z", **rest.pop("metadata", {})}
    return {"apiVersion": "ensembles.dev/v1alpha1", "kind": kind, "metadata": metadata, **rest}


@pytest.fixture
def waiting():
    tensor = {"datatype": "FP32", "shape": [4]}
    members = [{"name": n, "model": {"uri": URI, "format": "ONNX", "sha256": DIGEST}} for n in ("a", "b")]
    spec = {"members": members, "inputs": [{"name": "x", **tensor}], "outputs": [{"name": "y", **tensor}]}
    record = parse_record(
        ENSEMBLES, make_object("InferenceEnsemble", "folds", spec=spec | {"devices": {"kinds": ["CPU"]}})
    )
    lacks = MissingProfile(WANT, "a", CORE, pod=POD, known=(Point(1, 1e-4, 2**20), Point(8, 2e-4, 2**20)))
    digests = {"a": DIGEST, "b": DIGEST}
    return ProfilingRequest(
        record, InferenceEnsemble.model_validate(record.manifest()), digests, ProfilingDecision(background=(lacks,))
    )


def pod(**status):
    labels = {"app.kubernetes.io/managed-by": "ensemble-operator", "app.kubernetes.io/component": "profiler"}
    return make_object("Pod", POD, metadata={"labels": labels}, spec={}, status=status)


def test_request_includes_the_known_points(waiting):
    apply = ProfilingManager().next_actions([waiting], ObjectCache(), IMAGES, 0.0).apply
    (request,) = [json.loads(one["data"]["request.json"]) for one in apply if one["kind"] == "ConfigMap"]
    assert request["folds"] and request["batchSizes"] == [1, 8]
    assert request["known"][1] == {"batchSize": 8, "seconds": 2e-4, "memoryBytes": 2**20, "furtherSeconds": 0.0}


def test_unschedulable_pod_is_deleted_and_backs_off(waiting):
    cache, profiling = ObjectCache(), ProfilingManager()
    reason = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/1 nodes"}
    cache.observe(PODS, pod(phase="Pending", conditions=[reason]))
    assert [removed.name for removed in profiling.next_actions([waiting], cache, IMAGES, 0.0).delete] == [POD]
    assert ("n", POD) in profiling.backoff.active_errors(1.0)
    assert not profiling.next_actions([waiting], ObjectCache(), IMAGES, 1.0).apply
    assert profiling.next_actions([waiting], ObjectCache(), IMAGES, 3600.0).apply


def test_failure_is_logged(waiting, caplog):
    cache = ObjectCache()
    ended = {"name": "runtime", "state": {"terminated": {"exitCode": 2, "message": "known: an unknown field"}}}
    cache.observe(PODS, pod(phase="Failed", containerStatuses=[ended]))
    assert not ProfilingManager().next_actions([waiting], cache, IMAGES, 0.0).store
    assert "known: an unknown field" in caplog.text


def test_result_extends_the_profile_and_keeps_its_uri(waiting):
    cache = ObjectCache()
    points = [{"batchSize": 1, "seconds": 1e-4, "memoryMib": 1}, {"batchSize": 64, "seconds": 1e-3, "memoryMib": 1}]
    spec = {"model": {"sha256": DIGEST}, "deviceType": "cpu-1", "points": points}
    notes = {"annotations": {"ensembles.dev/uri": URI}}
    cache.observe(PROFILES, make_object("ModelProfile", make_profiling_name(WANT), metadata=notes, spec=spec))
    found = {"digest": DIGEST, "deviceType": "cpu-1", "precision": "FP32", "architecture": "1" * 16}
    message = pack([found | {"batchSize": 1, "seconds": 1e-4, "memoryBytes": 2**20, "furtherSeconds": 3e-5}])
    ended = {"name": "runtime", "state": {"terminated": {"exitCode": 0, "message": message}}}
    cache.observe(PODS, pod(phase="Succeeded", containerStatuses=[ended]))
    ((_, kept),) = ProfilingManager().next_actions([waiting], cache, IMAGES, 0.0).store
    assert kept["spec"]["architecture"] == "1" * 16
    assert [point.get("furtherSeconds") for point in kept["spec"]["points"]] == [3e-5, None, None]
    assert kept["metadata"]["annotations"]["ensembles.dev/uri"] == URI


@pytest.mark.parametrize("known_type", ["cpu-1", "cpu-1-amx"])
def test_result_on_a_labelled_node_extends_the_profile_that_lacked_it(waiting, known_type):
    """Otherwise that profile would be measured again and again."""
    (lacks,) = waiting.profiling.background
    waiting = replace(waiting, profiling=ProfilingDecision(background=(replace(lacks, known_type=known_type),)))
    point = {"digest": DIGEST, "deviceType": "cpu-1", "precision": "FP32", "batchSize": 1, "seconds": 1e-4}
    ended = {"name": "runtime", "state": {"terminated": {"exitCode": 0, "message": pack([point | {"memoryBytes": 1}])}}}
    body = pod(phase="Succeeded", containerStatuses=[ended])
    body["metadata"]["annotations"] = annotate_devices([replace(CORE, type="cpu-1-amx")], [])
    cache = ObjectCache()
    cache.observe(PODS, body)

    ((_, stored),) = ProfilingManager().next_actions([waiting], cache, IMAGES, 0.0).store

    assert stored["spec"]["deviceType"] == known_type


@pytest.mark.parametrize(("exit_code", "layers"), [(0, []), (137, None)])
def test_only_a_pod_that_succeeded_proves_that_a_model_has_no_layers(waiting, exit_code, layers):
    (lacks,) = waiting.profiling.background
    waiting = replace(waiting, profiling=ProfilingDecision(background=(replace(lacks, needs_layers=True),)))
    cache, profiling = ObjectCache(), ProfilingManager()
    config_map, _ = profiling.next_actions([waiting], cache, IMAGES, 0.0).apply
    assert json.loads(config_map["data"]["request.json"])["layers"]
    identity = {"digest": DIGEST, "deviceType": "cpu-1", "precision": "FP32", "architecture": "1" * 16}
    message = pack([identity | {"batchSize": 1, "seconds": 1e-4, "memoryBytes": 1}])
    ended = {"name": "runtime", "state": {"terminated": {"exitCode": exit_code, "message": message}}}
    cache.observe(PODS, pod(phase="Failed" if exit_code else "Succeeded", containerStatuses=[ended]))

    ((_, stored),) = profiling.next_actions([waiting], cache, IMAGES, 0.0).store

    assert stored["spec"].get("layers") == layers
    assert [point.get("unfusable") for point in stored["spec"]["points"]] == [True, None]
    assert profiling.backoff.is_waiting(("n", POD), 1.0) == bool(exit_code)
