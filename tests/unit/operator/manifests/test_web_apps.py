"""A web app gets the processes and the time limits that it had under its own server, whatever its plan could use."""

from __future__ import annotations

import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.pod import PRE_STOP_SECONDS, add_serving_settings
from ensemble_operator.manifests.replica import build_pod_configs
from ensemble_operator.manifests.transforms import get_transform_key
from ensemble_operator.planner import make_plan
from ensemble_operator.profiles.profile import Point, Profile, TransformFacts
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.serving import EXIT_SECONDS
from ensemble_runtime.config.transforms.apps import choose_app_timeout
from ensemble_runtime.config.transforms.spec import find_app_options
from ensemble_runtime.errors import ManifestError

GIB = 2**30
DIGESTS = {"network": "a" * 64}
CPU = Device("cpu0", "node", DeviceKind.CPU, "cpu-1", 8 * GIB, cores=(0,))
GPU = Device("gpu0", "node", DeviceKind.GPU, "A100", 16 * GIB, uuid="GPU-1")


def read_ensemble(app, serving=None, **options):
    """Without `app`, it is a function."""
    tensor = {"name": "x", "datatype": "FP32", "shape": [1]}
    options |= {"inputs": [tensor], "outputs": [tensor], "predict": True}
    if app is not None:
        options["app"] = {"path": "/predict", **app}
    files = {"functions": {"uri": "https://h/f.zip", "sha256": "b" * 64}}
    spec = {
        "members": [{"name": "network", "model": {"uri": "https://h/m.onnx", "format": "ONNX", "sha256": "a" * 64}}],
        "inputs": [tensor],
        "outputs": [tensor | {"name": "y"}],
        "combination": {"rule": "Transform", "predictions": "Values"},
        "transforms": [{"type": "Functions", "allowCode": True, "files": files, "options": options}],
        "serving": serving or {},
    }
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    return load_manifest(yaml.safe_dump(document | {"spec": spec}), folder="/").ensemble


def build_config(ensemble, device=CPU):
    facts = TransformFacts("a stored record", 1.0, shared_bytes=GIB // 2)
    profiles = [Profile(*get_transform_key(ensemble.spec)[:3], (Point(1, 0.01, GIB // 2),), transform=facts)]
    points = (Point(1, 1e-3, 2**20), Point(16, 2e-3, 2**20))
    profiles.append(Profile(DIGESTS["network"], device.type, "FP32", points))
    plan = make_plan(build_problem(ensemble.spec, DIGESTS, [device], build_table(profiles), local_cores=16))
    ((_, config),) = build_pod_configs(ensemble, plan, DIGESTS)
    return config


@pytest.mark.parametrize("device", [CPU, GPU], ids=["CPU", "GPU"])
@pytest.mark.parametrize(
    ("app", "serving", "workers"),
    [
        ({}, {}, 1),
        ({}, {"gateways": 2}, 1),
        ({"workers": 3}, {}, 3),
        ({}, {"transformWorkers": 2}, 2),
        ({"workers": 3}, {"transformWorkers": 2}, 2),
    ],
)
def test_app_gets_exactly_its_number_of_workers(device, app, serving, workers):
    config = build_config(read_ensemble(app, serving), device)
    assert config.transform_worker_count == workers
    assert config.serving.transform_workers == workers, "the runtime of 0.10.0 has another default"


def test_app_with_gpu_code_gets_one_worker():
    config = build_config(read_ensemble({}, gpu={"memoryMib": 1024, "recordMs": 20}), GPU)
    assert config.has_gpu_workers
    assert config.transform_worker_count == 1


@pytest.mark.parametrize("device", [CPU, GPU], ids=["CPU", "GPU"])
def test_auto_gets_the_workers_of_a_function(device):
    workers = build_config(read_ensemble({"workers": "Auto"}), device).transform_worker_count
    assert workers == build_config(read_ensemble(None), device).transform_worker_count > 2


@pytest.mark.parametrize("workers", [0, 257, True, "many"])
def test_invalid_number_of_workers_is_rejected(workers):
    with pytest.raises(ManifestError, match=r"app\.workers"):
        read_ensemble({"workers": workers})


@pytest.mark.parametrize(
    ("app", "serving", "seconds"),
    [({}, {}, 30), ({"drainMs": 90_000}, {}, 90), ({"drainMs": 90_000}, {"drainMs": 2000}, 2)],
)
def test_grace_period_of_the_pod_covers_the_drain_and_the_shutdown(app, serving, seconds):
    config = build_config(read_ensemble(app, serving))
    pod = {"containers": [{}]}
    add_serving_settings(pod, config.serving, is_app=True)
    assert config.serving.drain_ms == 1000 * seconds
    assert pod["terminationGracePeriodSeconds"] > PRE_STOP_SECONDS + seconds + EXIT_SECONDS


@pytest.mark.parametrize(
    ("app", "serving", "sync_seconds", "other_seconds"),
    [({}, {}, 30, 3600), ({"timeoutMs": 120_000}, {}, 120, 3600), ({"timeoutMs": 120_000}, {"timeoutMs": 5000}, 5, 5)],
)
def test_only_a_sync_worker_has_a_short_timeout_by_default(app, serving, sync_seconds, other_seconds):
    spec = read_ensemble(app, serving).spec
    assert choose_app_timeout(spec.serving, find_app_options(spec), is_sync=True) == sync_seconds
    assert choose_app_timeout(spec.serving, find_app_options(spec), is_sync=False) == other_seconds
