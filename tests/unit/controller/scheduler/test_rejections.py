"""Tracking of nodes that reject pods."""

import dataclasses

from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.scheduler.rejections import NodeRejections
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_runtime.config import DeviceKind

ON_X = labels.annotate_devices([Device("gpu0", "x", DeviceKind.GPU, "big", 1)], [])


def pod(uid="p", problem="Unschedulable: 0/3 nodes are available", node="", phase="Pending", component="shard"):
    marks = {"app.kubernetes.io/component": component}
    return ManagedPod(uid, "", "e", marks, ON_X, node, "", phase, False, False, problem, None)


def test_unschedulable_pod_counts_after_a_grace_period_and_expires():
    rejections = NodeRejections()
    assert rejections.update([pod()], 0.0) == {}, "what is in its way may be about to go"
    assert rejections.next_due() == 5.0
    for now in (5.0, 4000.0):
        assert rejections.update([pod()], now) == {("e", "x"): "Unschedulable: 0/3 nodes are available"}
    late = NodeRejections()
    late.update([pod()], 0.0)
    late.update([pod()], 5.0)
    assert late.update([], 6.0).keys() == {("e", "x")} and late.next_due() == 125.0
    assert late.update([], 125.0) == {}


def test_repeated_rejection_doubles_the_backoff():
    rejections = NodeRejections()
    for start, uid in ((0.0, "a"), (200.0, "b")):
        rejections.update([pod(uid)], start)
        rejections.update([pod(uid)], start + 5)
    assert rejections.update([], 205.0 + 239) and not rejections.update([], 205.0 + 240)


def test_only_kubelet_admission_errors_count_immediately():
    for reason, counts in (
        ("TopologyAffinityError", True),
        ("UnexpectedAdmissionError", True),
        ("OutOfpods", True),
        ("Evicted", False),
        ("Error", False),
    ):
        assert bool(NodeRejections().update([pod(problem=reason, node="x", phase="Failed")], 0.0)) is counts, reason
    assert not NodeRejections().update([pod(problem="ErrImagePull: no such image", node="x")], 9.0)
    measuring = NodeRejections()
    measuring.update([pod(component="profiler")], 0.0)
    assert measuring.update([pod(component="profiler")], 9.0).keys() == {("e", "x")}


def test_admission_failure_between_updates_counts_once():
    failed = pod(problem="OutOfpods", node="y", phase="Failed")
    rejections = NodeRejections()
    rejections.record_admission_failures([failed, pod("unschedulable")], 0.0)
    rejections.update([failed], 1.0)
    rejections.record_admission_failures([failed], 2.0)
    assert rejections.update([], 119.0) == {("e", "y"): "OutOfpods"}
    assert rejections.update([], 120.0) == {}


def test_blocked_surge_expires():
    rejections = NodeRejections()
    for now in (0.0, 60.0):  # reported in every cycle while it lasts
        rejections.block_surge("e", "late", now)
    assert rejections.update([], 119.0) == {("e", ""): "late"} and rejections.next_due() == 120.0
    assert rejections.update([], 120.0) == {}


def test_failed_scale_up_counts_after_the_pool_timeout():
    slot = Device("gpu10000", "a100/1", DeviceKind.GPU, "big", 1, awaits=(("pool", "a100"),))
    waiting = dataclasses.replace(pod(), annotations=labels.annotate_devices([slot], []))
    rejections = NodeRejections(600.0)
    assert rejections.update([waiting], 0.0) == {}
    assert rejections.next_due() == 600.0
    assert rejections.update([waiting], 599.0) == {}
    assert rejections.update([waiting], 600.0).keys() == {("e", "a100/*")}


def test_failed_scale_up_for_a_rollout_blocks_surging():
    slot = Device("gpu10000", "a100/1", DeviceKind.GPU, "big", 1, awaits=(("pool", "a100"),))
    marks = {"app.kubernetes.io/component": "shard", labels.COPY: "0"}
    waiting = dataclasses.replace(pod(), labels=marks, annotations=labels.annotate_devices([slot], []))
    serves = dataclasses.replace(pod("s", problem=None, node="x", phase="Running"), labels=marks, ready=True)
    for replica, facts in (("0", {("e", "a100/*"), ("e", "")}), ("1", {("e", "a100/*")})):
        other = dataclasses.replace(serves, labels=marks | {labels.COPY: replica})
        rejections = NodeRejections(600.0)
        rejections.update([waiting, other], 0.0)
        assert rejections.update([waiting, other], 600.0).keys() == facts
