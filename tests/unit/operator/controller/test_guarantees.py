"""The guarantees of the operator's design page hold after every step of a random history."""

from __future__ import annotations

import logging
from contextlib import ExitStack

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from ensemble_operator.manifests import labels
from ensemble_operator.manifests.revision import SERVED_ANNOTATION
from support.sample_objects import Body
from support.simulated_cluster import (
    BROKEN_TAG,
    CRASHING,
    GOOD,
    OTHER,
    TOO_LARGE,
    UNPROFILED,
    SimulatedCluster,
    get_image,
    get_key,
    get_model,
    is_available,
)

WEB = "web"
"""The namespace of the ensemble under test."""
RIVAL = "rival"
"""The namespace of an ensemble with a higher PriorityClass, and with more replicas than its quota allows."""
NEEDED_FOR_PODS = {"Pod", "ConfigMap", "ResourceClaimTemplate"}
KINDS = sorted({*NEEDED_FOR_PODS, "Service", "PodDisruptionBudget", "ControllerRevision", "InferenceEnsemble"})
POSITIONS = st.integers(0, 5)


class UnexpectedErrors(logging.Handler):
    """Collects the exceptions that the operator logs and survives."""

    def __init__(self, found: list[str]) -> None:
        super().__init__(logging.ERROR)
        self.found = found

    def emit(self, record: logging.LogRecord) -> None:
        self.found.append(self.format(record))


def count_replicas(pods: list[Body]) -> int:
    return len({pod["metadata"]["labels"][labels.COPY] for pod in pods})


class OnCall(RuleBasedStateMachine):
    """Each rule changes the cluster. The invariant then lets the operator react, and checks what it did."""

    def __init__(self) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        self.violations: list[str] = []
        self.restarts = 0
        self.known_pods: set[str] = set()
        self.served_models: set[str] = set()
        self.served_images: dict[str, str] = {}
        """The image of the last pod revision whose replicas were all ready."""

    @initialize(
        dra=st.booleans(),
        replicas=st.integers(2, 4),
        spare=st.integers(0, 1),
        competitors=st.integers(0, 3),
        max_unavailable=st.sampled_from([1, None, 0, 2]),
        in_place=st.booleans(),
        rival_quota=st.none() | st.integers(0, 1),
    )
    def deploy(self, dra, replicas, spare, competitors, max_unavailable, in_place, rival_quota):
        self.cluster = SimulatedCluster(replicas + spare, dra=dra)
        self.cleanup.enter_context(self.cluster.simulate_time())
        handler = UnexpectedErrors(self.violations)
        logging.getLogger("ensemble_operator").addHandler(handler)
        self.cleanup.callback(logging.getLogger("ensemble_operator").removeHandler, handler)
        self.cluster.api.on_removal = self.check_removal
        self.max_unavailable = max_unavailable
        self.cluster.add_ensemble(WEB, replicas=replicas)
        self.cluster.edit(WEB, rollout={"maxUnavailable": max_unavailable, "inPlace": in_place})
        self.cluster.run_until_quiet()
        for _ in range(competitors):
            self.cluster.add_competitor()
        if rival_quota is not None:
            self.add_rival(rival_quota)

    def teardown(self) -> None:
        self.cleanup.close()

    @property
    def desired(self) -> int:
        return self.cluster.get_ensemble(WEB)["spec"]["replicas"]

    @rule(model=st.sampled_from([OTHER, UNPROFILED, TOO_LARGE, CRASHING, GOOD]))
    def change_model(self, model):
        self.cluster.edit(WEB, model=model)

    @rule(weight=st.sampled_from([-1.0, 2.0, 1.0]))
    def change_weight(self, weight):
        """A negative weight makes the spec invalid."""
        self.cluster.edit(WEB, weight=weight)

    @rule()
    def restart_pods(self):
        self.restarts += 1
        self.cluster.edit(WEB, restartedAt=str(self.restarts))

    @rule(replicas=st.integers(1, 5))
    def scale(self, replicas):
        self.cluster.edit(WEB, replicas=replicas)

    @precondition(lambda self: self.cluster.list_pods(WEB))
    @rule(position=POSITIONS, is_graceful=st.booleans())
    def lose_pod(self, position, is_graceful):
        pods = self.cluster.list_pods(WEB)
        pod = pods[position % len(pods)]
        if is_graceful:
            self.cluster.api.terminate(pod)
        else:
            self.cluster.remove_pod(get_key(pod))

    @rule()
    def add_competitor(self):
        self.cluster.add_competitor()

    @rule()
    def finish_competitors(self):
        for pod in self.cluster.api.list_objects("Pod", "batch"):
            self.cluster.remove_pod(get_key(pod))

    @precondition(lambda self: RIVAL not in self.cluster.quotas)
    @rule(quota=st.integers(0, 2))
    def add_rival(self, quota):
        self.cluster.set_quota(RIVAL, quota)
        self.cluster.add_ensemble(
            RIVAL, replicas=4, preemption="LowerPriority", placement={"priorityClassName": "high"}
        )

    @rule(kinds=st.sets(st.sampled_from(KINDS), max_size=2))
    def reject_writes(self, kinds):
        if self.cluster.api.rejected_kinds - kinds:
            self.cluster.api.seconds += 301  # the longest backoff
        self.cluster.api.rejected_kinds = kinds

    @rule(position=POSITIONS, action=st.sampled_from(["drain", "cordon", "uncordon"]))
    def maintain_node(self, position, action):
        nodes = self.cluster.api.list_objects("Node")
        node = nodes[position % len(nodes)]
        self.cluster.api.update(node, {"spec": {"unschedulable": action != "uncordon"}})
        for pod in self.cluster.api.list_objects("Pod"):
            if action == "drain" and pod["spec"].get("nodeName") == node["metadata"]["name"]:
                self.cluster.api.terminate(pod)

    @rule(rounds=st.integers(0, 3), with_update=st.booleans())
    def restart_operator(self, rounds, with_update):
        """Restart it, possibly in the first rounds of a rolling update."""
        if with_update:
            self.restart_pods()
        for _ in range(rounds):
            self.cluster.run_round()
        self.cluster.restart_operator()

    @rule(tag=st.sampled_from([BROKEN_TAG, "2", "1"]), is_automatic=st.booleans())
    def change_default_image(self, tag, is_automatic):
        """Guarantee 6: a new default image alone replaces no pod."""
        is_settled = self.is_settled()
        before = {pod["metadata"]["uid"] for pod in self.cluster.list_pods(WEB)}
        self.cluster.upgrade_operator(tag, upgrade_runtimes=is_automatic)
        if is_settled and not is_automatic and RIVAL not in self.cluster.quotas:
            self.cluster.run_until_quiet(start_pods=False)
            after = {pod["metadata"]["uid"] for pod in self.cluster.list_pods(WEB)}
            assert before <= after, "guarantee 6: a new default image has replaced a pod"

    @rule()
    def start_pods(self):
        self.cluster.start_pods()

    @rule()
    def pass_progress_deadline(self):
        self.cluster.api.seconds += 901

    def is_settled(self) -> bool:
        """Return whether all replicas serve the desired spec, and nothing calls for other pods."""
        is_cordoned = any(node.get("spec", {}).get("unschedulable") for node in self.cluster.api.list_objects("Node"))
        is_up_to_date = self.cluster.get_condition(WEB, "UpToDate")["status"] == "True"
        return is_up_to_date and not is_cordoned and not self.cluster.api.rejected_kinds

    def check_images(self) -> None:
        """Guarantee 6: the pods of a revision have one image, and return with it once the revision has served."""
        images = dict(self.served_images)
        for pod in self.cluster.list_pods(WEB):
            expected = images.setdefault(pod["metadata"]["labels"][labels.REVISION], get_image(pod))
            assert get_image(pod) == expected, "guarantee 6: a pod has another image than its revision"
        stored = self.cluster.api.list_objects("ControllerRevision", WEB)
        served = [body for body in stored if SERVED_ANNOTATION in body["metadata"]["annotations"]]
        revision = max(served, key=lambda body: body["revision"])["metadata"]["labels"][labels.REVISION]
        self.served_images = {revision: images[revision]} if revision in images else {}

    def check_removal(self, verb: str, pod: Body) -> None:
        if verb == "evict":
            self.check_preemption()
        elif pod["metadata"]["namespace"] == WEB:
            self.check_availability(pod)

    def check_availability(self, deleted: Body) -> None:
        """Guarantee 1: no deletion takes availability below the desired replicas minus `maxUnavailable`."""
        available = [pod for pod in self.cluster.list_pods(WEB) if is_available(pod)]
        left = count_replicas([pod for pod in available if pod is not deleted])
        limit = max(1, self.desired // 4) if self.max_unavailable is None else self.max_unavailable
        if left < count_replicas(available) and left < self.desired - limit:
            self.violations.append(f"guarantee 1: {left} of {self.desired} replicas left, maxUnavailable is {limit}")

    def check_preemption(self) -> None:
        """Guarantee 4: nothing is evicted for a pod that the quota would reject."""
        if len(self.cluster.list_pods(RIVAL)) >= self.cluster.quotas[RIVAL]:
            self.violations.append("guarantee 4: a pod was evicted for a namespace without quota")

    def check_quota(self) -> None:
        """Guarantee 4: no pod holds a GPU beyond the quota."""
        pods = len(self.cluster.list_pods(RIVAL))
        assert pods <= self.cluster.quotas.get(RIVAL, 0), f"guarantee 4: {pods} pods exceed the quota"

    def check_repair(self) -> None:
        """Guarantee 3: no replica lacks a pod while a GPU is idle, even if the spec cannot be served."""
        pods = self.cluster.list_pods(WEB)
        is_rival_waiting = len(self.cluster.list_pods(RIVAL)) < self.cluster.quotas.get(RIVAL, 0)
        can_create = not self.cluster.api.rejected_kinds & NEEDED_FOR_PODS
        if can_create and self.cluster.list_idle_nodes() and not is_rival_waiting:
            assert count_replicas(pods) >= self.desired, "guarantee 3: a replica has no pod, and a GPU is idle"
        (member,) = self.cluster.get_ensemble(WEB)["spec"]["members"]
        if member.get("weight", 1) < 0 or member["model"]["sha256"] == TOO_LARGE:
            new_models = {get_model(pod) for pod in pods if pod["metadata"]["uid"] not in self.known_pods}
            assert new_models <= self.served_models, "guarantee 3: a new pod has a model that has never served"
        self.known_pods = {pod["metadata"]["uid"] for pod in pods}
        self.served_models |= {get_model(pod) for pod in pods if is_available(pod)}

    @invariant()
    def guarantees_hold(self):
        self.cluster.run_until_quiet(start_pods=False)
        assert not self.violations
        self.check_quota()
        self.check_repair()
        self.check_images()


TestOnCall = pytest.mark.lengthy(OnCall.TestCase)
TestOnCall.settings = settings(
    max_examples=max(1, settings.default.max_examples // 5),
    stateful_step_count=15,
    phases=(Phase.reuse, Phase.generate),  # shrinking takes minutes, and a history this short is readable
    suppress_health_check=list(HealthCheck),
)
