"""Capacity during updates and node maintenance, and self-healing, with the real operator and API server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

from ensemble_operator.manifests.labels import IN_SERVICE
from support.testbed.client import ApiError, Client, Manifest
from support.testbed.evictions import (
    OPERATOR_POD,
    RELEASE_NAMESPACE,
    WEBHOOK,
    evict,
    restart_with_webhook,
    run_operator_with_webhook,
)
from support.testbed.helm import Helm
from support.testbed.history import Recording, get_ready_endpoints, list_ready_endpoints
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Operator, Space, ensemble, is_ready
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NAMES = [f"avail-{i}" for i in range(8)]
NODES = tuple(gpu_node(name, count=1) for name in NAMES)
ONE = {"devices": {"kinds": ["GPU"], "max": 1}}
WRONG = {"imagePullSecrets": ["wrong"]}
"""A placement whose pods never start."""
REVISION = "ensembles.dev/revision"
DRAIN = ("drain", "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=40s")


@pytest.fixture(scope="module")
def operator(kwok: Kwok, nodes: list[str], helm: Helm) -> Iterator[Operator]:
    with run_operator_with_webhook(kwok.plane, helm) as running:
        yield running


@pytest.fixture
def use_nodes(kwok: Kwok, space: Space) -> Iterator[Any]:
    """A function that leaves the first `count` nodes schedulable."""

    def use(count: int) -> None:
        for index, name in enumerate(NAMES):
            kwok.cordon(name, on=index >= count)

    yield use
    try:
        space.clear()
    finally:
        use(len(NAMES))


@dataclass
class History:
    """Every state of an ensemble's endpoints and pods during some time."""

    serving: list[list[str]] = field(default_factory=list)
    """The revision of each ready endpoint."""
    pods: list[int] = field(default_factory=list)
    """The number of pods that are not terminating."""
    ready_when_first_selected: int | None = None
    """The number of new pods that were ready when the Service first selected one of them."""


@contextmanager
def recorded(space: Space) -> Iterator[History]:
    """Replay the watch events of the block afterwards, so that no state is missed."""
    pod_states = Recording(space, "pods")
    slice_states = Recording(space, "endpointslices")
    old = space.list_pod_uids("e")
    history = History()
    yield history

    revisions = {}
    for pods in pod_states.replay():
        new = [pod for pod in pods if pod["metadata"]["uid"] not in old]
        is_selected = any(IN_SERVICE.items() <= pod["metadata"]["labels"].items() for pod in new)
        if is_selected and history.ready_when_first_selected is None:
            history.ready_when_first_selected = sum(map(is_ready, new))
        revisions |= {pod["metadata"]["uid"]: pod["metadata"]["labels"][REVISION] for pod in pods}
        history.pods.append(sum("deletionTimestamp" not in pod["metadata"] for pod in pods))
    for slices in slice_states.replay():
        history.serving.append([revisions[uid] for uid in list_ready_endpoints(slices, "e")])


def serve(space: Space, replicas: int = 1, **spec: Any) -> list[Manifest]:
    """Apply the ensemble `e`, wait until all its replicas are endpoints, and return its pods."""
    space.apply("e", **ONE, replicas=replicas, **spec)
    space.wait("e", "UpToDate")
    wait_for(lambda: get_ready_endpoints(space, "e") == space.list_pod_uids("e"), "all endpoints")
    return space.pods("e")


def uids(pods: list[Manifest]) -> set[str]:
    return {pod["metadata"]["uid"] for pod in pods}


def pod_path(pod: Manifest) -> str:
    return f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{pod['metadata']['name']}"


def wait_for_move(space: Space, pod: Manifest) -> None:
    """Wait until the only replica is ready on another node."""

    def moved() -> bool:
        homes = [one["spec"].get("nodeName") for one in space.pods("e")]
        return len(homes) == 1 and homes[0] not in (None, pod["spec"]["nodeName"])

    wait_for(moved, "a replacement on another node", 40)
    space.wait("e", "UpToDate")


@pytest.mark.parametrize(
    ("nodes_free", "rollout", "least", "most_pods", "mixes"),
    [
        pytest.param(4, {}, 3, 4, True, id="no spare"),
        pytest.param(5, {}, 4, 5, True, id="one spare"),
        pytest.param(8, {}, 4, 8, False, id="full second set"),
        pytest.param(8, {"maxSurge": "25%"}, 4, 5, True, id="maxSurge", marks=pytest.mark.slow),
        pytest.param(8, {"maxSurge": 0, "maxUnavailable": 2}, 2, 4, True, id="maxUnavailable", marks=pytest.mark.slow),
        pytest.param(4, {"mixRevisions": False}, 2, 4, False, id="never mixed", marks=pytest.mark.slow),
    ],
)
def test_update_of_four_replicas_keeps_capacity(
    space: Space, use_nodes: Any, nodes_free: int, rollout: dict[str, Any], least: int, most_pods: int, mixes: bool
) -> None:
    use_nodes(nodes_free)
    before = serve(space, 4, rollout=rollout)
    with recorded(space) as history:
        after = serve(space, 4, rollout=rollout, restartedAt="1")

    assert not uids(before) & uids(after)
    assert (min(map(len, history.serving)), max(history.pods)) == (least, most_pods)
    assert space.list_selected_revisions("e") == {after[0]["metadata"]["labels"][REVISION]}
    if mixes:
        assert any(len(set(revisions)) > 1 for revisions in history.serving)
    elif nodes_free == 8:  # the revisions overlap only at the switch, once all new pods are ready
        assert history.ready_when_first_selected == 4


def test_update_without_unavailability_waits_for_a_spare(space: Space, use_nodes: Any) -> None:
    use_nodes(2)
    before = serve(space, 2, rollout={"maxUnavailable": 0})
    with recorded(space) as history:
        space.apply("e", **ONE, replicas=2, rollout={"maxUnavailable": 0}, restartedAt="1")
        space.wait("e", "Stalled")
        assert space.condition("e", "Stalled")[1] == "UpgradeBlocked" and uids(space.pods("e")) == uids(before)
        use_nodes(3)
        space.wait("e", "UpToDate")
    assert min(map(len, history.serving)) == 2


@pytest.mark.parametrize(
    "rollout", [{"maxSurge": 0, "maxUnavailable": "0%"}, {"maxSurge": -1}, {"maxSurge": "2"}, {"maxSurge": "101%"}]
)
def test_api_server_rejects_impossible_limits(space: Space, rollout: dict[str, Any]) -> None:
    with pytest.raises(ApiError, match=r"spec\.rollout\.max"):
        space.plane.admin.apply(ensemble("e", space.namespace, rollout=rollout), dryRun="All")


def test_drain_replaces_the_only_replica_first(space: Space, use_nodes: Any) -> None:
    use_nodes(2)
    (pod,) = serve(space)
    with recorded(space) as history:
        space.plane.kubectl(*DRAIN, pod["spec"]["nodeName"])
        wait_for_move(space, pod)
    assert min(map(len, history.serving)) == 1

    (moved,) = space.pods("e")  # no other node is left, so nothing may hold this drain
    space.plane.kubectl(*DRAIN, moved["spec"]["nodeName"])
    space.wait("e", "Ready", "False")


@pytest.mark.parametrize(
    ("taint", "strategy"),
    [
        ("karpenter.sh/disrupted", "Recreate"),
        pytest.param("ToBeDeletedByClusterAutoscaler", "OnDelete", marks=pytest.mark.slow),
    ],
)
def test_removal_taint_moves_the_replica_without_a_gap(space: Space, kwok: Kwok, taint: str, strategy: str) -> None:
    (pod,) = serve(space, rollout={"strategy": strategy})
    assert evict(space, pod, dryRun="All"), "an autoscaler would not choose the node otherwise"
    try:
        with recorded(space) as history:
            kwok.taint(pod["spec"]["nodeName"], {"key": taint, "effect": "NoSchedule"})
            wait_for(lambda: evict(space, pod), "the eviction")
            wait_for_move(space, pod)
    finally:
        kwok.taint(pod["spec"]["nodeName"])
    assert min(map(len, history.serving)) == 1


def test_eviction_is_held_only_until_the_replacement_fails(space: Space, kwok: Kwok, use_nodes: Any) -> None:
    use_nodes(3)
    pod, _ = serve(space, 2)
    wait_for(lambda: evict(space, pod, dryRun="All"), "the usual budget")
    account = f"/api/v1/namespaces/{space.namespace}/serviceaccounts/default"
    space.plane.admin.merge(account, {"imagePullSecrets": [{"name": "wrong"}]})  # new pods inherit it

    kwok.cordon(pod["spec"]["nodeName"])
    assert not evict(space, pod)
    wait_for(lambda: len(space.pods("e")) == 3, "a replacement")
    assert not evict(space, pod)
    space.apply("e", **ONE, replicas=2, rollout={"progressTimeoutSeconds": 5})  # earlier, the test could miss the hold
    wait_for(lambda: evict(space, pod), "the eviction is allowed again")


def test_eviction_without_a_cordon_moves_the_replica(space: Space, operator: Operator) -> None:
    (pod,) = serve(space)
    space.plane.kubectl(*DRAIN, pod["spec"]["nodeName"], "--dry-run=server")
    operator.idle()
    assert uids(space.pods("e")) == uids([pod]), "a dry run has no side effects"

    with recorded(space) as history:
        assert not evict(space, pod)
        wait_for_move(space, pod)
    assert min(map(len, history.serving)) == 1


def test_operator_leaves_a_drained_node_after_the_replica(space: Space, operator: Operator, use_nodes: Any) -> None:
    use_nodes(2)
    (pod,) = serve(space)
    own = {"metadata": {"namespace": RELEASE_NAMESPACE, "name": OPERATOR_POD}}
    binding = {"apiVersion": "v1", "kind": "Binding", **own, "target": {"name": pod["spec"]["nodeName"]}}
    space.plane.admin.request("POST", f"{pod_path(own)}/binding", binding)
    restart_with_webhook(operator)
    account = f"/api/v1/namespaces/{space.namespace}/serviceaccounts/default"
    space.plane.admin.merge(account, {"imagePullSecrets": [{"name": "wrong"}]})

    assert not evict(space, own), "the requests for the other pods may be on their way"
    assert not evict(space, pod)
    operator.idle(4)
    assert not evict(space, own)

    space.clear()
    wait_for(lambda: evict(space, own), "the operator's eviction")


def test_stopped_operator_blocks_no_eviction(space: Space, operator: Operator) -> None:
    (pod,) = serve(space)
    account = f"/api/v1/namespaces/{space.namespace}/serviceaccounts/default"
    space.plane.admin.merge(account, {"imagePullSecrets": [{"name": "wrong"}]})
    assert not evict(space, pod)
    wait_for(lambda: len(space.pods("e")) == 2, "a replacement")

    operator.program.kill()
    try:
        assert evict(space, pod)
    finally:
        restart_with_webhook(operator)


def test_operator_cannot_widen_its_webhook(space: Space) -> None:
    plane = space.plane
    as_operator = Client(plane.url, plane.ca, plane.service_account(RELEASE_NAMESPACE, "ens-ensembles"))
    path = f"/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/{WEBHOOK}"
    webhooks = plane.admin.get(path)["webhooks"]
    webhooks[0]["rules"][0]["resources"].append("configmaps")

    with pytest.raises(ApiError, match="may not change the rules"):
        as_operator.merge(path, {"webhooks": webhooks})


def test_invalid_spec_does_not_block_a_drain(space: Space, use_nodes: Any) -> None:
    """The replacement has the last good version."""
    use_nodes(2)
    (pod,) = serve(space)
    space.apply("e", **ONE, combination={"rule": "NoSuchPlugin"})
    space.wait("e", "Accepted", "False")

    with recorded(space) as history:
        space.plane.kubectl(*DRAIN, pod["spec"]["nodeName"])

    assert min(map(len, history.serving)) == 1
    assert uids(space.pods("e")) - uids([pod])


def test_pod_that_stays_terminating_is_reported_and_replaced(space: Space, use_nodes: Any) -> None:
    use_nodes(1)
    (pod,) = serve(space, rollout={"progressTimeoutSeconds": 2})
    space.plane.admin.merge(pod_path(pod), {"metadata": {"finalizers": ["example.com/hold"]}})
    try:
        space.plane.admin.delete(pod_path(pod))
        wait_for(lambda: space.condition("e", "Degraded")[:2] == ("True", "StuckTerminating"), "a report")
        use_nodes(2)
        wait_for_move(space, pod)
    finally:
        space.plane.admin.merge(pod_path(pod), {"metadata": {"finalizers": None}})


@pytest.mark.parametrize("nodes_free", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_pod_that_stays_unready_is_replaced(space: Space, use_nodes: Any, nodes_free: int) -> None:
    use_nodes(nodes_free)
    (pod,) = serve(space, rollout={"progressTimeoutSeconds": 2})
    unready = [c | {"status": "False"} if c["type"] == "Ready" else c for c in pod["status"]["conditions"]]
    space.plane.admin.merge(f"{pod_path(pod)}/status", {"status": {"conditions": unready}})

    wait_for(lambda: uids(space.pods("e")) - uids([pod]), "a new pod")
    space.wait("e", "UpToDate")
    (new,) = space.pods("e")
    assert (new["spec"]["nodeName"] == pod["spec"]["nodeName"]) == (nodes_free == 1), "another node is preferred"


def test_orphans_are_adopted_or_replaced(space: Space, operator: Operator, use_nodes: Any) -> None:
    def orphan() -> None:
        space.plane.kubectl("delete", "ie/e", "--cascade=orphan", namespace=space.namespace)
        wait_for(lambda: operator.metrics().get("ensembles_operator_orphaned_pods") == 1, "one orphan")

    use_nodes(1)
    before = serve(space)
    address = space.items("services", "e")[0]["spec"]["clusterIP"]
    orphan()
    assert uids(serve(space)) == uids(before)
    orphan()
    assert not uids(serve(space, restartedAt="1")) & uids(before)
    assert space.items("services", "e")[0]["spec"]["clusterIP"] == address

    space.delete("e")
    wait_for(lambda: not any(space.made("e").values()), "garbage collection of the adopted objects", 30)


def test_operator_exports_readiness_of_ensembles_without_pods(space: Space, operator: Operator) -> None:
    def gauges(name: str) -> tuple[float | None, ...]:
        found, labels = operator.metrics(), f'{{ensemble="{name}",namespace="{space.namespace}"}}'
        kinds = ("ready", "desired_replicas", "waiting")
        return tuple(found.get(f"ensembles_operator_ensemble_{kind}{labels}") for kind in kinds)

    space.apply("up", **ONE)
    space.apply("nowhere", **ONE, placement={"nodeSelector": {"no": "node"}})
    space.apply("paused", **ONE, suspend=True)
    expected = {"up": (1, 1, 0), "nowhere": (0, 1, 1), "paused": (0, 0, 0)}
    wait_for(lambda: {name: gauges(name) for name in expected} == expected, "the gauges")
    space.delete("nowhere")
    wait_for(lambda: gauges("nowhere") == (None, None, None), "no series of a deleted ensemble")


def test_service_ports_follow_the_pods_that_serve(space: Space) -> None:
    def ports() -> dict[str, tuple[int, str]]:
        return {p["name"]: (p["port"], p["appProtocol"]) for p in space.items("services", "e")[0]["spec"]["ports"]}

    serve(space)
    before, serving = ports(), {"grpcPort": 9001, "tls": {"secretName": "tls"}}
    space.apply("e", **ONE, serving=serving, placement=WRONG)
    space.wait("e", "Degraded")
    assert ports() == before and space.status("e")["endpoints"][0].startswith("http://")
    serve(space, serving=serving)
    assert ports() == {"http": (8000, "https"), "grpc": (9001, "https")}


def test_service_type_and_annotations_change_without_a_restart(space: Space) -> None:
    before = serve(space)
    for settings in ({"type": "LoadBalancer", "annotations": {"example.com/internal": "true"}}, {}):
        assert uids(serve(space, **({"service": settings} if settings else {}))) == uids(before)
        (service,) = space.items("services", "e")
        assert service["spec"]["type"] == settings.get("type", "ClusterIP")
        assert ("example.com/internal" in service["metadata"]["annotations"]) == bool(settings)
