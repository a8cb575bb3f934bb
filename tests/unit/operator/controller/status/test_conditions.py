import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ensemble_operator.api.status import EnsembleStatus
from ensemble_operator.controller.decision import (
    Blocker,
    BlockReason,
    Decision,
    DeviceSupply,
    MissingProfile,
    Outcome,
    PlacementDecision,
    ProfilingDecision,
    Rollback,
    RolloutDecision,
    Shortage,
)
from ensemble_operator.controller.kube.records import ContainerExit, EnsembleRecord, ManagedPod, parse_record
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.rollout.diff import Changes, ObservedObjects
from ensemble_operator.controller.rollout.strategy import RolloutStep
from ensemble_operator.controller.status.conditions import RuntimeStats, StatusInput, compute_status
from ensemble_operator.controller.status.events import events_for_transitions
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.usage import MANAGED_BY, MANAGER
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.revision import RolloutFailure
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.planner import Plan, PlanMember, Problem
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import VerificationError
from ensemblectl.cli.commands.inspection import show_status
from ensemblectl.cli.output import OutputFormat

DIGEST = "a" * 64
GPU = Device("gpu0", "node", DeviceKind.GPU, "T4", 2**34, source="Labels")
SPEC = {
    "members": [{"name": "a", "model": {"uri": "https://m/a.onnx", "format": "ONNX", "sha256": DIGEST}}],
    "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
    "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
}
TABLE = SPEC["inputs"][0] | {"columns": ["a", "b", "c", "d"]}
RECORD = EnsembleRecord("u", "n", "digits", "t", 3, False, json.dumps(SPEC), "{}")
NOW, LATER = "2026-01-01T00:00:00Z", "2026-01-01T00:01:00Z"


def ensemble():
    from ensemble_operator.api.ensemble import InferenceEnsemble

    return InferenceEnsemble.model_validate(RECORD.manifest())


def plan():
    profile = Profile(DIGEST, "T4", "FP32", (Point(8, 0.01, 2**30),))
    problem = Problem((GPU,), (PlanMember("a", {"T4": profile}),))
    return Plan(problem, ((8,),), ((1.0,),), ((1.0,),), 812.34567, 812.4, 400.0, "gpu0", "a")


def build_decision(plans=None, revision="r", rollback=None, missing=(), blocked=None, **shortage):
    return Decision(
        Outcome.FREEZE if blocked else Outcome.SERVE,
        blocked and Blocker(blocked, "spec.x: wrong"),
        rollout=RolloutDecision({"a": DIGEST}, revision, rollback=rollback),
        profiling=ProfilingDecision(missing=missing),
        placement=PlacementDecision({0: plan()} if plans is None else plans),
        shortage=Shortage(supply=DeviceSupply(2, 1, ("Labels",)), **shortage),
    )


DECISION = build_decision()


def pods(ready=True, problem=None, ended=None):
    made = build_replica_objects(ensemble(), "u", 0, plan(), {"a": DIGEST}, PodSettings("onnx", "full"))
    meta = made[-1]["metadata"]
    labels = {**meta["labels"], "ensembles.dev/revision": "r"}
    own = ManagedPod(
        "p", "t", "u", labels, meta["annotations"], "node", "10.0.0.1", "Running", ready, False, problem, ended
    )
    from ensemble_operator.controller.rollout.diff import desired_pod_sets

    (name,) = desired_pod_sets(ensemble(), DECISION, {}, ())[0].pods
    return {name: own}


def view(decision=DECISION, there=None, ready=1, **rest):
    there = ObservedObjects(pods() if there is None else there, {})
    return StatusInput(
        RECORD, ensemble(), decision, there, Changes(steps=RolloutStep(serving="r", ready_replicas=ready)), **rest
    )


def conditions(written):
    return {c["type"]: (c["status"], c["reason"]) for c in written["conditions"]}


@pytest.mark.parametrize(
    ("rate", "says", "expected"),
    [
        (29_000, {}, None),
        (29_000, {"inputs": [TABLE]}, "1 gateway can read about 13,889 rows/s as JSON records; set serving.gateways"),
        (29_000, {"inputs": [TABLE], "objective": {"requestRows": 8}}, None),
        (5_000, {"serving": {"grpcPort": 8001}}, "1 gateway can read about 1,250 rows/s over gRPC; set serving"),
        (100_000, {}, "1 gateway can read about 30,000 rows/s; set serving.gateways to 4, each with its own core"),
        (100_000, {"serving": {"gateways": 4}}, None),
        (100_000, {"objective": {"requestRows": 8}}, None),
        (10**7, {"serving": {"gateways": 2}}, "2 gateways can read about 60,000 rows/s; use larger requests"),
    ],
)
def test_gateway_bottleneck_is_reported(rate, says, expected):
    asked = type(ensemble()).model_validate(RECORD.manifest() | {"spec": SPEC | says})
    quick = build_decision(plans={0: replace(plan(), rate=rate)})
    written = compute_status(replace(view(quick), ensemble=asked), {}, NOW)

    device, _, gateway = written["bottleneck"].partition("; the gateway is the bottleneck for requests of 1 row: ")
    assert device == "gpu0: a"
    assert gateway.startswith(expected) if expected else not gateway


def test_healthy_ensemble_status():
    written = compute_status(view(), {}, NOW)

    assert conditions(written) == {
        "Accepted": ("True", "Valid"),
        "Profiled": ("True", "Measured"),
        "Planned": ("True", "Planned"),
        "Progressing": ("False", "Complete"),
        "Ready": ("True", "Serving"),
        "Degraded": ("False", "AsPlanned"),
        "Suspended": ("False", "Serving"),
        "UpToDate": ("True", "AsAskedFor"),
    }
    assert "reason" not in written and written["members"] == "1/1" and written["rate"] == 812.3
    (row,) = written["matrix"]
    assert row == {
        "node": "node",
        "device": "gpu0",
        "type": "T4",
        "source": "Labels",
        "cells": [{"member": "a", "batchSize": 8}],
    }
    EnsembleStatus.model_validate(written)


def test_ready_generation_advances_only_when_the_edit_serves():
    before = compute_status(view(), {}, NOW)
    edited = replace(RECORD, generation=4)
    new = build_decision(revision="s")

    def generation(decision, serving="r"):
        now = StatusInput(
            edited,
            ensemble(),
            decision,
            ObservedObjects(pods(), {}),
            Changes(steps=RolloutStep(serving=serving, ready_replicas=1)),
        )
        (ready,) = (c for c in compute_status(now, before, LATER)["conditions"] if c["type"] == "Ready")
        assert ready["status"] == "True"
        return ready["observedGeneration"]

    assert generation(new) == 3, "the old serves on"
    assert generation(build_decision(rollback=Rollback("e", RolloutFailure("h", "late")))) == 3, "it was rolled back"
    assert generation(build_decision({}, None, blocked=BlockReason.WAITING)) == 3
    assert generation(DECISION) == 4, "no pod has noticed the edit"


def test_gpu_uuid_and_observed_rate_are_reported():
    (name,) = pods()
    written = compute_status(view(observed=RuntimeStats({(name, "gpu0"): "GPU-7"}, 512.0)), {}, NOW)

    assert written["matrix"][0]["uuid"] == "GPU-7" and written["observedRate"] == 512.0


def test_engines_are_reported_and_shown(capsys):
    (name,) = pods()
    engines = {"engines": ["reference"], "demotedEngines": ["onnx.stream.eager"]}
    written = compute_status(view(observed=RuntimeStats(engines={(name, "a@gpu0"): engines})), {}, NOW)

    assert written["matrix"][0]["cells"] == [{"member": "a", "batchSize": 8, **engines}]
    EnsembleStatus.model_validate(written)
    body = {"metadata": {"namespace": "n", "name": "e"}, "spec": {}, "status": written}
    show_status(SimpleNamespace(ensembles=lambda _: [body]), "e", OutputFormat.TABLE)
    assert "a (batch 8, reference, demoted onnx.stream.eager)" in capsys.readouterr().out


def test_integral_rates_are_written_as_integers():
    """Go serializes 1234.0 as 1234, and statuses are compared as text."""
    fast = build_decision(plans={0: replace(plan(), rate=1234.4)})
    written = json.dumps(compute_status(view(fast, observed=RuntimeStats({}, 512.0)), {}, NOW))

    assert '"rate": 1234,' in written and '"observedRate": 512,' in written


def test_transition_times_change_only_with_the_status():
    first = compute_status(view(), {}, NOW)
    assert compute_status(view(), first, LATER) == first

    turned = compute_status(view(there=pods(ready=False), ready=0), first, LATER)
    times = {c["type"]: c["lastTransitionTime"] for c in turned["conditions"]}
    assert times["Ready"] == LATER and times["Accepted"] == NOW
    assert [n.reason for n in events_for_transitions(first, turned)] == ["Starting", "NotReady"]
    assert events_for_transitions(first, first) == []


def test_status_respects_the_crd_size_limits():
    many = dict.fromkeys(range(5000), plan())
    written = compute_status(view(build_decision(plans=many, message="no" * 5000)), {}, NOW)

    assert len(written["matrix"]) == 4096
    assert all(len(c["message"]) <= 4096 for c in written["conditions"])


@pytest.mark.parametrize(
    ("decision", "condition", "expected"),
    [
        (build_decision({}, None, blocked=BlockReason.INVALID), "Accepted", ("False", "Invalid")),
        (build_decision(plans={}, message="needs 2 devices"), "Planned", ("False", "DoesNotFit")),
        (build_decision(plans={}, message="no", preempted_by="n/o"), "Planned", ("False", "Preempted")),
        (build_decision(plans={}, blocked=BlockReason.NO_CAPACITY), "Planned", ("False", "UpgradeBlocked")),
        (build_decision({}, None, blocked=BlockReason.WAITING), "Planned", ("Unknown", "Waiting")),
        (Decision(Outcome.SUSPEND), "Suspended", ("True", "Suspended")),
        (
            build_decision(
                plans={}, blocked=BlockReason.WAITING, missing=(MissingProfile((DIGEST, "T4", "FP32", None), "a", GPU),)
            ),
            "Profiled",
            ("False", "Profiling"),
        ),
        (
            build_decision(plans={}, missing=(MissingProfile((DIGEST, "T4", "FP32", None), "a", None),)),
            "Profiled",
            ("False", "NoDeviceToMeasureOn"),
        ),
        (
            build_decision(plans={}, missing=(MissingProfile((DIGEST, "T4", "FP32", None), "a", None, "404"),)),
            "Profiled",
            ("False", "ProfilingFailed"),
        ),
        (
            build_decision(
                plans={},
                missing=(MissingProfile((DIGEST, "T4", "FP32", None), "a", GPU, problem="ErrImagePull: no"),),
            ),
            "Profiled",
            ("False", "ErrImagePull"),
        ),
    ],
)
def test_unhealthy_condition_sets_the_reason(decision, condition, expected):
    written = compute_status(view(decision, there={}, ready=0), {}, NOW)

    assert conditions(written)[condition] == expected
    assert written["reason"] == expected[1]
    EnsembleStatus.model_validate(written)


def test_last_failure_outlives_the_pod():
    failing = pods(
        ready=False, problem="CrashLoopBackOff: back-off", ended=ContainerExit("runtime", 70, "does not fit")
    )
    written = compute_status(view(there=failing, ready=0), {}, NOW)

    (name,) = failing
    assert conditions(written)["Degraded"] == ("True", "CrashLoopBackOff")
    assert written["lastFailure"] == {"pod": name, "container": "runtime", "exitCode": 70, "message": "does not fit"}
    assert compute_status(view(), written, LATER)["lastFailure"] == written["lastFailure"]


def test_stuck_profiling_pod_is_named_with_its_problem():
    missing = (
        MissingProfile((DIGEST, "T4", "FP32", None), "a", GPU, problem="ErrImagePull: no such host", pod="profile-x"),
    )
    written = compute_status(view(build_decision(plans={}, missing=missing), there={}, ready=0), {}, NOW)

    (profiled,) = (c for c in written["conditions"] if c["type"] == "Profiled")
    assert profiled["message"].startswith("pod profile-x, ")
    assert " a on T4: ErrImagePull: no such host; check the image name" in profiled["message"]


def test_profiling_that_waits_for_a_scale_up_reports_awaiting_nodes():
    missing = (MissingProfile((DIGEST, "T4", "FP32", None), "a", GPU, measuring=True, awaited_pool="t4"),)
    written = compute_status(
        view(build_decision(plans={}, missing=missing, blocked=BlockReason.WAITING), there={}, ready=0), {}, NOW
    )

    assert conditions(written)["Profiled"] == ("False", "AwaitingNodes")
    assert conditions(written)["Progressing"] == ("True", "AwaitingNodes")


def test_frozen_ensemble_keeps_its_plan_fields():
    before = compute_status(view(), {}, NOW)
    after = compute_status(view(build_decision({}, None, blocked=BlockReason.INVALID)), before, LATER)

    assert {k: after[k] for k in ("plan", "rate", "matrix", "members")} == {
        k: before[k] for k in ("plan", "rate", "matrix", "members")
    }


def test_stopped_merging_sets_a_condition_and_an_event():
    before = compute_status(view(), {}, NOW)
    stopped = compute_status(view(observed=RuntimeStats(has_stopped_merging=True)), before, LATER)
    assert conditions(stopped)["MergingStopped"] == ("True", "RowsInteract")
    (event,) = events_for_transitions(before, stopped)
    assert (event.type, event.reason) == ("Warning", "RowsInteract")


def test_drifted_cascade_sets_a_condition_and_an_event():
    before = compute_status(view(), {}, NOW)
    drifted = compute_status(view(observed=RuntimeStats(drifted=True)), before, LATER)
    assert conditions(drifted)["Drifted"] == ("True", "AgreementLost")
    assert [(event.type, event.reason) for event in events_for_transitions(before, drifted)] == [
        ("Warning", "AgreementLost")
    ]
    assert "Drifted" not in conditions(compute_status(view(), drifted, LATER))


def test_failed_verification_names_the_member_and_the_device():
    message = "member 'a' on gpu0 (T4, GPU-0e3f) does not match its outputs on a CPU: output 'y' differs"
    container = {
        "name": "runtime",
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"exitCode": VerificationError.exit_code, "message": message}},
    }
    metadata = {"uid": "u", "name": "p", "namespace": "n", "creationTimestamp": "t", "labels": {MANAGED_BY: MANAGER}}
    body = {"metadata": metadata, "spec": {"nodeName": "node"}, "status": {"containerStatuses": [container]}}
    failing = pods(ready=False, problem=parse_record(PODS, body).own.problem)

    written = compute_status(view(there=failing, ready=0), {}, NOW)

    (degraded,) = (condition for condition in written["conditions"] if condition["type"] == "Degraded")
    assert (degraded["status"], degraded["reason"]) == ("True", "VerificationFailed")
    assert degraded["message"].endswith(message)
