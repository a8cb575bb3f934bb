"""The operator profiles transforms, requests their cores and memory, and gives pods their files."""

from __future__ import annotations

import json
import math

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.inventory.node import parse_quantity
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.transform_profiling import build_transform_profiling_objects
from ensemble_operator.manifests.transforms import get_transform_key
from ensemble_runtime.config import Serving
from ensemble_runtime.errors import ManifestError
from ensemblectl.running.score.job import JobOptions, build_scoring_job
from support.sample_objects import IMAGES, Body, cluster_state, ensemble, make_object, node, profile

PINNED = {"uri": "https://m/split.py", "sha256": "c" * 64}
KEY = "transforms[0].files.code"
MIB = 2**20
OVERHEAD_SECONDS = 0.0025
"""The CPU time of serving an item, besides its transforms."""


def with_transform(code: Body = PINNED, **spec: object) -> Body:
    transform = {"type": "Python", "options": {"className": "Split"}, "files": {"code": code}, "allowCode": True}
    return ensemble(transforms=[transform], **spec) | {"apiVersion": "ensembles.dev/v1alpha1"}


def parse(body: Body) -> InferenceEnsemble:
    return InferenceEnsemble.model_validate(body | {"apiVersion": "ensembles.dev/v1alpha1"})


def transform_profile(body: Body, seconds: float, **facts: object) -> Body:
    spec = {
        "model": {"sha256": get_transform_key(parse(body).spec)[0]},
        "deviceType": "cpu-1",
        "transform": {"rowsPerItem": 2} | facts,
        "points": [{"batchSize": 1, "seconds": seconds, "memoryMib": 100}],
    }
    return make_object("ModelProfile", "transforms", apiVersion="ensembles.dev/v1alpha1", spec=spec)


def decide(*bodies: Body, allow_custom_code: bool = True) -> Decision:
    scheduler = Scheduler(600 * MIB, {}, policy=TenantPolicy(("*",) if allow_custom_code else ()))
    return scheduler(cluster_state(*bodies), math.inf).ensembles["n", "digits"]


def render(body: Body, decision: Decision) -> tuple[Body, Body]:
    """Return the ConfigMap's data and the pod of the first replica."""
    plan = decision.placement.plans[0]
    config_map, pod = build_replica_objects(parse(body), "uid-digits", 0, plan, decision.rollout.digests, IMAGES)
    return config_map["data"], pod


def get_requests(pod: Body) -> Body:
    return pod["spec"]["containers"][0]["resources"]["requests"]


def with_cores(machine: Body, cores: int) -> Body:
    machine["status"]["allocatable"]["cpu"] = str(cores)
    return machine


def test_ensemble_waits_for_the_profile_of_its_transforms() -> None:
    decision = decide(with_transform(), profile(), node("node"))
    (missing,) = decision.profiling.missing
    assert missing.is_transform and missing.can_start and missing.device is None
    assert not decision.placement.plans


def test_transform_with_code_is_not_profiled_unless_allowed() -> None:
    decision = decide(with_transform(), profile(), node("node"), allow_custom_code=False)
    assert decision.blocker.reason == "CustomCodeNotAllowed" and not decision.profiling.missing


# The GPU sustains 800 rows/s, which are 400 items/s. The node has 8 cores for it.
@pytest.mark.parametrize(("seconds", "cores", "is_bottleneck"), [(0.001, 2, False), (0.006, 4, False), (0.1, 6, True)])
def test_pod_requests_the_planned_cores_and_memory(seconds: float, cores: int, is_bottleneck: bool) -> None:
    body = with_transform()
    decision = decide(body, profile(), transform_profile(body, seconds), node("node"))
    transform = decision.placement.plans[0].transform
    assert (transform.cores, transform.is_bottleneck) == (cores, is_bottleneck)
    assert transform.rate == pytest.approx(min(400, cores / (seconds + OVERHEAD_SECONDS)), rel=0.02)

    data, pod = render(body, decision)
    _, plain_pod = render(ensemble(), decide(ensemble(), profile(), node("node")))
    assert get_requests(pod)["cpu"] == f"{cores}500m"
    extra_bytes = parse_quantity(get_requests(pod)["memory"]) - parse_quantity(get_requests(plain_pod)["memory"])
    held_items = 4 * Serving().max_body_mib * MIB
    assert extra_bytes >= max(2, cores) * transform.stage.worker_bytes + held_items
    assert transform.stage.worker_bytes >= 200 * MIB
    assert json.loads(data["config.json"])["serving"].get("transformWorkers", 2) == max(2, cores)


def with_gpu_function() -> Body:
    tensors = [{"name": "x", "datatype": "FP32", "shape": [1]}]
    options = {"inputs": tensors, "outputs": tensors, "predict": True, "gpu": {"memoryMib": 4096, "recordMs": 20}}
    transform = {"type": "Functions", "options": options, "files": {"functions": PINNED}, "allowCode": True}
    return ensemble(transforms=[transform], combination={"rule": "Transform", "predictions": "Values"}, devices={})


def test_function_with_gpu_code_gets_a_gpu_and_the_cores_for_its_time_there() -> None:
    body = with_gpu_function()
    profiles = profile(), profile("cpu-1"), transform_profile(body, seconds=1.0)
    data, pod = render(body, decide(body, *profiles, node("cpus", gpus=0), node("gpus")))
    assert (get_requests(pod)["nvidia.com/gpu"], get_requests(pod)["cpu"]) == ("1", "2500m")
    assert json.loads(data["config.json"])["inPlace"]

    decision = decide(body, *profiles, node("cpus", gpus=0))
    assert not decision.placement.plans and "devices.kinds" in decision.blocker.message


def test_transform_leaves_cores_for_the_other_gpus_of_its_node() -> None:
    body = with_transform(replicas=4)
    decision = decide(body, profile(), transform_profile(body, 0.1), with_cores(node("node", gpus=4), 33))
    assert [plan.transform.cores for plan in decision.placement.plans.values()] == [7] * 4


@pytest.mark.parametrize(("workers", "fits"), [(7, True), (8, False)])
def test_stated_workers_must_fit_the_node(workers: int, fits: bool) -> None:
    body = with_transform(serving={"transformWorkers": workers})
    assert bool(decide(body, profile(), transform_profile(body, 0.1), node("node")).placement.plans) is fits


@pytest.mark.parametrize("option", ["scanMemoryMib", "totalScanMemoryMib"])
@pytest.mark.parametrize(("scan_memory_mib", "fits"), [(1024, True), (2**20, False)])
def test_scan_memory_covers_the_unlimited_windows_of_nnunet(option: str, scan_memory_mib: int, fits: bool) -> None:
    plans = {"uri": "https://m/nnunet.json", "sha256": "c" * 64}
    body = ensemble(
        transforms=[
            {"type": "NnUNet", "files": {"plans": plans}, "options": {option: scan_memory_mib}},
            {"type": "SlidingWindows", "options": {"channels": "First", "maxOutputElements": 2**36}},
        ],
        inputs=[{"name": "patch", "datatype": "FP32", "shape": [1, 8, 8, 8]}],
        outputs=[{"name": "logits", "datatype": "FP32", "shape": [3, 8, 8, 8], "kind": "Regression"}],
    )
    decision = decide(body, profile(), transform_profile(body, 0.001), node("node"))
    assert bool(decision.placement.plans) == fits
    assert ("its transforms also need" in repr(decision)) != fits


def test_light_transform_shares_the_cores_of_cpu_members() -> None:
    body = with_transform(devices={"kinds": ["CPU"]})
    decision = decide(body, profile("cpu-1"), transform_profile(body, 0.0001, rowsPerItem=8), node("node", gpus=0))
    assert get_requests(render(body, decision)[1])["cpu"] == "1"


@pytest.mark.parametrize("gpus", [0, 1])
@pytest.mark.parametrize(
    ("spec", "cores"),
    [
        ({}, 2),
        ({"serving": {"transformWorkers": 6}}, 7),
        ({"objective": {"goal": "FewestDevices", "rate": 50}}, 9),
    ],
)
def test_cpu_replica_has_the_default_size_unless_its_spec_states_more(spec: Body, cores: int, gpus: int) -> None:
    body = with_transform(**spec)
    body["spec"]["members"][0]["deviceKinds"] = ["CPU"]
    body["spec"]["devices"] = {}
    decision = decide(body, profile("cpu-1"), transform_profile(body, 0.1), with_cores(node("node", gpus=gpus), 64))
    assert get_requests(render(body, decision)[1])["cpu"] == str(cores)


@pytest.mark.parametrize(("workers", "objective", "cores"), [(1, {}, 1), (4, {}, 4), (1, {"p99Ms": 2000}, 2)])
def test_web_app_requests_no_core_for_cells_that_it_lacks(workers: int, objective: Body, cores: int) -> None:
    """With a latency target, the members run in cells."""
    tensors = [{"name": "x", "datatype": "FP32", "shape": [1]}]
    options = {"inputs": tensors, "outputs": tensors, "predict": True, "app": {"path": "/price", "workers": workers}}
    body = ensemble(
        transforms=[{"type": "Functions", "options": options, "files": {"functions": PINNED}, "allowCode": True}],
        combination={"rule": "Transform", "predictions": "Values"},
        devices={"kinds": ["CPU"], "max": 1},
        objective=objective,
    )
    decision = decide(body, profile("cpu-1"), transform_profile(body, 0.01), node("node", gpus=0))
    assert get_requests(render(body, decision)[1])["cpu"] == str(cores)


def test_running_pod_keeps_its_cores_when_nodes_change() -> None:
    body = with_transform()
    known = (body, profile(), transform_profile(body, 0.1), node("node"))
    before = decide(*known)
    _, pod = render(body, before)
    pod["metadata"] |= make_object("Pod", pod["metadata"]["name"])["metadata"]
    pod["spec"]["nodeName"] = "node"
    pod["status"] = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    small_nodes = [with_cores(node(f"small-{i}"), 4) for i in range(3)]
    assert decide(*known, *small_nodes).placement.plans[0].transform.cores == 2
    assert decide(*known, *small_nodes, pod).placement.plans[0].digest == before.placement.plans[0].digest


def test_autoscaler_gets_the_capacity_in_items() -> None:
    def find_goodput(seconds: float) -> float:
        body = with_transform(objective={"p99Ms": 2000}, autoscaling={"maxDevices": 2})
        scheduler = Scheduler(600 * MIB, {}, policy=TenantPolicy(("*",)))
        state = cluster_state(body, profile(), transform_profile(body, seconds), node("node"))
        while (decision := scheduler(state, math.inf).ensembles["n", "digits"]).scaling.is_sizing:
            pass
        assert decision.placement.plans, decision
        return decision.scaling.options.goodput[1]

    assert 300 < find_goodput(0.001) <= 400
    assert 40 < find_goodput(0.1) <= 60


def test_latency_target_needs_the_rows_per_item() -> None:
    body = with_transform(objective={"p99Ms": 2000})
    decision = decide(body, profile(), transform_profile(body, 1e-7, rowsPerItem=None), node("node"))
    assert not decision.placement.plans and "ensemblectl profile --data" in decision.blocker.message


def test_pods_load_the_file_that_was_profiled() -> None:
    body = with_transform({"uri": "https://m/split.py", "secretName": "token"})
    config_map, profiler = build_transform_profiling_objects(parse(body), "uid-digits", IMAGES)
    decision = decide(body, profile(), transform_profile(body, 0.001, files={KEY: "d" * 64}), node("node"))
    data, pod = render(body, decision)

    assert json.loads(data["config.json"])["transforms"][0]["files"]["code"] == PINNED | {"sha256": "d" * 64}
    assert "d" * 64 in data["fetch-1.json"] and "token" not in config_map["data"]["request.json"]
    for spec in (profiler["spec"], pod["spec"]):
        assert spec["initContainers"][-1]["envFrom"] == [{"secretRef": {"name": "token"}}]
        assert "envFrom" not in spec["containers"][0]


def build_job(body: Body) -> Body:
    return build_scoring_job(parse(body), (), ["s3://data/in"], "s3://data/out", (), JobOptions(), IMAGES)


def test_claim_is_mounted_in_every_kind_of_pod() -> None:
    body = with_transform({"uri": "pvc://code/split.py"})
    config_map, profiler = build_transform_profiling_objects(parse(body), "uid-digits", IMAGES)
    data, pod = render(body, decide(body, profile(), transform_profile(body, 0.001), node("node")))
    job = build_job(body)["spec"]["template"]
    for spec in (profiler["spec"], pod["spec"], job["spec"]):
        assert {"claimName": "code", "readOnly": True} in [x.get("persistentVolumeClaim") for x in spec["volumes"]]
    for text in (config_map["data"]["request.json"], data["config.json"], json.dumps(job["metadata"])):
        assert "file:///mnt/claims/code/split.py" in text


def test_scoring_job_fetches_a_private_file_only_if_it_is_pinned() -> None:
    job = build_job(with_transform(PINNED | {"secretName": "token"}))["spec"]["template"]
    assert job["spec"]["initContainers"][-1]["envFrom"] == [{"secretRef": {"name": "token"}}]
    assert "secretName" not in json.dumps(job["metadata"])
    with pytest.raises(ManifestError, match="sha256"):
        build_job(with_transform({"uri": "https://m/split.py", "secretName": "token"}))


@pytest.mark.parametrize("kinds", [["GPU"], ["CPU"], ["GPU", "CPU"]])
@pytest.mark.parametrize(("cores", "replicas"), [(1, 1), (8, 1), (8, 3)])
def test_all_replicas_fit_the_cpu_quota(kinds: list[str], cores: int, replicas: int) -> None:
    body = with_transform(devices={"kinds": kinds, "max": 1}, replicas=replicas)
    hard = {"hard": {"requests.cpu": str(cores)}}
    quota = make_object("ResourceQuota", "cores", spec=hard, status=hard | {"used": {"requests.cpu": "0"}})
    profiles = profile(), profile("cpu-1", 100), transform_profile(body, 0.05)
    decision = decide(body, quota, with_cores(node("node", gpus=4), 128), *profiles)

    assert len(decision.placement.plans) == replicas
    _, pod = render(body, decision)
    share = 1000 * cores // replicas
    assert share - 1000 < parse_quantity(get_requests(pod)["cpu"], per=1000) <= share
