"""Follows each remedy that names a field or a Helm value, with the real operator, API server and scheduler.

A case causes the fault, waits for its reason, and changes the field. Simulated pods become ready whatever they contain,
so the cases of a kubelet's faults also check that the change has reached the new pod.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic.alias_generators import to_snake

from ensemble_operator.api.remedies import REMEDIES
from support.testbed.client import Manifest
from support.testbed.kwok import gpu_node
from support.testbed.operating import Operator, Space, is_ready
from support.testbed.processes import wait_for
from support.testbed.reported_load import ReportedLoad, report_load

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("remedy-small", count=1), gpu_node("remedy-large", count=2))
SETTINGS = {"allow_custom_code": "true"}
ONE = {"kinds": ["GPU"], "max": 1}
ON_SMALL_NODE = {"nodeSelector": {"kubernetes.io/hostname": "remedy-small"}}
FIELD = re.compile(r"\b[a-z]\w*(?:\.\w+)+|\b[a-z]+[A-Z]\w*")
"""A dotted path, or a name in camel case."""


@dataclass
class Incident:
    """The ensemble `e`, and the remedy that is being tried on it."""

    space: Space
    operator: Operator
    load: ReportedLoad
    reason: str
    field: str

    def apply(self, **spec: Any) -> None:
        self.space.apply("e", **{"devices": ONE, "serving": {"metricsPort": self.load.port}} | spec)

    def serve(self, **spec: Any) -> None:
        self.apply(**spec)
        self.space.wait("e", "UpToDate")

    def wait_for_fault(self) -> None:
        wait_for(lambda: self.reason in self._list_reasons(), f"the reason {self.reason}")

    def follow(self, value: object, **spec: Any) -> Manifest:
        """Wait for the fault, merge a value into the remedy's field, and return the spec of a recovered pod."""
        self.wait_for_fault()
        patch: Any = value
        for key in reversed(self.field.split(".")[1:]):
            patch = {key: patch}
        admin = self.space.plane.admin
        admin.merge(admin.path(self.space.ensemble("e")), {"spec": patch | spec})
        return self.wait_for_recovery()

    def wait_for_recovery(self) -> Manifest:
        def has_recovered() -> bool:
            is_healthy = not {self.reason, "NoLoadData"} & self._list_reasons()
            return is_healthy and self.space.is_current("e", "UpToDate") and self.space.is_current("e", "Ready")

        wait_for(has_recovered, f"the recovery from {self.reason}")
        pods = self.space.pods("e")
        assert all(map(is_ready, pods))
        return dict(pods[0]["spec"])

    def fail_container(self, waiting: str, **last_exit: object) -> None:
        """Report a waiting container as a kubelet does."""
        (pod,) = self.space.pods("e")
        (container,) = pod["status"]["containerStatuses"]
        container |= {"ready": False, "started": False, "state": {"waiting": {"reason": waiting}}}
        container["lastState"] = {"terminated": last_exit} if last_exit else {}
        status = {"conditions": [{"type": "Ready", "status": "False"}], "containerStatuses": [container]}
        path = f"/api/v1/namespaces/{self.space.namespace}/pods/{pod['metadata']['name']}/status"
        self.space.plane.admin.merge(path, {"status": status})

    def _list_reasons(self) -> set[str]:
        body = self.space.ensemble("e")
        if "autoscaling" in body["spec"]:
            self.load.redirect_pods(self.space, "e")
        return {condition["reason"] for condition in body.get("status", {}).get("conditions", ())}


Case = Callable[[Incident], None]
CASES: dict[tuple[str, str], Case] = {}
SLOW_REASONS = ("ScalingLimited", "CustomCodeNotAllowed")
"""Their cases wait for several polls of the autoscaler, or restart the operator."""


def covers(reason: str, *fields: str) -> Callable[[Case], Case]:
    def register(case: Case) -> Case:
        CASES.update({(reason, field): case for field in fields})
        return case

    return register


@covers("OOMKilled", "spec.placement.resources")
def request_more_memory(incident: Incident) -> None:
    incident.serve()
    incident.fail_container("CrashLoopBackOff", exitCode=137, reason="OOMKilled")
    pod = incident.follow({"requests": {"memory": "60Gi"}})
    assert {c["resources"]["limits"]["memory"] for c in (*pod["initContainers"], *pod["containers"])} == {"60Gi"}


@covers("ErrImagePull", "spec.placement.imagePullSecrets")
@covers("ImagePullBackOff", "spec.placement.imagePullSecrets")
def set_pull_secret(incident: Incident) -> None:
    incident.apply(placement={"imagePullSecrets": ["wrong"]})
    incident.space.wait("e", "Degraded")
    incident.fail_container(incident.reason)
    assert incident.follow(["registry"])["imagePullSecrets"] == [{"name": "registry"}]


@covers("InvalidImageName", "spec.placement.image")
def correct_image_name(incident: Incident) -> None:
    incident.serve(placement={"image": "team/runtime::1"})
    incident.fail_container(incident.reason)
    assert incident.follow("team/runtime:1")["containers"][0]["image"] == "team/runtime:1"


@covers("RuntimeTooOld", "spec.placement.image")
def name_rebuilt_image(incident: Incident) -> None:
    incident.serve(placement={"image": "team/runtime:1"})
    message = "ensemble-runtime: error: unrecognized arguments: --new-option"
    incident.fail_container("CrashLoopBackOff", exitCode=2, message=message)
    assert incident.follow("team/runtime:2")["containers"][0]["image"] == "team/runtime:2"


@covers("DoesNotFit", "spec.devices")
def allow_more_devices(incident: Incident) -> None:
    incident.space.profiles("a", "b", memory_mib=30 * 1024)
    incident.apply()
    incident.follow({"max": 2})


@covers("DoesNotFit", "spec.placement")
def remove_node_selector(incident: Incident) -> None:
    incident.apply(replicas=2, placement=ON_SMALL_NODE)
    incident.follow({"nodeSelector": None})


@covers("Unschedulable", "spec.placement")
def allow_node_with_disk(incident: Incident) -> None:
    disk = {"ephemeral-storage": "10Gi"}  # only kube-scheduler counts it
    status = {"capacity": disk, "allocatable": disk}
    incident.space.plane.admin.merge("/api/v1/nodes/remedy-large/status", {"status": status})
    incident.apply(placement=ON_SMALL_NODE | {"resources": {"requests": disk}})
    assert incident.follow({"nodeSelector": None})["nodeName"] == "remedy-large"


def preempt(incident: Incident) -> None:
    incident.serve(placement=ON_SMALL_NODE)
    incident.space.apply("rival", devices=ONE, placement=ON_SMALL_NODE, priority=1, preemption="LowerPriority")
    incident.space.wait("rival")


@covers("Preempted", "spec.priority")
def raise_priority(incident: Incident) -> None:
    preempt(incident)
    incident.follow(2, preemption="LowerPriority")


@covers("Preempted", "spec.preemption")
def allow_preemption(incident: Incident) -> None:
    """A higher priority alone takes no device from a running ensemble."""
    preempt(incident)
    incident.apply(placement=ON_SMALL_NODE, priority=2)
    incident.space.wait("e", "Planned", "False")
    incident.follow("LowerPriority")


@covers("Preempted", "spec.placement.priorityClassName")
def raise_priority_class(incident: Incident) -> None:
    plane = incident.space.plane
    classes = {"remedy-high": 10, "remedy-higher": 20}
    for name, value in classes.items():
        plane.kubectl("create", "priorityclass", name, f"--value={value}")
    other = Space(plane, plane.namespace())
    other.profiles("a", "b")
    try:
        incident.serve(placement=ON_SMALL_NODE)
        placement = ON_SMALL_NODE | {"priorityClassName": "remedy-high"}
        other.apply("rival", devices=ONE, placement=placement, preemption="LowerPriority")
        other.wait("rival")
        incident.follow("remedy-higher", preemption="LowerPriority")
    finally:
        other.clear()
        plane.kubectl("delete", "priorityclass", *classes)


@covers("UpgradeBlocked", "spec.rollout")
def allow_unavailable_replica(incident: Incident) -> None:
    incident.serve(placement=ON_SMALL_NODE)
    incident.apply(placement=ON_SMALL_NODE, rollout={"maxUnavailable": 0}, restartedAt="1")
    incident.follow({"maxUnavailable": 1})


@covers("HpaConflict", "spec.autoscaling")
def remove_autoscaling(incident: Incident) -> None:
    target = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "name": "e"}
    hpa = {"scaleTargetRef": target, "maxReplicas": 2}
    incident.space.create("autoscaling/v2", "HorizontalPodAutoscaler", "e", hpa)
    incident.apply(objective={"p99Ms": 250}, autoscaling={"maxDevices": 1})
    incident.follow(None)


RELAXED_SCALING = {"spec.objective.p99Ms": 2000, "spec.autoscaling.maxDevices": 2}


@covers("TargetUnreachable", *RELAXED_SCALING)
def make_target_reachable(incident: Incident) -> None:
    incident.space.profiles("a", "b", seconds=0.05)  # 100 ms on one device, and 50 ms on two
    incident.serve(devices={"kinds": ["GPU"]}, objective={"p99Ms": 1000}, autoscaling={"maxDevices": 1})
    incident.apply(devices={"kinds": ["GPU"]}, objective={"p99Ms": 95}, autoscaling={"maxDevices": 1})
    incident.follow(RELAXED_SCALING[incident.field])


@covers("ScalingLimited", *RELAXED_SCALING)
def allow_more_capacity(incident: Incident) -> None:
    incident.serve(objective={"p99Ms": 15}, autoscaling={"maxDevices": 1})
    rate = 1.1 * incident.space.status("e")["autoscaling"]["capacity"]
    incident.load.rate = rate
    incident.wait_for_fault()
    if incident.field == "spec.autoscaling.maxDevices":
        incident.load.rate = rate / 2  # two pods will share it
    incident.follow(RELAXED_SCALING[incident.field])
    wait_for(lambda: incident.space.status("e")["autoscaling"]["capacity"] > rate, "capacity for the load")


@covers("NoCopies", "spec.replicas")
def add_replica(incident: Incident) -> None:
    incident.apply(replicas=0)
    incident.follow(1)


@covers("Suspended", "spec.suspend")
def resume(incident: Incident) -> None:
    incident.apply(suspend=True)
    incident.follow(False)


@covers("PlanOnly", "spec.mode")
def apply_plan(incident: Incident) -> None:
    incident.apply(mode="PlanOnly")
    incident.follow("Serve")


@covers("CustomCodeNotAllowed", "allowCustomCode", "customCodeNamespaces")
def allow_custom_code(incident: Incident) -> None:
    plane = incident.space.plane
    value = "true" if incident.field == "allowCustomCode" else incident.space.namespace
    incident.operator.program.kill(signal.SIGTERM)
    try:
        incident.apply(placement={"image": "team/runtime:1"})
        with Operator(plane) as strict:
            incident.wait_for_fault()
            strict.program.kill(signal.SIGTERM)  # releases the Lease
        with Operator(plane, **{to_snake(incident.field): value}) as permissive:
            incident.wait_for_recovery()
            permissive.program.kill(signal.SIGTERM)
    finally:
        incident.operator.start()


def test_every_field_of_a_remedy_has_a_case() -> None:
    named = {(reason, field) for reason, remedy in REMEDIES.items() for field in FIELD.findall(remedy)}
    assert named == CASES.keys()


@pytest.mark.parametrize(
    ("reason", "field"), [pytest.param(*key, marks=pytest.mark.slow if key[0] in SLOW_REASONS else ()) for key in CASES]
)
def test_remedy_recovers_the_ensemble(space: Space, operator: Operator, reason: str, field: str) -> None:
    with report_load(0) as load:
        try:
            CASES[reason, field](Incident(space, operator, load, reason, field))
        except TimeoutError as error:
            error.add_note(f"the conditions: {space.status('e').get('conditions')}")
            raise
