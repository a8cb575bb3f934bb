"""The plan of a saved `predict` whose own modules run on GPUs."""

from __future__ import annotations

from dataclasses import replace

import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.replica import build_pod_configs
from ensemble_operator.manifests.transforms import get_transform_key
from ensemble_operator.planner import make_plan
from ensemble_operator.profiles.profile import Point, Profile, TransformFacts
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.rollouts.updates import check_in_place
from ensemble_runtime.errors import ManifestError

GIB = 2**30
DIGESTS = {name: name * 64 for name in "abcd"}
CPU = Device("cpu0", "node", DeviceKind.CPU, "cpu-1", 64 * GIB, cores=(0,))
GPU = Device("gpu0", "node", DeviceKind.GPU, "A100", 16 * GIB, uuid="GPU-1")
SECOND_GPU = replace(GPU, name="gpu1", uuid="GPU-2")


def build_config(*devices, fold_bytes=GIB, functions="f" * 64):
    tensor = {"name": "x", "datatype": "FP32", "shape": [1]}
    model = {"uri": "https://h/m.zip", "format": "Python", "className": "SavedTorchMember", "allowCode": True}
    options = {"inputs": [tensor], "outputs": [tensor], "predict": True, "modules": list(DIGESTS), "gpuTolerance": 0.01}
    files = {"functions": {"uri": "https://h/f.zip", "sha256": functions}}
    spec = {
        "members": [{"name": name, "model": model | {"sha256": digest}} for name, digest in DIGESTS.items()],
        "inputs": [tensor],
        "outputs": [tensor | {"name": "y"}],
        "combination": {"rule": "Transform", "predictions": "Values"},
        "transforms": [{"type": "Functions", "allowCode": True, "files": files, "options": options}],
    }
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    ensemble = load_manifest(yaml.safe_dump(document | {"spec": spec}), folder="/").ensemble

    facts = TransformFacts("a stored record", 1.0, shared_bytes=GIB // 2)
    profiles = [Profile(*get_transform_key(ensemble.spec)[:3], (Point(1, 1e-3, 2**20),), transform=facts)]
    points = (Point(1, 0.005, fold_bytes), Point(8, 0.01, fold_bytes))
    profiles += [Profile(digest, "A100", "FP32", points) for digest in DIGESTS.values()]
    plan = make_plan(build_problem(ensemble.spec, DIGESTS, devices, build_table(profiles), local_cores=16))
    ((_, config),) = build_pod_configs(ensemble, plan, DIGESTS)
    return config


def test_folds_that_exceed_one_gpu_are_spread_and_get_workers_to_fill_their_batches():
    config = build_config(GPU, SECOND_GPU, CPU, fold_bytes=6 * GIB)
    assert sorted(cell.device for cell in config.cells) == ["gpu0", "gpu0", "gpu1", "gpu1"]
    assert sorted(cell.member for cell in config.cells) == list(DIGESTS)
    assert len(config.list_module_cells()) == 4
    assert not config.has_gpu_workers and config.transform_worker_count >= 8


def test_modules_stay_on_one_node():
    config = build_config(GPU, replace(SECOND_GPU, node="other"))
    assert len({cell.device for cell in config.cells}) == 1


def test_folder_from_a_gpu_is_not_planned_on_cpus_by_default():
    with pytest.raises(ManifestError, match="saved on a GPU"):
        build_config(CPU)


def test_new_program_needs_a_restart():
    assert check_in_place(build_config(GPU), build_config(GPU, functions="e" * 64)).reason
