"""Plans respect the node selectors, the node affinity and the tolerations that admission adds to pods."""

import asyncio
import json

import pytest

from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.reconcile import admission
from ensemble_operator.manifests.labels import parse_devices
from support.fleet.hardware import A100, SMALL
from support.fleet.nodes import count_gpus
from support.simulated_cluster import get_image

OURS = {"group": "ours"}
IN_OUR_GROUP = {"key": "group", "operator": "In", "values": ["ours"]}


def mutate_pods(fleet, mutate):
    """Let admission change the spec of each new pod, and return a list that gets the dry runs."""
    apply = fleet.api.apply
    dry_runs = []

    async def admit(body, **options):
        if body["kind"] == "Pod" and "spec" in body:
            body = body | {"spec": body["spec"] | mutate(body)}
            if options.get("dry_run"):
                dry_runs.append(body)
        return await apply(body, **options)

    fleet.api.apply = admit
    return dry_runs


def add_nodes(fleet):
    for index in range(5):
        fleet.add_node(f"a-{index}", A100, labels={"group": "others"})
    fleet.add_node("ours", A100, labels=OURS)


def require_our_group(pod):
    affinity = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    terms = [term | {"matchExpressions": [IN_OUR_GROUP]} for term in affinity["nodeSelectorTerms"]]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    return {"affinity": {"nodeAffinity": required}}


@pytest.mark.parametrize(
    "mutate",
    [
        lambda _: {"nodeSelector": OURS},
        lambda pod: {"nodeSelector": OURS if count_gpus(pod) else {}},
        require_our_group,
    ],
    ids=["selector", "selector of GPU pods", "affinity"],
)
@pytest.mark.parametrize("kinds", [["GPU"], ["GPU", "CPU"]])
def test_profiling_and_serving_pods_start_on_an_admitted_node_at_once(fleet, mutate, kinds):
    add_nodes(fleet)
    mutate_pods(fleet, mutate)
    fleet.add_profile("model", SMALL, "cpu-1", 1)
    fleet.add_ensemble("model", profiled=(), devices={"kinds": kinds, "max": 1})
    fleet.run(70)

    assert fleet.list_serving_nodes("model") == ["ours"]
    assert [count_gpus(pod) for pod in fleet.api.created_pods] == [1, 1]


def test_selector_of_cpu_pods_leaves_the_gpus_usable(fleet):
    fleet.add_node("gpu", A100)
    mutate_pods(fleet, lambda pod: {} if count_gpus(pod) else {"nodeSelector": OURS})
    fleet.add_profile("model", SMALL, "cpu-1", 1)
    fleet.add_ensemble("model", devices={"max": 1})
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["gpu"]


def test_toleration_opens_a_node_and_outlasts_a_restart(fleet):
    node = fleet.add_node("dedicated", A100).build_node()
    fleet.api.update(node, {"spec": {"taints": [{"key": "team", "value": "", "effect": "NoExecute"}]}})
    mutate_pods(fleet, lambda _: {"tolerations": [{"key": "team", "operator": "Exists", "effect": ""}]})
    fleet.add_ensemble("model")
    fleet.run(30)

    fleet.add_node("open", A100)
    fleet.restart_operator()
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["dedicated"] and len(fleet.api.created_pods) == 1


def test_status_names_the_selector_until_the_policy_changes(fleet):
    fleet.add_node("theirs", A100)
    selector = dict(OURS)
    dry_runs = mutate_pods(fleet, lambda _: {"nodeSelector": dict(selector)})
    fleet.add_ensemble("model")
    fleet.run(30)
    problem = fleet.get_status("model")["problems"][0]
    assert problem["reason"] == "DoesNotFit" and "group=ours" in problem["message"]
    assert "RuntimeClass" in problem["remedy"] and not fleet.api.created_pods

    selector.clear()
    fleet.run(70)
    assert fleet.list_endpoints("model")

    dry_runs.clear()
    fleet.run(700)
    assert not dry_runs, "a settled ensemble costs no requests"


def test_new_selector_neither_moves_nor_stops_a_serving_pod(fleet):
    fleet.add_node("theirs", A100)
    fleet.add_ensemble("model")
    fleet.run(30)

    mutate_pods(fleet, lambda _: {"nodeSelector": OURS})
    fleet.roll_out("model", "runtime:2")
    fleet.run(90)

    assert fleet.list_endpoints("model") and len(fleet.api.created_pods) == 1
    assert "group=ours" in fleet.get_status("model")["problems"][0]["message"]


def test_last_good_spec_keeps_its_own_rules(fleet):
    add_nodes(fleet)
    mutate_pods(fleet, lambda pod: {"nodeSelector": {"group": pod["spec"]["runtimeClassName"]}})
    fleet.add_ensemble("model", placement={"runtimeClassName": "ours"})
    fleet.run(30)
    fleet.edit("model", placement={"runtimeClassName": "nowhere"})
    fleet.run(10)

    fleet.restart_operator()
    fleet.add_node("ours-too", A100, labels=OURS)
    fleet.remove_node("ours")
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["ours-too"] and len(fleet.api.created_pods) == 2


@pytest.mark.parametrize("hangs", [False, True])
def test_dry_run_that_fails_or_hangs_delays_no_pod(fleet, monkeypatch, hangs):
    monkeypatch.setattr(admission, "_WAIT_SECONDS", 0)  # the simulated clock stands still during a cycle
    apply = fleet.api.apply

    async def reject_dry_runs(body, *, dry_run=False, **options):
        if not dry_run:
            return await apply(body, **options)
        if hangs:
            await asyncio.Event().wait()
        raise KubeError("the webhook does not support dry runs", 400)

    fleet.api.apply = reject_dry_runs
    fleet.add_node("home", A100)
    fleet.add_ensemble("model")
    fleet.run(25)

    assert fleet.list_endpoints("model")


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "gpu_rule", [lambda _: {"nodeSelector": OURS}, require_our_group], ids=["selector", "affinity"]
)
def test_update_within_a_full_quota_stays_on_the_admitted_nodes(fleet, gpu_rule, restarts):
    add_nodes(fleet)
    fleet.add_node("ours-too", A100, labels=OURS)
    mutate_pods(fleet, lambda pod: gpu_rule(pod) if count_gpus(pod) else {"nodeSelector": {"group": "general"}})
    fleet.set_quota("model", 2)
    fleet.add_ensemble("model", replicas=2)
    fleet.run(30)
    if restarts:
        fleet.restart_operator()

    fleet.roll_out("model", "runtime:2")
    fleet.run(200)

    assert [get_image(pod) for pod in fleet.list_endpoints("model")] == ["runtime:2"] * 2
    planned = {
        parse_devices(pod["metadata"]["annotations"])[0].node for pod in filter(count_gpus, fleet.api.created_pods)
    }
    assert planned == {"ours", "ours-too"}


def test_quota_that_rejects_every_dry_run_with_a_gpu_excludes_no_node(fleet):
    """A quota for MIG instances alone does so."""
    fleet.add_node("gpu", A100)
    mutate_pods(fleet, lambda pod: {} if count_gpus(pod) else {"nodeSelector": {"group": "general"}})

    def reject_whole_gpu(pod):
        if pod["metadata"]["name"].endswith("-admission") and count_gpus(pod):
            raise KubeError("exceeded quota: mig-only", 403)

    fleet.api.admit_pod = reject_whole_gpu
    fleet.add_ensemble("model")
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["gpu"]


def test_selector_of_an_earlier_spec_is_not_taken_for_that_of_admission(fleet):
    add_nodes(fleet)
    fleet.set_quota("model", 1)
    fleet.add_ensemble("model", placement={"nodeSelector": {"group": "others"}})
    fleet.run(30)

    fleet.add_node("new", A100, labels={"pool": "new"})
    fleet.edit("model", placement={"nodeSelector": {"group": None, "pool": "new"}})
    fleet.run(10)

    message = fleet.get_condition("model", "Planned")["message"]
    assert "quota" in message and "NotAdmitted" not in message


@pytest.mark.parametrize(
    ("added", "defaults", "count"),
    [({}, {}, 0), ({"nodeSelector": OURS}, {}, 2), ({}, {"gpuRuntimeClassName": "nvidia"}, 2)],
    ids=["nothing added", "selector", "new default"],
)
def test_restart_repeats_the_dry_runs_only_if_a_running_pod_leaves_doubt(fleet, added, defaults, count):
    add_nodes(fleet)
    dry_runs = mutate_pods(fleet, lambda _: added)
    fleet.add_ensemble("model")
    fleet.run(30)
    dry_runs.clear()

    fleet.restart_operator(ensemble_defaults=json.dumps(defaults))
    fleet.run(30)

    assert len(dry_runs) == count
