"""Plans respect the node selectors, the node affinity and the tolerations that admission adds to pods."""

import asyncio

import pytest

from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.reconcile import admission
from support.fleet.hardware import A100, SMALL
from support.fleet.nodes import count_gpus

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
