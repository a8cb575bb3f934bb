"""Folds with large outputs are fused, so that they are summed on their device. The sizes are those of nnU-Net."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import yaml

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.resources import compute_resources, split_plan_by_pod
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner import Plan
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.commands.profiling.profiler import estimate_summing_cost
from ensemble_runtime.config import DeviceKind, Listen
from ensemble_runtime.config.fusion import summed_groups
from ensemblectl.integrations.nnunet.importer import declare_serving

GIB = 2**30
PATCH = [1, 128, 128, 128]
LOGITS = [14, 128, 128, 128]
DIGESTS = {f"fold-{fold}": str(fold) * 64 for fold in range(5)}
GPUS = [Device(f"gpu{index}", "local", DeviceKind.GPU, "A100", 40 * GIB, uuid=f"GPU-{index}") for index in range(2)]
CORE = Device("cpu0", "local", DeviceKind.CPU, "cpu-1", 40 * GIB, cores=(0,))
SECONDS = {"A100": 0.04, "cpu-1": 18.0}
WINDOWS = {"type": "SlidingWindows", "options": {"channels": "First"}}
FLIPS = {"type": "Flips", "options": {"axes": [0, 1, 2], "channels": "First"}}


def make_ensemble(logits: list[int] = LOGITS, **changes: Any) -> InferenceEnsemble:
    members = []
    for name, digest in DIGESTS.items():
        model = {"uri": f"https://h/{name}.onnx", "format": "ONNX", "sha256": digest}
        members.append({"name": name, "model": model, "batchSizes": [1]})
    spec = {
        "transforms": [WINDOWS, FLIPS],
        "members": members,
        "inputs": [{"name": "patch", "datatype": "FP32", "shape": [1, *logits[1:]]}],
        "outputs": [{"name": "logits", "datatype": "FP32", "shape": logits, "kind": "Regression"}],
        "combination": {"rule": "Mean"},
        "serving": declare_serving(PATCH, LOGITS, len(DIGESTS)),
    }
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "scans"}}
    return load_manifest(yaml.safe_dump(head | {"spec": spec | changes}), folder="/").ensemble


def plan_ensemble(ensemble: InferenceEnsemble, devices: list[Device]) -> Plan:
    """Plan with fixed latencies, and the fusion costs that the profiler derives from them."""
    profiles = []
    for type_, seconds in SECONDS.items():
        records = list(estimate_summing_cost(ensemble.spec.outputs, {1: {"seconds": seconds}}))
        point = Point(1, seconds, 3 * GIB, further_seconds=records[0]["furtherSeconds"] if records else 0.0)
        architecture = "1" * 16 if records else None
        for digest in DIGESTS.values():
            profiles.append(Profile(digest, type_, "FP32", (point,), architecture=architecture))
    return make_plan(build_problem(ensemble.spec, DIGESTS, devices, build_table(profiles), folds=True))


@pytest.mark.parametrize("devices", [GPUS[:1], GPUS, [GPUS[0], CORE]], ids=["one GPU", "two GPUs", "beside a core"])
def test_folds_are_summed_on_gpus(devices: list[Device]) -> None:
    ensemble = make_ensemble()
    config = build_local_config(ensemble, DIGESTS, plan_ensemble(ensemble, devices), Listen())
    assert summed_groups(config) == ((0, 1, 2, 3, 4),)


@pytest.mark.parametrize(("gpus", "is_fused"), [(1, False), (2, True)])
def test_fusion_may_lose_devices_that_the_combiner_could_not_serve(gpus: int, is_fused: bool) -> None:
    """A small GPU holds one fold, but not the group. One GPU alone is slower than the combiner."""
    small = replace(GPUS[0], name="small", uuid="GPU-small", memory_bytes=4 * GIB)
    assert bool(plan_ensemble(make_ensemble(), [*GPUS[:gpus], small]).problem.folded) is is_fused


def test_folds_stay_apart_if_copies_are_negligible() -> None:
    assert not plan_ensemble(make_ensemble(), [CORE]).problem.folded
    assert not plan_ensemble(make_ensemble([3, 32, 32, 32]), GPUS[:1]).problem.folded


@pytest.mark.parametrize(
    "changes",
    [
        {"combination": {"rule": "Median"}},
        {"transforms": [WINDOWS, {"type": "PatchCascade", "options": {"threshold": 0.9}}, FLIPS]},
    ],
    ids=["median", "patch cascade"],
)
def test_folds_stay_apart_if_their_own_outputs_are_needed(changes: dict[str, Any]) -> None:
    assert not plan_ensemble(make_ensemble(**changes), GPUS[:1]).problem.folded


def test_a_summing_group_requests_one_process_and_loads_in_the_memory_of_requests() -> None:
    ensemble = make_ensemble()
    plan = plan_ensemble(ensemble, GPUS[:1])
    (part,) = split_plan_by_pod(plan)
    config = build_local_config(ensemble, DIGESTS, plan, Listen())

    def compute_request(body_mib: int, planned: Plan = plan) -> int:
        serving = config.serving.model_copy(update={"max_body_mib": body_mib})
        return compute_resources(
            part, planned, config.model_copy(update={"serving": serving}), torch=False
        ).memory_bytes

    unfused = replace(plan, problem=replace(plan.problem, folded=()))
    assert compute_resources(part, plan, config, torch=False).shared_memory_bytes < 2.7 * GIB
    assert 17 * GIB < compute_request(1) == compute_request(1024) < 19 * GIB
    # With bodies that exceed the memory for loading, only the serving processes differ.
    saved = compute_request(8192, unfused) - compute_request(8192)
    assert saved == pytest.approx(5 * 4.5 * GIB - 3.5 * GIB, rel=0.01)
