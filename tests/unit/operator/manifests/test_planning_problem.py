"""From a manifest to the planner's problem, and from the plan to the RuntimeConfig."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import yaml

from ensemble_operator.api.manifest import Manifest, load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.simulated import build_simulated_devices
from ensemble_operator.manifests.planning_problem import (
    build_problem,
    list_required_pair_profiles,
    list_required_profiles,
    select_usable_devices,
)
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import ProfileTable, build_table, parse_model_profiles
from ensemble_runtime.config import DeviceKind, Listen, Precision, RuntimeConfig
from ensemble_runtime.errors import DeviceUnavailableError, ManifestError

A, B = "a" * 64, "b" * 64
DIGESTS = {"one": A, "two": B}
CPU = Device("cpu0", "local", DeviceKind.CPU, "cpu-1", 2**30, cores=(0,))
GPU = Device("gpu0", "local", DeviceKind.GPU, "A100", 2**34, uuid="GPU-1")


def manifest(**spec: Any) -> Manifest:
    members = [
        {"name": "one", "model": {"uri": "https://h/1.onnx", "format": "ONNX", "sha256": A}, "batchSizes": [1, 8]},
        {"name": "two", "model": {"uri": "https://h/2.onnx", "format": "ONNX", "sha256": B}, "weight": 3},
    ]
    tensors = {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
    }
    document = {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": "pair"},
        "spec": {"members": members, **tensors, **spec},
    }
    return load_manifest(yaml.safe_dump(document), folder="/")


def known(*types: str) -> ProfileTable:
    return build_table(
        Profile(digest, t, "FP32", (Point(1, 0.01, 2**20), Point(4, 0.02, 2**20), Point(8, 0.03, 2**20)))
        for digest in (A, B)
        for t in types
    )


def test_disallowed_device_kinds_are_omitted() -> None:
    assert select_usable_devices(manifest(devices={"kinds": ["CPU"]}).ensemble.spec, [GPU, CPU]) == (CPU,)
    assert select_usable_devices(manifest().ensemble.spec, [GPU, CPU]) == (GPU, CPU)


def test_a_member_without_any_device_is_named() -> None:
    with pytest.raises(DeviceUnavailableError, match=r"spec\.members\[0\]: 'one' may run on GPU; no such device"):
        select_usable_devices(manifest(devices={"kinds": ["GPU"]}).ensemble.spec, [CPU])


def test_node_and_move_costs_come_from_manifest() -> None:
    plain, dear = manifest(), manifest(objective={"nodeCost": 0.2, "moveCost": 0.3})
    problems = [build_problem(found.ensemble.spec, DIGESTS, [CPU], known("cpu-1")) for found in (plain, dear)]
    assert [(problem.node_cost, problem.move_cost) for problem in problems] == [(0.001, 0.01), (0.2, 0.3)]


def test_device_limit_keeps_most_capable_devices() -> None:
    small, large = (replace(GPU, name=f"gpu{i}", memory_bytes=i * 2**30) for i in (1, 2))
    found = [CPU, small, large]
    assert select_usable_devices(manifest(devices={"max": 2}).ensemble.spec, found) == (small, large)
    assert select_usable_devices(manifest(devices={"max": 1}).ensemble.spec, found) == (large,)
    assert select_usable_devices(manifest(devices={"max": 3}).ensemble.spec, found) == tuple(found)


def test_a_member_keeps_a_device_that_it_may_run_on() -> None:
    spec = manifest(devices={"max": 2}).ensemble.spec
    only_cpu = spec.members[1].model_copy(update={"device_kinds": (DeviceKind.CPU,)})
    spec = spec.model_copy(update={"members": (spec.members[0], only_cpu)})
    others = [replace(GPU, name=f"gpu{i}") for i in range(3)]
    assert select_usable_devices(spec, [*others, CPU]) == (others[0], CPU)
    with pytest.raises(DeviceUnavailableError, match=r"spec\.devices\.max: 1; the members' deviceKinds need 2"):
        select_usable_devices(
            spec.model_copy(update={"devices": spec.devices.model_copy(update={"max": 1})}), [*others, CPU]
        )


def test_profiles_are_required_once_per_device_type() -> None:
    spec = manifest().ensemble.spec
    spec = spec.model_copy(
        update={"members": (spec.members[0], spec.members[1].model_copy(update={"device_kinds": (DeviceKind.GPU,)}))}
    )
    found = [(w.digest, w.device_type) for w in list_required_profiles(spec, DIGESTS, [GPU, CPU, CPU])]
    assert found == [(A, "A100"), (A, "cpu-1"), (B, "A100")]


def test_only_allowed_batch_sizes_are_planned() -> None:
    problem = build_problem(manifest().ensemble.spec, DIGESTS, [GPU, CPU], known("cpu-1"))
    assert {t: [p.batch_size for p in profile.points] for t, profile in problem.members[0].profiles.items()} == {
        "cpu-1": [1, 8]
    }
    assert [p.batch_size for p in problem.members[1].profiles["cpu-1"].points] == [1, 4, 8]


def test_member_without_profile_is_named() -> None:
    with pytest.raises(ManifestError, match=r"spec\.members\[0\]: no profile of 'one' .* on A100, cpu-1"):
        build_problem(manifest().ensemble.spec, DIGESTS, [GPU, CPU], ProfileTable())


def test_interference_is_mapped_from_digests_to_members() -> None:
    profiles = known("cpu-1").merge(ProfileTable({}, {("cpu-1", A, B): 0.8, ("cpu-1", A, "c" * 64): 0.5}))
    problem = build_problem(manifest().ensemble.spec, DIGESTS, [CPU], profiles)
    assert problem.interference == {("cpu-1", "one", "two"): 0.8}


def test_a_plan_becomes_a_configuration_that_serves_it() -> None:
    here = manifest()
    problem = build_problem(here.ensemble.spec, DIGESTS, [GPU, CPU], known("cpu-1"))
    plan = make_plan(problem)
    config = build_local_config(here.ensemble, DIGESTS, plan, Listen(port=9000))
    assert RuntimeConfig.model_validate_json(config.model_dump_json(by_alias=True)) == config
    assert [device.name for device in config.devices] == ["cpu0"]
    assert config.devices[0].cores == (0,)
    assert {(c.device, c.member, c.batch_size) for c in config.cells} == {(d.name, m, b) for d, m, b in plan.cells}
    assert [m.model.sha256 for m in config.members] == [A, B]
    assert config.members[1].weight == 3
    assert config.predicted_rows_per_second == plan.rate
    assert config.listen.port == 9000


@pytest.mark.parametrize(
    ("serving", "seconds", "patience"),
    [({}, 4, 12), ({}, 3, 10), ({}, 4000, 3600), ({"memberTimeoutMs": 9000}, 4, 9), ({"timeoutMs": 60_000}, 4, 20)],
    ids=str,
)
def test_member_timeout_exceeds_slowest_planned_batch(serving: dict[str, int], seconds: float, patience: float) -> None:
    here = manifest(serving=serving)
    slow = build_table(Profile(digest, "cpu-1", "FP32", (Point(1, seconds, 2**20),)) for digest in (A, B))
    problem = build_problem(here.ensemble.spec, DIGESTS, [CPU], slow)
    config = build_local_config(here.ensemble, DIGESTS, make_plan(problem), Listen())
    assert config.serving.patience == patience


def apart(memory: int) -> ProfileTable:
    """Both members are on the GPU, transfers overlap with compute, and the context takes 30 bytes."""
    point = Point(8, 0.03, memory, 0, 0.01, 0.01, 30)
    return build_table(Profile(digest, "A100", "FP32", (point,)) for digest in (A, B))


def test_gpu_members_are_charged_one_context() -> None:
    """One member is charged the shared part. The runtime compares the sum with the free memory."""
    found = manifest()
    spec = found.ensemble.spec
    small = replace(GPU, memory_bytes=170)
    plan = make_plan(build_problem(spec, DIGESTS, [small], apart(100)))
    config = build_local_config(found.ensemble, DIGESTS, plan, Listen(port=0))
    assert sorted(cell.scarce_bytes or 0 for cell in config.cells) == [70, 100]


def test_isolated_members_have_own_context_and_serial_transfers() -> None:
    """torch's TF32 switch applies to the whole process."""
    spec = manifest().ensemble.spec
    script = {"model": spec.members[0].model.model_copy(update={"format": "TorchScript"})}
    members = [member.model_copy(update=script) for member in spec.members]
    strict = members[1].model_copy(update={"precision": Precision.FP32_STRICT})
    profiles = apart(100).merge(
        build_table([Profile(A, "A100", "FP32Strict", (Point(8, 0.03, 100, 0, 0.01, 0.01, 30),))])
    )
    for others, point in (
        (members, Point(8, 0.03, 100, 0, 0.01, 0.01, 30)),
        ([members[0], strict], Point(8, 0.05, 100)),
    ):
        mixed = spec.model_copy(update={"members": tuple(others)})
        found = build_problem(mixed, {"one": A, "two": A}, [GPU], profiles)
        assert {member.profiles["A100"].points for member in found.members} == {(point,)}


def test_simulated_devices_carry_declared_latencies() -> None:
    here = manifest(devices={"simulated": [{"type": "A100", "count": 2, "memoryMib": 64}]})
    devices = build_simulated_devices(here.ensemble.spec.devices.simulated)
    assert [(d.name, d.memory_bytes) for d in devices] == [("sim0", 64 * 2**20), ("sim1", 64 * 2**20)]
    problem = build_problem(
        here.ensemble.spec, DIGESTS, select_usable_devices(here.ensemble.spec, devices), known("A100")
    )
    config = build_local_config(here.ensemble, DIGESTS, make_plan(problem), Listen())
    assert {device.kind for device in config.devices} == {DeviceKind.SIMULATED}
    for device in config.devices:
        placed = {cell.member for cell in config.cells if cell.device == device.name}
        assert set(device.seconds) == placed
        if "one" in placed:
            assert device.seconds["one"] == {1: 0.01, 8: 0.03}


def test_profiles_in_the_manifest_are_enough_to_plan() -> None:
    here = manifest(devices={"simulated": [{"type": "A100", "memoryMib": 64}]})
    assert parse_model_profiles(here.profiles).missing(list_required_profiles(here.ensemble.spec, DIGESTS, [])) == ()


def test_partitioned_member_may_use_gpu_and_cpu() -> None:
    partition = {"partition": {"objective": "Latency"}}
    plain = manifest()
    members = [
        m.model_copy(update={"device_kinds": (DeviceKind.GPU, DeviceKind.CPU)}) for m in plain.ensemble.spec.members
    ]
    members[1] = type(members[1]).model_validate(members[1].model_dump(mode="json", by_alias=True) | partition)
    spec = plain.ensemble.spec.model_copy(update={"members": tuple(members)})
    assert [want.device_type for want in list_required_pair_profiles(spec, DIGESTS, (GPU, CPU))] == ["A100:cpu-1"]
    large = Profile(B, "A100", "FP32", (Point(1, 0.001, 2**40),))
    over = Profile(B, "A100:cpu-1", "FP32", (Point(1, 0.02, 2**20, 2**21),))
    profiles = build_table([*(p for p in known("A100").profiles.values() if p.digest == A), large, over])
    problem = build_problem(spec, DIGESTS, (GPU, CPU), profiles, pairs=True)
    assert [set(member.pairs) for member in problem.members] == [set(), {"A100:cpu-1"}]
    ensemble = plain.ensemble.model_copy(update={"spec": spec})
    config = build_local_config(ensemble, DIGESTS, make_plan(problem), Listen())
    assert [(d.name, d.kind) for d in config.devices] == [("gpu0", DeviceKind.GPU), ("cpu0", DeviceKind.CPU)]
    assert {cell.member: cell.second_device for cell in config.cells} == {"one": None, "two": "cpu0"}
    assert {cell.member: cell.scarce_bytes for cell in config.cells} == {"one": 2**20, "two": 2**20}
    assert not build_problem(spec, DIGESTS, (GPU, CPU), profiles).members[1].pairs
