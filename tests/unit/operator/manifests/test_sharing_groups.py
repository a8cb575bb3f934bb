"""Groups of members that share layers: from their profiles to the plan and the runtime's configuration."""

from __future__ import annotations

from dataclasses import replace
from io import StringIO
from types import SimpleNamespace

import pytest
from rich.console import Console

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.profiling import build_model_profile
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.profiling import parse_profiles
from ensemble_operator.manifests.resources import get_cell_bytes
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Layer, Point, Profile
from ensemble_operator.profiles.table import build_table, parse_model_profiles
from ensemble_runtime.config import DeviceKind, Listen, RuntimeConfig
from ensemble_runtime.config.fusion import MAX_LAYERS
from ensemble_runtime.server.supervise.updates import _estimate_load_bytes
from ensemble_runtime.util.termination_message import pack
from ensemblectl.running.local.profile_store import ProfileStore
from ensemblectl.util.reports.plan_tables import render_plan

MIB = 2**20
DIGESTS = {name: name * 64 for name in "abcd"}
ALL = ("a", "b", "c", "d")


def make_profile(name, backbone="0", time=0.8, further_seconds=0.0):
    layers = Layer(backbone * 12, time, weights=0.5), Layer(name * 12, 1, 1)
    points = (Point(1, 0.1, 100 * MIB, further_seconds=further_seconds),)
    architecture = "1" * 16 if further_seconds else None
    return Profile(DIGESTS[name], "cpu-1", "FP32", points, architecture=architecture, layers=layers)


def make_ensemble(of_b=None):
    members = [
        {"name": name, "model": {"uri": f"https://h/{name}", "format": "ONNX", "sha256": digest}, "batchSizes": [1]}
        for name, digest in DIGESTS.items()
    ]
    members[1] |= of_b or {}
    inputs = [{"name": name, "datatype": "FP32", "shape": [4]} for name in "xz"]
    spec = {"members": members, "inputs": inputs, "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}]}
    kind = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble"}
    return InferenceEnsemble.model_validate({**kind, "metadata": {"name": "folds"}, "spec": spec})


def plan_with(profiles, of_b=None, cores=1, memory_mib=1024, **options):
    devices = [Device(f"cpu{i}", "local", DeviceKind.CPU, "cpu-1", memory_mib * MIB, cores=(i,)) for i in range(cores)]
    table = build_table([*profiles, *(replace(profile, precision="BF16") for profile in profiles)])
    return make_plan(build_problem(make_ensemble(of_b).spec, DIGESTS, devices, table, folds=True, **options))


def test_plan_has_the_time_and_memory_of_the_group():
    plan = plan_with(list(map(make_profile, ALL)))

    assert plan.rate == pytest.approx(1 / (0.1 + 3 * 0.02))
    assert sum(get_cell_bytes(cell, plan) for cell in plan.cells) == (100 + 3 * 50) * MIB
    assert plan.document()["sharedLayers"] == [{"members": list(ALL), "savedTime": 0.6}]
    text = StringIO()
    Console(file=text, width=160).print(render_plan(plan))
    assert "a, b, c, d: shared layers save 60%" in text.getvalue()
    config = build_local_config(make_ensemble(), DIGESTS, plan, Listen())
    assert (config.folds, config.shared_layers) == ((ALL,), ALL)


def test_group_fits_where_its_members_do_not():
    assert plan_with(list(map(make_profile, ALL)), memory_mib=260).problem.folded == (ALL,)


def test_each_backbone_has_its_own_group():
    profiles = [make_profile(name, backbone) for name, backbone in zip(ALL, "0101", strict=True)]
    assert list(plan_with(profiles).shared_time) == [("a", "c"), ("b", "d")]


@pytest.mark.parametrize(
    "of_b",
    [
        {"fuse": False},
        {"shadow": True},
        {"dropout": True},
        {"precision": "BF16"},
        {"columns": ["x"]},
        {"inputs": {"x": "1", "z": "0"}},
        {"prepare": {"uri": "https://h/resize.onnx", "format": "ONNX", "sha256": "e" * 64}},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_member_with_other_settings_stays_apart(of_b):
    assert plan_with(list(map(make_profile, ALL)), of_b).problem.folded == (("a", "c", "d"),)


@pytest.mark.parametrize(
    ("time", "cores", "is_fused"), [(0.05, 1, False), (0.2, 1, True), (0.2, 8, False), (0.8, 8, True)]
)
def test_saving_must_outweigh_the_latency_of_a_single_row(time, cores, is_fused):
    plan = plan_with([make_profile(name, time=time) for name in ALL], cores=cores)
    assert (ALL in plan.problem.folded) is is_fused


@pytest.mark.parametrize(("further_seconds", "shares_layers"), [(0.01, False), (0.05, True)])
def test_faster_of_stacking_and_sharing_is_planned(further_seconds, shares_layers):
    plan = plan_with([make_profile(name, further_seconds=further_seconds) for name in ALL])
    assert plan.problem.folded == (ALL,)
    assert bool(plan.shared_time) is shares_layers


def test_update_in_place_needs_memory_for_the_leader_and_the_new_file():
    running = build_local_config(make_ensemble(), DIGESTS, plan_with(list(map(make_profile, ALL))), Listen())
    document = running.model_dump()
    document["members"][2]["model"]["sha256"] = "f" * 64
    desired = RuntimeConfig.model_validate(document)
    files = dict.fromkeys(ALL, SimpleNamespace(size=MIB))

    shared = _estimate_load_bytes(running, desired, desired.cells, files)
    separate = _estimate_load_bytes(running, desired.model_copy(update={"shared_layers": None}), desired.cells, files)

    assert 2 * shared == separate > 0


def test_runtime_rejects_a_group_of_different_precisions():
    plan = plan_with(list(map(make_profile, ALL)))
    document = build_local_config(make_ensemble(), DIGESTS, plan, Listen()).model_dump()
    document["members"][1]["precision"] = "BF16"
    with pytest.raises(ValueError, match=r"folds\[0\].*precision"):
        RuntimeConfig.model_validate(document)


def test_layers_survive_the_termination_message_and_both_stores(tmp_path):
    layers = [{"digest": f"{7**40 // (i + 1):x}"[:12], "time": i / 97, "weights": i / 89} for i in range(MAX_LAYERS)]
    key = {"digest": DIGESTS["a"], "deviceType": "cpu-1", "precision": "FP32"}
    records = [key | {"batchSize": size, "seconds": 0.1 * size, "memoryBytes": MIB} for size in range(1, 17)]
    records[0]["layers"] = layers

    (profile,) = parse_profiles(pack(records))
    document = ModelProfile.model_validate(build_model_profile("default", profile, None, None))
    store = ProfileStore(tmp_path, "host")
    store.save(profile)
    store.save(replace(profile, layers=()))

    assert len(profile.points) == len(records)
    for table in (parse_model_profiles([document]), store.load([(*key.values(), None)])):
        assert table.get(*key.values()).layers == tuple(Layer(**layer) for layer in layers)
