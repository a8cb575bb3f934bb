"""The memory that a pod requests for scans suffices. The CT takes about half an hour on two cores, and 18 GiB."""

from __future__ import annotations

import hashlib
from pathlib import Path

import numpy as np
import onnx
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper

from ensemble_operator.local.planning import find_best_plans, prepare_planning
from ensemble_operator.manifests.replica import build_pod_configs
from ensemble_operator.manifests.resources import compute_resources
from support.nnunet.commands import import_folder, post_scan, run_checks, run_ensemblectl, serve
from support.nnunet.memory import sample_memory
from support.nnunet.untrained import Untrained, create_result_folder
from support.nnunet.volumes import decode_volume, draw_scan, encode_volume

pytestmark = [pytest.mark.slow, pytest.mark.timeout(5400)]
GIB = 2**30
CLASSES = 14
MODEL_SPACING = (4.0, 1.0, 1.0)
SCAN_SPACING = (4.1, 1.0, 1.0)
"""nnU-Net resamples such thick slices separately, which takes the most memory."""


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


def compute_pod_request(manifest: Path, profiles: Path) -> int:
    """Return the bytes that a pod with this machine's plan would request."""
    prepared = prepare_planning(manifest, [profiles])
    (plan,) = find_best_plans(prepared.problem)
    ((part, config),) = build_pod_configs(prepared.ensemble, plan, prepared.digests)
    return compute_resources(part, plan, config, torch=True).memory_bytes


@pytest.mark.parametrize(("size", "side"), [((30, 48, 48), 32), ((300, 512, 512), 128)], ids=["small", "ct"])
def test_scan_stays_within_the_pods_request(size: tuple[int, ...], side: int, tmp_path: Path) -> None:
    patch = (side,) * 3
    model = Untrained(patch, MODEL_SPACING, size, classes=CLASSES, features=(1, 1), folds=5, is_mirrored=True)
    manifest = import_folder(create_result_folder(model, tmp_path), tmp_path)
    replace_networks(manifest, patch)
    profiles = tmp_path / "profiles.yaml"
    profiles.write_text(run_ensemblectl("profile", manifest, "-o", "yaml").stdout)
    request = compute_pod_request(manifest, profiles)
    print(f"the pod requests {request / GIB:.2f} GiB")
    voxels = draw_scan(size, size[0] / 3, seed=0)

    options = ("--profiles", str(profiles), "--wait-for-profiles")
    with serve(manifest, *options) as server, sample_memory(server.pid, 0.25) as samples:
        status, body = post_scan(server.url, encode_volume(voxels, SCAN_SPACING))

    assert status == 200, body
    print(f"all processes had {samples[0] / GIB:.2f} GiB before the scan, and at most {max(samples) / GIB:.2f} GiB")
    assert (decode_volume(body).voxels[voxels > 400] == CLASSES - 1).all()
    assert max(samples) <= request <= 20 * GIB
