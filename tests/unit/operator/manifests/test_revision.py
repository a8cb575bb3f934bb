"""Which changes need new pods, and which do not."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from ensemble_operator.manifests import labels
from ensemble_operator.manifests.model_volumes import plan_fetch_steps
from ensemble_operator.manifests.objects import MAX_NAME, append_suffix, make_config_map_name, make_pod_name
from ensemble_operator.manifests.profiling import build_profiling_objects, parse_profiles
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.revision import hash_pod_revision
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.profiles.profile import Point
from ensemble_runtime.config import Member
from ensemble_runtime.util.termination_message import pack
from support.sample_plans import DIGESTS, SETTINGS, UID, children, cpu, gpu, make_ensemble, make_plan

PLAN = make_plan([cpu("cpu0")], {("cpu0", m): 8 for m in DIGESTS})


def of(**spec: Any) -> str:
    return hash_pod_revision(make_ensemble(**spec).spec, DIGESTS)


def test_stage_ratios_do_not_change_revision() -> None:
    """`ensemblectl evaluate` may rewrite the ratios without restarting any pod."""
    scores = [{"name": "y", "datatype": "FP32", "shape": [3]}]

    def cascade(**more: Any) -> str:
        return of(outputs=scores, combination={"cascade": {"sameAnswer": "Always"} | more})

    assert cascade(reached=[1, 0.2]) == cascade() != cascade(stages=[["one"], ["two", "three"]])


@pytest.mark.parametrize(
    "spec",
    [
        {"replicas": 3},
        {"priority": 5, "preemption": "LowerPriority"},
        {"mode": "PlanOnly"},
        {"suspend": True},
        {"devices": {"kinds": ["CPU"], "max": 2, "cpuCoresPerDevice": 4}},
        {"objective": {"goal": "Latency", "rate": 10}},
        {"rollout": {"strategy": "Recreate"}},
        {"placement": {"nodeSelector": {"pool": "a"}, "devicePinning": "Strict"}},
        {"serving": {"drainMs": 10_000}, "combination": {"rule": "Mean"}},
    ],
)
def test_fields_unused_by_pods_do_not_change_revision(spec: dict[str, Any]) -> None:
    assert of(**spec) == of()


@pytest.mark.parametrize(
    "spec",
    [
        {"combination": {"rule": "Median"}},
        {"serving": {"drainMs": 1}},
        {"models": {"one": {"uri": "https://elsewhere.example/one.onnx"}}},
        {"outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}]},
        {"placement": {"priorityClassName": "high"}},
        {"placement": {"tolerations": [{"operator": "Exists"}]}},
    ],
)
def test_fields_used_by_pods_change_revision(spec: dict[str, Any]) -> None:
    assert of(**spec) != of()


@pytest.mark.parametrize(
    "says",
    [
        {"inputs": {"x": "a"}},
        {"outputs": {"y": "b"}},
        {"predictions": "Logits"},
        {"rowsInteract": True},
        {"classes": ["dog", "cat"]},
    ],
)
def test_member_model_fields_change_revision(says: dict[str, Any]) -> None:
    outputs = [{"name": "y", "datatype": "FP32", "shape": [2], "classes": ["cat", "dog"]}]
    assert of(outputs=outputs, says={"one": says}) != of(outputs=outputs)


def test_another_file_at_the_same_address_is_a_new_revision() -> None:
    spec = make_ensemble().spec
    assert hash_pod_revision(spec, DIGESTS) != hash_pod_revision(spec, DIGESTS | {"two": "d" * 64})


def behind(uri: str, sha256: str, **others: str) -> dict[str, Any]:
    """A spec whose first member has `prepare`."""
    graph = {"uri": uri, "format": "ONNX", "sha256": sha256, **others}
    members = make_ensemble(models={"one": {"sha256": "a" * 64}}).spec.model_dump(mode="json", by_alias=True)["members"]
    return {"members": [{**members[0], "prepare": graph}, *members[1:]]}


def test_prepare_file_reaches_pods_and_changes_profile_key() -> None:
    ensemble = make_ensemble(**behind("https://models.example/prepare.onnx", "e" * 64))
    member = ensemble.spec.members[0]
    other = make_ensemble(**behind("https://models.example/prepare.onnx", "f" * 64)).spec.members[0]
    assert len({member.digest, other.digest, "a" * 64}) == 3
    assert member.digest is not None
    digests = DIGESTS | {"one": member.digest}
    assert hash_pod_revision(ensemble.spec, digests) != hash_pod_revision(make_ensemble().spec, digests)

    plain = to_runtime_member(member, member.digest)
    assert (plain.model.sha256, plain.prepare, plain.digest) == ("a" * 64, member.prepare, member.digest)
    (fetch,) = plan_fetch_steps([plain])
    assert [one["model"]["sha256"] for one in json.loads(fetch.request)["members"]] == ["a" * 64, "e" * 64]

    request, _ = build_profiling_objects(ensemble, UID, member, cpu("cpu0"), SETTINGS, digest=member.digest)
    (requested,) = json.loads(next(iter(request["data"].values())))["members"]
    assert (requested["model"]["sha256"], requested["prepare"]["sha256"]) == ("a" * 64, "e" * 64)


def test_interacting_rows_are_profiled_separately() -> None:
    def describe_profiling(**model: str) -> tuple[str | None, dict[str, Any]]:
        """Return the member's profile key and its profiling request."""
        spec = make_ensemble(models={"one": model}).spec.model_dump(mode="json", by_alias=True)
        ensemble = make_ensemble(members=[{**spec["members"][0], "rowsInteract": True}, *spec["members"][1:]])
        member = ensemble.spec.members[0]
        request, _ = build_profiling_objects(
            ensemble, UID, member, cpu("cpu0"), SETTINGS, digest=member.digest or "b" * 64
        )
        return member.digest, json.loads(next(iter(request["data"].values())))["members"][0]

    digest, pinned = describe_profiling(sha256="a" * 64)
    assert digest not in (None, "a" * 64)
    assert (pinned["model"]["sha256"], Member.model_validate(pinned).digest) == ("a" * 64, digest)
    digest, unpinned = describe_profiling()
    assert digest is None and Member.model_validate(unpinned).digest is None


def test_a_graph_on_a_claim_is_mounted_where_its_member_runs() -> None:
    ensemble = make_ensemble(**behind("pvc://graphs/prepare.onnx", "e" * 64))
    objects = [
        *build_profiling_objects(ensemble, UID, ensemble.spec.members[0], cpu("cpu0"), SETTINGS),
        *build_replica_objects(ensemble, UID, 0, PLAN, DIGESTS, SETTINGS),
    ]
    pods = [one for one in objects if one["kind"] == "Pod"]
    assert len(pods) == 2
    for pod in pods:
        claims = [
            v["persistentVolumeClaim"]["claimName"] for v in pod["spec"]["volumes"] if "persistentVolumeClaim" in v
        ]
        assert claims == ["graphs"]
    texts = [text for one in objects if one["kind"] == "ConfigMap" for text in one["data"].values()]
    assert all("file:///mnt/claims/graphs/prepare.onnx" in text for text in texts if "outputs" in text)


def names(settings: PodSettings) -> list[str]:
    return [o["metadata"]["name"] for o in children(make_ensemble(), UID, [PLAN], DIGESTS, settings)]


def test_an_upgrade_of_the_operator_keeps_every_pod() -> None:
    upgraded = replace(SETTINGS, image_onnx="registry.example/runtime:next", pull_policy="Always")
    assert names(upgraded) == names(SETTINGS)


def test_adding_replica_leaves_first_unchanged() -> None:
    other = make_plan([cpu("cpu0", "node-b")], {("cpu0", m): 8 for m in DIGESTS})
    one = build_replica_objects(make_ensemble(), UID, 0, PLAN, DIGESTS, SETTINGS)
    both = children(make_ensemble(), UID, {0: PLAN, 1: other}, DIGESTS, SETTINGS)
    assert all(o in both for o in one)


def test_the_service_keeps_its_name_and_selects_no_revision() -> None:
    (service,) = (o for o in children(make_ensemble(), UID, [PLAN], DIGESTS, SETTINGS) if o["kind"] == "Service")
    assert service["metadata"]["name"] == "trio"
    assert service["spec"]["selector"] == {labels.ENSEMBLE: "trio", labels.ROLE: "head", labels.SHARD: "0"}
    assert labels.format_selector(labels.select_heads("trio")) == "ensembles.dev/ensemble=trio,ensembles.dev/role=head"


def test_only_multiple_replicas_get_disruption_budget() -> None:
    kinds = [o["kind"] for o in children(make_ensemble(), UID, [PLAN], DIGESTS, SETTINGS)]
    assert "PodDisruptionBudget" not in kinds


def test_torch_or_a_gpu_needs_the_full_image() -> None:
    def image(devices: list[Any], model_format: str) -> str:
        return SETTINGS.image(make_ensemble(models={"two": {"format": model_format}}), devices)

    assert image([cpu("cpu0")], "ONNX") == SETTINGS.image_onnx
    assert image([cpu("cpu0")], "TorchExport") == SETTINGS.image_full
    assert image([cpu("cpu0"), gpu("gpu0")], "ONNX") == SETTINGS.image_full


def test_only_a_saved_torch_member_among_python_members_needs_the_full_image() -> None:
    def image(class_name: str) -> str:
        model = {"format": "Python", "className": class_name, "allowCode": True, "trainedWith": ["torch==2.9.0"]}
        return SETTINGS.image(make_ensemble(models={"two": model}), [cpu("cpu0")])

    assert image("SavedTorchMember") == SETTINGS.image_full
    assert image("Member") == SETTINGS.image_onnx  # another image would restart existing pods


def test_long_names_are_hashed_and_distinct() -> None:
    long = "a" * 62
    made = {make_pod_name(f"{long}{c}", "0123abcd", 999, 31) for c in "ab"} | {
        make_config_map_name(f"{long}{c}", "0" * 10) for c in "ab"
    }
    assert len(made) == 4
    assert all(len(name) <= MAX_NAME for name in made)
    assert append_suffix("short", "-shards") == "short-shards"


def test_profiling_pod_name_depends_on_its_subject() -> None:
    ensemble, other = make_ensemble(), make_ensemble("other")

    def name(**changes: Any) -> str:
        member = (changes.pop("of", ensemble)).spec.members[0]
        return str(
            build_profiling_objects(ensemble, UID, member, cpu("cpu0"), SETTINGS, **changes)[0]["metadata"]["name"]
        )

    assert name(digest="a" * 64) == name(digest="a" * 64, of=other)
    pair = name(digest="a" * 64, second=cpu("cpu1"))
    assert len({name(digest="a" * 64), name(), pair}) == 3


def test_a_member_is_measured_as_it_is_served() -> None:
    outputs = [{"name": "y", "datatype": "FP32", "shape": [2], "classes": ["cat", "dog"]}]
    says = {"inputs": {"x": "a"}, "outputs": {"y": "1"}, "classes": ["dog"], "rowsInteract": True}
    ensemble, plain = make_ensemble(outputs=outputs, says={"one": says}), make_ensemble(outputs=outputs)
    request, other = (
        build_profiling_objects(each, UID, each.spec.members[0], cpu("cpu0"), SETTINGS)[0] for each in (ensemble, plain)
    )
    (member,) = json.loads(request["data"]["request.json"])["members"]
    assert {field: member[field] for field in says} == says
    assert request["metadata"]["name"] != other["metadata"]["name"]


def test_a_termination_message_becomes_a_profile() -> None:
    record = {"digest": "a" * 64, "deviceType": "cpu-2", "precision": "FP32", "baselineBytes": 1}
    records = [record | {"batchSize": size, "seconds": size / 100, "memoryBytes": 10 * size} for size in (8, 1)]
    (profile,) = parse_profiles(pack(records))
    assert (profile.digest, profile.device_type, profile.precision) == ("a" * 64, "cpu-2", "FP32")
    assert profile.points == (Point(1, 0.01, 10), Point(8, 0.08, 80))


def test_pair_profile_has_memory_of_both_devices() -> None:
    record = {"digest": "a" * 64, "deviceType": "cpu-2:cpu-1", "precision": "FP32", "batchSize": 1, "seconds": 0.01}
    (profile,) = parse_profiles(pack([record | {"memoryBytes": 10, "secondBytes": 7}]))
    assert (profile.device_type, profile.points) == ("cpu-2:cpu-1", (Point(1, 0.01, 10, 7),))


@pytest.mark.parametrize("message", ["model https://h/m: the server answers 404", pack([{"digest": "a"}]), ""])
def test_failure_message_is_not_parsed_as_profile(message: str) -> None:
    with pytest.raises(ValueError, match="no p"):
        parse_profiles(message)
