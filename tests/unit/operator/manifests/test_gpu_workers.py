"""The plan and the pod of a saved `predict` whose workers run on GPUs."""

from __future__ import annotations

from dataclasses import replace

import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.replica import build_pod_configs
from ensemble_operator.manifests.resources import CONTEXT_BYTES, compute_resources
from ensemble_operator.manifests.transforms import get_transform_key
from ensemble_operator.planner import make_plan
from ensemble_operator.profiles.profile import Point, Profile, TransformFacts
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.sizes import GPU_CELL_BYTES
from ensemble_runtime.config.rollouts.updates import check_in_place
from ensemble_runtime.errors import DeviceUnavailableError, ManifestError, OutOfMemoryError
from ensemble_runtime.server.workers.gpu import bind_worker

GIB = 2**30
DIGESTS = {"predict": "a" * 64}
CPU = Device("cpu0", "node", DeviceKind.CPU, "cpu-1", 8 * GIB, cores=(0,))
GPU = Device("gpu0", "node", DeviceKind.GPU, "A100", 16 * GIB, uuid="GPU-1")
SECOND_GPU = replace(GPU, name="gpu1", uuid="GPU-2")
WORKER_BYTES = 4 * GIB + CONTEXT_BYTES


def read_ensemble(functions="b" * 64, busy_ms=None, **spec):
    tensor = {"name": "x", "datatype": "FP32", "shape": [1]}
    model = {"uri": "https://h/m.zip", "format": "Python", "className": "SavedTorchMember", "allowCode": True}
    needs = {"memoryMib": 4096, "recordMs": 20} | ({"busyMs": busy_ms} if busy_ms else {})
    options = {"inputs": [tensor], "outputs": [tensor], "predict": True, "gpu": needs}
    files = {"functions": {"uri": "https://h/f.zip", "sha256": functions}}
    spec = {
        "members": [{"name": "predict", "model": model | {"sha256": DIGESTS["predict"]}}],
        "inputs": [tensor],
        "outputs": [tensor | {"name": "y"}],
        "combination": {"rule": "Transform", "predictions": "Values"},
        "transforms": [{"type": "Functions", "allowCode": True, "files": files, "options": options}],
        **spec,
    }
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    return load_manifest(yaml.safe_dump(document | {"spec": spec}), folder="/").ensemble


def plan(ensemble, *devices, cores=16):
    """The function takes a second on a CPU, and its member no time anywhere."""
    facts = TransformFacts("a stored record", 1.0, shared_bytes=GIB // 2)
    profiles = [Profile(*get_transform_key(ensemble.spec)[:3], (Point(1, 1.0, GIB),), transform=facts)]
    profiles += [Profile(DIGESTS["predict"], name, "FP32", (Point(1, 1e-5, 2**20),)) for name in ("A100", "cpu-1")]
    return make_plan(build_problem(ensemble.spec, DIGESTS, devices, build_table(profiles), local_cores=cores))


def build_config(ensemble, *devices):
    ((_, config),) = build_pod_configs(ensemble, plan(ensemble, *devices), DIGESTS)
    return config


def test_plan_has_the_contexts_and_the_memory_of_two_workers_on_each_gpu():
    ensemble = read_ensemble()
    planned = plan(ensemble, GPU, SECOND_GPU, CPU)
    assert planned.devices == (GPU, SECOND_GPU)
    assert planned.throughput == pytest.approx(2 * 50)
    assert planned.document()["transform"]["gpuMemoryBytes"] == 2 * WORKER_BYTES

    ((part, config),) = build_pod_configs(ensemble, planned, DIGESTS)
    assert config.has_gpu_workers and config.transform_worker_count == 4
    assert [cell.scarce_bytes for cell in config.cells] == [2 * WORKER_BYTES] * 2
    assert compute_resources(part, planned, config, torch=True).memory_bytes > 4 * (GPU_CELL_BYTES + GIB)


def test_small_gpu_gets_one_worker_unless_the_spec_sets_their_number():
    small = replace(GPU, memory_bytes=6 * GIB)
    assert build_config(read_ensemble(), small).transform_worker_count == 1
    assert build_config(read_ensemble(serving={"transformWorkers": 3}), GPU).transform_worker_count == 3
    with pytest.raises(OutOfMemoryError):
        plan(read_ensemble(serving={"transformWorkers": 2}), small, CPU)
    with pytest.raises(OutOfMemoryError):
        plan(read_ensemble(), replace(GPU, memory_bytes=4 * GIB), CPU)


def test_replica_stays_on_the_node_with_the_most_gpus():
    others = [replace(gpu, node="other", uuid=f"{gpu.uuid}0") for gpu in (GPU, SECOND_GPU)]
    assert plan(read_ensemble(), GPU, *others).devices == tuple(others)


def test_spec_without_gpus_plans_the_time_on_a_cpu():
    ensemble = read_ensemble(devices={"kinds": ["CPU"]})
    assert plan(ensemble, CPU).transform.stage.seconds > 1
    assert not build_config(ensemble, CPU).has_gpu_workers


def test_settings_that_need_cells_are_rejected():
    with pytest.raises(ManifestError, match=r"options\.gpu"):
        read_ensemble(serving={"hosting": "Isolated"})


def test_new_functions_need_a_restart():
    running, desired = (build_config(read_ensemble(digit * 64), GPU) for digit in "bc")
    assert "GPU memory" in check_in_place(running, desired).reason


def test_gpu_in_exclusive_mode_rejects_a_second_worker():
    config = build_config(read_ensemble(), GPU)
    exclusive = config.devices[0].model_copy(update={"exclusive": True})
    with pytest.raises(DeviceUnavailableError, match="transformWorkers: 1"):
        bind_worker(config.model_copy(update={"devices": (exclusive,)}), 0)


@pytest.mark.parametrize(("busy_ms", "cores", "workers"), [(20, 16, 2), (10, 16, 3), (1, 16, 8), (1, 5, 5)])
def test_workers_fill_the_idle_time_of_their_gpu_as_far_as_the_cores_allow(busy_ms, cores, workers):
    large = replace(GPU, memory_bytes=80 * GIB)
    ensemble = read_ensemble(busy_ms=busy_ms)
    ((_, config),) = build_pod_configs(ensemble, plan(ensemble, large, cores=cores), DIGESTS)
    assert config.transform_worker_count == workers
    assert build_config(ensemble, GPU).transform_worker_count <= 16 * GIB // WORKER_BYTES
