"""Fusion groups, as derived from the manifest and the profiles."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import yaml

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.profiling import build_model_profile
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.fusion import can_be_fused, find_fusion_groups
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.profile_completion import add_missing_parts
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import ProfileRequest, build_table, parse_model_profiles
from ensemble_runtime.config import DeviceKind, Listen

DIGESTS = {name: letter * 64 for name, letter in zip(("a", "b", "c", "d"), "abcd", strict=True)}
CORE = Device("cpu0", "local", DeviceKind.CPU, "cpu-1", 2**30, cores=(0,))
GPU = Device("gpu0", "local", DeviceKind.GPU, "A100", 2**34, uuid="GPU-1")
KNOWN = build_table(
    Profile(
        digest,
        type_,
        "FP32",
        (Point(1, 0.01, 2**20, further_seconds=0.004), Point(8, 0.05, 2**20)),
        architecture="1" * 16 if name != "d" else "2" * 16,
        has_no_layers=True,
    )
    for name, digest in DIGESTS.items()
    for type_ in ("cpu-1", "A100")
)


def spec(of_b: dict[str, Any] | None = None, **more: Any) -> EnsembleSpec:
    members = [
        {
            "name": name,
            "model": {"uri": f"https://h/{name}.onnx", "format": "ONNX", "sha256": digest},
            "batchSizes": [1],
        }
        for name, digest in DIGESTS.items()
    ]
    members[1] |= of_b or {}
    document = {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": "folds"},
        "spec": {
            "members": members,
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
            **more,
        },
    }
    return load_manifest(yaml.safe_dump(document), folder="/").ensemble.spec


def groups(found: EnsembleSpec, *devices: Device) -> list[list[str]]:
    return [list(names) for names in find_fusion_groups(found, DIGESTS, devices, KNOWN)]


def test_members_with_same_architecture_are_grouped() -> None:
    assert groups(spec(), CORE) == [["a", "b", "c"]]
    assert groups(spec(), GPU, CORE) == [["a", "b", "c"]]


PREPARE = {"prepare": {"uri": "https://h/resize.onnx", "format": "ONNX", "sha256": "e" * 64}}


@pytest.mark.parametrize(
    "of_b",
    [
        {"fuse": False},
        {"shadow": True},
        {"precision": "FP16"},
        {"batchSizes": [1, 2]},
        {"deviceKinds": ["GPU"]},
        PREPARE,
    ],
    ids=lambda of_b: next(iter(of_b)),
)
def test_member_with_other_settings_is_not_grouped(of_b: dict[str, Any]) -> None:
    found = spec(of_b)
    digests = {member.name: member.digest or "" for member in found.members} if of_b is PREPARE else DIGESTS
    known = build_table(
        replace(KNOWN.profiles[DIGESTS[n], "cpu-1", "FP32", None], digest=d) for n, d in digests.items()
    )
    assert find_fusion_groups(found, digests, [CORE], known) == (("a", "c"),)
    assert [member.name for member in found.members if can_be_fused(found, member, DeviceKind.CPU)] == ["a", "c", "d"]


def test_only_missing_fusion_costs_are_requested() -> None:
    old = build_table(
        Profile(digest, "cpu-1", "FP32", (Point(1, seconds, 2**20), Point(8, 0.05, 2**20)), has_no_layers=True)
        for digest, seconds in ((DIGESTS["a"], 1e-4), (DIGESTS["b"], 1e-4), (DIGESTS["c"], 0.01))
    )
    of_b, of_d = (ProfileRequest(DIGESTS[name], "cpu-1", "FP32", (1,)) for name in "bd")
    found = add_missing_parts(spec(), DIGESTS, [GPU, CORE], [of_b, of_d], old)
    known = {name: old.profiles[DIGESTS[name], "cpu-1", "FP32", None].points for name in "ab"}
    assert found == (
        replace(of_b, known=known["b"]),  # both at once
        of_d,
        ProfileRequest(DIGESTS["a"], "cpu-1", "FP32", (), known=known["a"]),
    )
    assert add_missing_parts(spec(), DIGESTS, [GPU, CORE], (), KNOWN) == ()


def test_gpu_members_of_few_milliseconds_are_fusion_candidates() -> None:
    old = build_table(
        Profile(DIGESTS[name], type_, "FP32", (Point(1, seconds, 2**20),), has_no_layers=True)
        for name, seconds in (("a", 5e-3), ("b", 5e-2))
        for type_ in ("cpu-1", "A100")
    )
    found = add_missing_parts(spec(), DIGESTS, [GPU, CORE], (), old)
    assert [(want.digest[0], want.device_type) for want in found] == [("a", "A100")]


SLOW = Profile(DIGESTS["a"], "cpu-1", "FP32", (Point(1, 0.03, 2**20),), has_no_layers=True)
FUSED = replace(SLOW, architecture="1" * 16)
WITH_COST = Point(8, 2e-4, 2**20, further_seconds=1e-4)
PATCHES = {"outputs": [{"name": "y", "datatype": "FP32", "shape": [128, 128, 128]}]}


@pytest.mark.parametrize(
    ("stored", "fields", "needs_layers"),
    [
        pytest.param(SLOW, {}, [], id="has no layers"),
        pytest.param(replace(SLOW, has_no_layers=False), {}, [True], id="layers not measured"),
        pytest.param(SLOW, PATCHES, [False], id="large outputs"),
        pytest.param(replace(FUSED, points=(Point(1, 1e-4, 1), WITH_COST)), {}, [False], id="added size"),
        pytest.param(replace(FUSED, points=(Point(1, 1e-4, 1, is_unfusable=True), WITH_COST)), {}, [], id="failed"),
    ],
)
def test_only_unmeasured_parts_are_requested(stored: Profile, fields: dict[str, Any], needs_layers: list[bool]) -> None:
    document = ModelProfile.model_validate(build_model_profile("default", stored, None, None))
    arguments = spec(**fields), DIGESTS, [CORE], (), parse_model_profiles([document])

    requests = add_missing_parts(*arguments)

    assert [request.needs_layers for request in requests] == needs_layers
    assert all(request.known == stored.points and not request.batch_sizes for request in requests)


def test_partition_disables_fusion() -> None:
    assert not groups(spec({"partition": {"objective": "Latency"}}), CORE)


def test_gpu_fusion_requires_shared_process() -> None:
    assert groups(spec(), GPU) == [["a", "b", "c"]]
    assert not groups(spec(serving={"hosting": "Isolated"}), GPU)
    assert not groups(spec(inputs=[{"name": "x", "datatype": "FP32", "shape": [-1], "maxLength": 9}]), GPU)
    assert groups(spec(serving={"hosting": "Isolated"}), GPU, CORE) == [["a", "b", "c"]]


def test_fused_gpu_members_share_context_and_upload() -> None:
    """Each member takes 100 MiB, of which 60 are the context."""
    point = Point(1, 1e-3, 100 * 2**20, 0, 2e-4, 1e-5, 60 * 2**20, further_seconds=1e-4)
    known = build_table(
        replace(KNOWN.profiles[DIGESTS[name], "A100", "FP32", None], points=(point,)) for name in "abcd"
    )
    (fold,) = build_problem(spec(), DIGESTS, [GPU], known, folds=True).folds
    (found,) = fold.profiles["A100"].points
    assert found.memory_bytes == (60 + 3 * 40) * 2**20 and found.context_bytes == 60 * 2**20
    assert (found.seconds, found.upload_seconds, found.download_seconds) == pytest.approx((1.2e-3, 2e-4, 3e-5))


def test_cascade_fuses_within_stages() -> None:
    def staged(**cascade: Any) -> list[list[str]]:
        asked = {"rule": "SoftVote", "cascade": {"sameAnswer": "Always", **cascade}}
        return groups(spec(combination=asked, outputs=[{"name": "y", "datatype": "FP32", "shape": [2]}]), CORE)

    assert staged(stages=[["b", "a"], ["d"]]) == [["a", "b"]]
    assert staged(stages=[["d"]]) == [["a", "b", "c"]]
    assert staged(reached=[1, 0.2]) == [["a", "b", "c"]]  # the planner chooses the stages, and groups within them
    assert staged() == [["a", "b", "c"]]


def test_groups_are_split_by_planned_stages() -> None:
    """Four members have the same architecture, and three of them are in the first stage."""
    asked = {"rule": "SoftVote", "cascade": {"sameAnswer": "Always"}}
    found = spec(combination=asked, outputs=[{"name": "y", "datatype": "FP32", "shape": [2]}])
    alike = build_table(replace(profile, architecture="1" * 16) for profile in KNOWN.profiles.values())
    plan = make_plan(build_problem(found, DIGESTS, [CORE], alike, folds=True))
    assert plan.problem.folded == (("a", "b", "c", "d"),)
    metadata = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "folds"}}
    config = build_local_config(InferenceEnsemble(**metadata, spec=found), DIGESTS, plan, Listen())
    assert config.combination.cascade is not None
    assert config.combination.cascade.stages == (("a", "b", "c"), ("d",))
    assert config.folds == (("a", "b", "c"),)


def test_group_costs_first_member_plus_increments() -> None:
    (fold,) = build_problem(spec(), DIGESTS, [CORE], KNOWN, folds=True).folds
    assert fold.profiles["cpu-1"].points == (Point(1, pytest.approx(0.018), 3 * 2**20),)  # unknown at batch size 8
    assert not build_problem(spec(), DIGESTS, [CORE], KNOWN).folds
    other_sizes = spec().model_copy(
        update={"members": tuple(m.model_copy(update={"batch_sizes": (8,)}) for m in spec().members)}
    )
    assert not build_problem(other_sizes, DIGESTS, [CORE], KNOWN, folds=True).folds  # 1 row is not permitted


def test_timing_noise_does_not_prevent_fusion() -> None:
    """Unfused members would appear faster, each at its luckiest batch size."""
    looks = {"a": (1.5e-4, 1.3e-3), "b": (2e-4, 0.8e-3), "c": (1.5e-4, 1.3e-3), "d": (2e-4, 0.8e-3)}
    known = build_table(
        Profile(
            DIGESTS[name],
            "cpu-1",
            "FP32",
            (Point(1, one, 2**20, further_seconds=0.7 * one), Point(8, eight, 2**20, further_seconds=eight)),
            architecture="1" * 16,
        )
        for name, (one, eight) in looks.items()
    )
    found = spec().model_copy(
        update={"members": tuple(m.model_copy(update={"batch_sizes": (1, 8)}) for m in spec().members)}
    )
    cores = [replace(CORE, name=f"cpu{i}", cores=(i,)) for i in range(2)]
    plan = make_plan(build_problem(found, DIGESTS, cores, known, folds=True))
    assert plan.problem.folded == (("a", "b", "c", "d"),)
    assert plan.rate == pytest.approx(2 * 8 / (4 * 1.05e-3))  # by the median of all samples
    seconds = [[point.seconds for point in m.profiles["cpu-1"].points] for m in plan.problem.members]
    assert all(own == seconds[0] for own in seconds)


def test_much_larger_forest_keeps_its_own_cost() -> None:
    seconds = {"a": 1e-4, "b": 1.2e-4, "c": 1.1e-4, "d": 2e-3}
    known = build_table(
        Profile(DIGESTS[name], "cpu-1", "FP32", (Point(1, own, 2**20, further_seconds=own),), architecture="1" * 16)
        for name, own in seconds.items()
    )
    members = build_problem(spec(), DIGESTS, [CORE], known, folds=True).members
    assert [member.profiles["cpu-1"].points[0].seconds for member in members] == [1.1e-4] * 3 + [2e-3]
