"""The labels and annotations of all children, and the chart's defaults."""

import json

import pytest

from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.manifests.pod import SAFE_TO_EVICT
from support.fleet.hardware import A100, SMALL
from support.fleet.nodes import count_gpus

TEAM = {"team": "fraud"}
PLACES = ("placement", "commonMetadata", "ensembleDefaults")
CHILD_KINDS = {"Pod", "ConfigMap", "Service", "PodDisruptionBudget", "ControllerRevision"}


def require_team_label(fleet):
    apply = fleet.api.apply

    async def admit(body, **options):
        is_whole = body["kind"] in CHILD_KINDS and "ownerReferences" in body["metadata"]
        if is_whole and "team" not in body["metadata"]["labels"]:
            raise KubeError("the label team is required", 422)
        return await apply(body, **options)

    fleet.api.apply = admit


def get_service_metadata(fleet):
    return fleet.api.objects["Service", "model", "model"]["metadata"]


@pytest.mark.parametrize("is_default", [False, True])
def test_every_child_has_the_labels_and_annotations(fleet, is_default):
    metadata = {"labels": TEAM, "annotations": {"owner": "a@example.com"}}
    if is_default:
        fleet.restart_operator(ensemble_defaults=json.dumps(metadata))
    require_team_label(fleet)
    fleet.add_node("home", A100, 2)
    fleet.add_ensemble("model", profiled=(), replicas=2, **({} if is_default else {"commonMetadata": metadata}))
    fleet.run(70)

    assert len(fleet.list_endpoints("model")) == 2 and "problems" not in fleet.get_status("model")
    for kind in CHILD_KINDS:
        children = fleet.api.list_objects(kind, "model")
        assert {child["metadata"]["annotations"]["owner"] for child in children} == {"a@example.com"}, kind


def test_changes_reach_the_service_and_restart_no_pod(fleet):
    fleet.add_node("home", A100, 2)
    fleet.add_ensemble("model")
    fleet.run(30)

    defaults = {"labels": {"team": "all"}, "runtimeClassName": "nvidia", "tolerations": [{"key": "dedicated"}]}
    fleet.restart_operator(ensemble_defaults=json.dumps(defaults))
    fleet.run(10)
    assert get_service_metadata(fleet)["labels"]["team"] == "all"

    fleet.edit("model", commonMetadata={"labels": TEAM | {"tier": "gold"}})
    fleet.run(10)
    assert get_service_metadata(fleet)["labels"]["team"] == "fraud"

    fleet.edit("model", commonMetadata=None, service={"labels": {"team": "web", "ensembles.dev/ensemble": "other"}})
    fleet.run(10)
    labels = get_service_metadata(fleet)["labels"]
    assert (labels["team"], labels["ensembles.dev/ensemble"]) == ("web", "model") and "tier" not in labels
    assert len(fleet.api.created_pods) == 1 and len(fleet.api.list_objects("ControllerRevision")) == 1


@pytest.mark.parametrize("key", ["ensembles.dev/shard", "not a key"])
def test_invalid_label_is_reported_and_a_lost_pod_is_still_replaced(fleet, key):
    require_team_label(fleet)
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", commonMetadata={"labels": TEAM})
    fleet.run(30)

    fleet.edit("model", commonMetadata={"labels": {key: "7"}})
    fleet.add_node("other", A100)
    fleet.remove_node("home")
    fleet.run(30)

    assert "commonMetadata.labels" in fleet.get_condition("model", "Accepted")["message"]
    assert fleet.list_serving_nodes("model") == ["other"] and key not in get_service_metadata(fleet)["labels"]


@pytest.mark.parametrize(("placement", "runtime_class"), [({}, "nvidia"), ({"runtimeClassName": "own"}, "own")])
def test_pods_get_the_default_tolerations_and_runtime_class(fleet, placement, runtime_class):
    defaults = {"tolerations": [{"key": "dedicated", "operator": "Exists"}], "runtimeClassName": "nvidia"}
    fleet.restart_operator(ensemble_defaults=json.dumps(defaults))
    node = fleet.add_node("home", A100).build_node()
    fleet.api.update(node, {"spec": {"taints": [{"key": "dedicated", "effect": "NoSchedule"}]}})
    fleet.add_ensemble("model", profiled=(), placement=placement)
    fleet.run(70)

    assert fleet.list_endpoints("model")
    assert [pod["spec"]["runtimeClassName"] for pod in fleet.api.created_pods] == [runtime_class] * 2


@pytest.mark.parametrize("general_class", [None, "sandbox"])
def test_runtime_class_for_gpus_reaches_only_pods_with_gpus(fleet, general_class):
    defaults = {"gpuRuntimeClassName": "nvidia", "runtimeClassName": general_class or ""}
    fleet.restart_operator(ensemble_defaults=json.dumps(defaults))
    classes = set()
    fleet.api.admit_pod = lambda pod: classes.add((count_gpus(pod), pod["spec"].get("runtimeClassName")))
    fleet.add_node("home", A100)
    fleet.add_ensemble("on-gpu", profiled=())
    fleet.add_ensemble("on-cpu", profiled=(), devices={"kinds": ["CPU"], "max": 1})
    fleet.run(70)

    assert fleet.list_endpoints("on-gpu") and fleet.list_endpoints("on-cpu")
    assert classes == {(1, "nvidia"), (0, general_class)}


def state_annotations(fleet, place, annotations):
    """Put the annotations into the chart's defaults, or return the fields of a spec that has them."""
    if place == "ensembleDefaults":
        fleet.restart_operator(ensemble_defaults=json.dumps({"annotations": annotations}))
    return {place: {"annotations": annotations}} if place in ("placement", "commonMetadata") else {}


@pytest.mark.parametrize("place", PLACES)
def test_stated_annotations_take_precedence_over_the_operators(fleet, place):
    stated = {SAFE_TO_EVICT: "false", f"{SAFE_TO_EVICT}-local-volumes": "tmp"}
    fleet.add_node("home")
    fleet.add_profile("model", SMALL, "cpu-1", 50)
    fleet.add_ensemble("model", devices={"kinds": ["CPU"], "max": 1}, **state_annotations(fleet, place, stated))
    fleet.run(30)

    (pod,) = fleet.list_endpoints("model")
    assert stated.items() <= pod["metadata"]["annotations"].items()


@pytest.mark.parametrize("place", [*PLACES, "pod", None])
@pytest.mark.parametrize("protection", [{SAFE_TO_EVICT: "false"}, {"karpenter.sh/do-not-disrupt": "true"}])
def test_consolidation_leaves_protected_pods_alone(fleet, place, protection):
    for name in "ab":
        fleet.add_node(name, A100, 1, labels={"karpenter.sh/nodepool": "gpus"})
        fleet.add_ensemble(name)
    fleet.run(30)
    for name in "ab":
        fleet.edit(name, **state_annotations(fleet, place, protection))
    fleet.run(200, round_seconds=10)
    for pod in fleet.api.list_objects("Pod") if place == "pod" else ():
        fleet.api.update(pod, {"metadata": {"annotations": protection}})

    for machine in fleet.nodes.machines.values():
        machine.count = 2
        fleet.api.store(machine.build_node())
    fleet.run(60)

    nodes = {*fleet.list_serving_nodes("a"), *fleet.list_serving_nodes("b")}
    assert len(nodes) == (1 if place is None else 2)
