"""The table of nodes that an ensemble avoids, and the symptoms that fill it."""

from dataclasses import replace

import pytest

from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.kube.records import ContainerExit, ManagedPod
from ensemble_operator.controller.scheduler.node_faults import NodeFaults
from ensemble_operator.controller.scheduler.symptoms import diagnose_overdue
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_runtime.config import DeviceKind

ON_X = labels.annotate_devices([Device("gpu0", "x", DeviceKind.GPU, "big", 1)], [])
X = ("e", "x")


def pod(uid="p", problem="Unschedulable: 0/3 nodes are available", node="", phase="Pending", component="shard"):
    marks = {labels.COMPONENT: component} | ({labels.REVISION: "new"} if component == "shard" else {})
    return ManagedPod(uid, "", "e", marks, ON_X, node, "", phase, False, False, problem, None, done=phase == "Failed")


def test_unschedulable_pod_counts_after_a_grace_period_and_expires():
    faults = NodeFaults()
    assert faults.update([pod()], 0.0) == {}, "what is in its way may be about to go"
    assert faults.next_due() == 5.0
    for now in (5.0, 4000.0):
        assert faults.update([pod()], now)[X].is_rejection

    assert faults.update([], 4001.0).keys() == {X} and faults.next_due() == 4121.0
    assert faults.update([], 4121.0) == {}


def test_node_that_admits_the_pod_after_all_is_not_avoided():
    faults = NodeFaults()
    faults.update([pod()], 0.0)
    assert faults.update([pod()], 5.0)

    assert faults.update([pod(problem=None, node="x")], 6.0) == {}


def test_repeated_rejection_doubles_the_backoff():
    faults = NodeFaults()
    for start, uid in ((0.0, "a"), (200.0, "b")):
        faults.update([pod(uid)], start)
        faults.update([pod(uid)], start + 5)
        faults.update([], start + 5)
    assert faults.update([], 205.0 + 239) and not faults.update([], 205.0 + 240)


@pytest.mark.parametrize(
    ("problem", "is_rejection"),
    [("TopologyAffinityError", True), ("UnexpectedAdmissionError", True), ("OutOfpods", True), ("Evicted", False)],
)
def test_pod_that_has_ended_counts_at_once(problem, is_rejection):
    fault = NodeFaults().update([pod(problem=problem, node="x", phase="Failed")], 0.0)[X]

    assert (fault.is_rejection, fault.reason) == (is_rejection, None)


def test_pod_that_cannot_pull_waits_for_its_deadline_and_blames_no_node():
    faults = NodeFaults()
    waiting = pod(problem="ErrImagePull: no such image", node="x")
    assert not faults.update([waiting], 0.0) and not faults.update([waiting], 4000.0)

    faults.observe(waiting, diagnose_overdue(waiting, is_known_to_work=True), 4000.0)

    assert faults.update([waiting], 4001.0)[X].reason is None


@pytest.mark.parametrize(
    ("problem", "ended"), [("CreateContainerError", None), ("CrashLoopBackOff", ContainerExit("runtime", 128, "hook"))]
)
def test_start_error_counts_after_one_more_attempt(problem, ended):
    faults = NodeFaults()
    failing = replace(pod(problem=problem, node="x"), ended=ended)

    assert not faults.update([failing], 0.0)
    assert faults.update([failing], 15.0)[X].reason is FaultReason.START_ERROR


def test_unschedulable_profiling_pod_counts_too():
    faults = NodeFaults()
    faults.update([pod(component="profiler")], 0.0)

    assert faults.update([pod(component="profiler")], 9.0).keys() == {X}


def test_admission_failure_between_updates_counts_once():
    failed = pod(problem="OutOfpods", node="y", phase="Failed")
    faults = NodeFaults()
    faults.observe_ended([failed, pod("unschedulable")], 0.0)
    faults.update([failed], 1.0)
    faults.observe_ended([failed], 2.0)
    faults.update([], 3.0)

    assert faults.update([], 122.0).keys() == {("e", "y")}
    assert faults.update([], 123.0) == {}


def test_rejection_does_not_shorten_the_entry_of_a_failure():
    faults = NodeFaults()
    faults.update([replace(pod(problem="CrashLoopBackOff", node="x"), device_failures=2)], 0.0)
    faults.update([pod("second", problem="OutOfpods", node="x", phase="Failed")], 1.0)
    faults.update([], 2.0)

    assert faults.update([], 1000.0)[X].reason is FaultReason.DEVICE_FAILURE


def test_revision_takes_its_faults_with_it():
    faults = NodeFaults()
    faults.update([pod(problem="Error", node="x", phase="Failed")], 0.0)

    assert not faults.retain_revisions("e", ["x"], {"old", "new"}) and faults.update([], 1.0)
    assert faults.retain_revisions("e", ["x"], {"old"}) and not faults.update([], 2.0)


def test_pod_that_still_fails_keeps_its_node_avoided_when_another_recovers():
    faults = NodeFaults()
    first, second = (replace(pod(uid, "CrashLoopBackOff", "x"), device_failures=2) for uid in "ab")
    faults.update([first, second], 0.0)

    recovered = replace(second, ready=True, problem=None, device_failures=0)
    faults.update([first, recovered], 1.0)

    assert faults.update([first, recovered], 2.0)[X].pods == {"a"}


def test_failed_scale_up_counts_after_the_pool_timeout():
    slot = Device("gpu10000", "a100/1", DeviceKind.GPU, "big", 1, awaits=(("pool", "a100"),))
    waiting = replace(pod(), annotations=labels.annotate_devices([slot], []))
    faults = NodeFaults(600.0)
    assert faults.update([waiting], 0.0) == {}
    assert faults.next_due() == 600.0
    assert faults.update([waiting], 599.0) == {}
    assert faults.update([waiting], 600.0).keys() == {("e", "a100/*")}
