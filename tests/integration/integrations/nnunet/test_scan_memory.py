"""The memory that a pod requests for scans suffices. The CT takes about half an hour on two cores, and 18 GiB."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnx
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper

from ensemble_operator.manifests.replica import build_pod_configs
from ensemble_operator.manifests.resources import compute_resources
from ensemble_operator.manifests.transforms import get_transform_key
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import build_table
from ensemblectl.running.local.planning import PlanningInput, find_best_plans, prepare_planning
from support.nnunet.commands import import_folder, post_scan, run_checks, run_ensemblectl, serve
from support.nnunet.memory import sample_memory
from support.nnunet.untrained import Untrained, create_result_folder
from support.nnunet.volumes import decode_volume, draw_scan, encode_volume
from support.sample_plans import gpu

pytestmark = [pytest.mark.slow, pytest.mark.timeout(5400)]
GIB = 2**30
CLASSES = 14
MODEL_SPACING = (4.0, 1.0, 1.0)
SCAN_SPACING = (4.1, 1.0, 1.0)
"""nnU-Net resamples such thick slices separately, which takes the most memory."""
GPU_BYTES_PER_VOXEL = 3 * GIB // 128**3
"""An assumption for a fold's activations."""


def test_estimates_bound_the_memory_of_each_step() -> None:
    run_checks(Path(__file__).with_name("check_memory.py"))


def replace_networks(manifest: Path, patch: tuple[int, ...]) -> None:
    """Make each fold a multiplication, which gives bright voxels the last label. Leave all else as `init` wrote it."""
    ensemble = yaml.safe_load(manifest.read_text())
    inputs = [helper.make_tensor_value_info("patch", TensorProto.FLOAT, ["rows", 1, *patch])]
    outputs = [helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["rows", CLASSES, *patch])]
    for fold, member in enumerate(ensemble["spec"]["members"]):
        factors = np.linspace(-1, 1 + fold, CLASSES, dtype=np.float32).reshape(1, CLASSES, 1, 1, 1)
        node = helper.make_node("Mul", ["patch", "factors"], ["logits"])
        graph = helper.make_graph([node], "fold", inputs, outputs, [numpy_helper.from_array(factors, "factors")])
        file = manifest.parent / member["model"]["uri"].removeprefix("file://")
        onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), file)
        member["model"]["sha256"] = hashlib.sha256(file.read_bytes()).hexdigest()
    manifest.write_text(yaml.safe_dump(ensemble))


def compute_pod_request(prepared: PlanningInput) -> int:
    """Return the bytes that a pod with the best plan would request."""
    (plan,) = find_best_plans(prepared.problem)
    ((part, config),) = build_pod_configs(prepared.ensemble, plan, prepared.digests)
    return compute_resources(part, plan, config, torch=True).memory_bytes


def move_folds_to_gpu(prepared: PlanningInput, side: int) -> PlanningInput:
    """Plan for one GPU, with the transform's measured profile and assumed ones for the folds."""
    device = gpu("gpu0")
    point = Point(1, 0.04, GPU_BYTES_PER_VOXEL * side**3, further_seconds=0.02)
    profiles = [prepared.profiles.get(*get_transform_key(prepared.ensemble.spec)[:3])]
    for digest in prepared.digests.values():
        profiles.append(Profile(digest, device.type, "FP32", (point,), architecture="1" * 16))
    return replace(prepared, devices=(device,), profiles=build_table(profiles), local_cores=None)


@pytest.mark.parametrize(("size", "side"), [((30, 48, 48), 32), ((300, 512, 512), 128)], ids=["small", "ct"])
def test_scan_stays_within_the_pods_request(size: tuple[int, ...], side: int, tmp_path: Path) -> None:
    patch = (side,) * 3
    model = Untrained(patch, MODEL_SPACING, size, classes=CLASSES, features=(1, 1), folds=5, is_mirrored=True)
    manifest = import_folder(create_result_folder(model, tmp_path), tmp_path)
    replace_networks(manifest, patch)
    profiles = tmp_path / "profiles.yaml"
    profiles.write_text(run_ensemblectl("profile", manifest, "-o", "yaml").stdout)
    prepared = prepare_planning(manifest, [profiles])
    cpu_request = compute_pod_request(prepared)
    gpu_request = compute_pod_request(move_folds_to_gpu(prepared, side))
    print(f"the pod requests {cpu_request / GIB:.2f} GiB on these CPUs, and {gpu_request / GIB:.2f} GiB with one GPU")
    voxels = draw_scan(size, size[0] / 3, seed=0)

    options = ("--profiles", str(profiles), "--wait-for-profiles")
    with serve(manifest, *options) as server, sample_memory(server.pid, 0.25) as samples:
        status, body = post_scan(server.url, encode_volume(voxels, SCAN_SPACING))

    assert status == 200, body
    print(f"all processes had {samples[0] / GIB:.2f} GiB before the scan, and at most {max(samples) / GIB:.2f} GiB")
    assert (decode_volume(body).voxels[voxels > 400] == CLASSES - 1).all()
    assert max(samples) <= cpu_request
    # On CPUs, the pod also requests each fold's activations for each core, so only a GPU's pod has a fixed size.
    assert max(samples) <= gpu_request <= 20 * GIB
