"""The objects that a multi-node replica needs besides its pods."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.controller.decision import (
    Decision,
    Outcome,
    PlacementDecision,
    RolloutDecision,
)
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod
from ensemble_operator.controller.rollout.diff import Changes, ObservedObjects, compute_changes
from ensemble_operator.manifests.revision import hash_pod_revision
from ensemble_runtime.config.rollouts.shared_decisions import DECISIONS_VARIABLE
from support.sample_plans import DIGESTS, SETTINGS, UID, cpu, make_ensemble, make_plan_on

ENSEMBLE = make_ensemble()
RECORD = EnsembleRecord(UID, "team", "trio", "2026-01-01T00:00:00Z", 1, False, "{}", "{}")
NOW = datetime(2026, 1, 1, tzinfo=UTC)
CELLS = [("a", "cpu0", "one", 8), ("a", "cpu0", "two", 8)]


def decide_on(last_node: str, there: dict[str, ManagedPod], decisions: dict[str, str] | None = None) -> Changes:
    """Return the changes for one replica whose last member is on `last_node`."""
    devices = [cpu("cpu0", "a"), cpu("cpu0", "b")]
    plan = make_plan_on(devices, [*CELLS, (last_node, "cpu0", "three", 8)])
    decision = Decision(
        rollout=RolloutDecision(DIGESTS, hash_pod_revision(ENSEMBLE.spec, DIGESTS)),
        placement=PlacementDecision({0: plan}),
    )
    observed = ObservedObjects(there, {}, decisions=decisions or {})
    return compute_changes(RECORD, ENSEMBLE, decision, observed, SETTINGS, NOW)


def running(made: Changes) -> dict[str, ManagedPod]:
    """Return the pods of these changes as running pod records."""
    found = {}
    for pod in of_kind(made, "Pod"):
        meta = pod["metadata"]
        found[meta["name"]] = ManagedPod(
            uid=meta["name"],
            created="2026-01-01T00:00:00Z",
            owner=UID,
            labels=meta["labels"],
            annotations=meta["annotations"],
            node="a",
            address="10.0.0.1",
            phase="Running",
            ready=True,
            deleting=False,
            problem=None,
            ended=None,
        )
    return found


def of_kind(made: Changes, kind: str) -> list[dict[str, Any]]:
    return [o for o in made.apply if o["kind"] == kind]


def services(made: Changes) -> set[str]:
    return {o["metadata"]["name"] for o in of_kind(made, "Service")}


def test_new_shards_get_service_policy_and_token() -> None:
    made = decide_on("b", {})
    kinds = [o["kind"] for o in made.apply]
    assert kinds.count("Pod") == 2
    assert kinds.index("Secret") < kinds.index("Pod")
    assert services(made) == {"trio", "trio-shards"}
    (policy,) = of_kind(made, "NetworkPolicy")
    (head,) = (p for p in of_kind(made, "Pod") if p["metadata"]["labels"]["ensembles.dev/role"] == "head")
    (rule,) = policy["spec"]["ingress"]
    (peer,) = rule["from"]
    assert peer["podSelector"]["matchLabels"].items() <= head["metadata"]["labels"].items()
    assert not policy["spec"]["podSelector"]["matchLabels"].items() <= head["metadata"]["labels"].items()


def test_token_is_not_recreated_for_running_shards() -> None:
    made = decide_on("b", running(decide_on("b", {})))
    assert of_kind(made, "Pod") == of_kind(made, "Secret") == []


def test_decisions_reach_new_pods_and_replace_no_running_one() -> None:
    decisions = {"a" * 64: "onnx.cpu.openvino"}
    plain = decide_on("a", {})
    (pod,) = of_kind(decide_on("a", {}, decisions), "Pod")
    variable = pod["spec"]["containers"][0]["env"].pop()
    assert variable == {"name": DECISIONS_VARIABLE, "value": json.dumps(decisions)}
    assert [pod] == of_kind(plain, "Pod")
    later = decide_on("a", running(plain), decisions)
    assert not of_kind(later, "Pod")
    assert not later.remove


def test_single_node_replica_has_no_secret() -> None:
    made = decide_on("a", {})
    assert of_kind(made, "Secret") == of_kind(made, "NetworkPolicy") == []
    assert services(made) == {"trio"}


def test_shard_service_stays_until_the_last_shard_is_deleted() -> None:
    assert services(decide_on("a", running(decide_on("b", {})))) == {"trio", "trio-shards"}


def test_frozen_ensemble_is_due_when_its_terminating_pod_becomes_stuck() -> None:
    ((name, pod),) = running(decide_on("a", {})).items()
    pods = {name: replace(pod, deleting=True, deletion=(NOW.timestamp(), NOW.timestamp() + 30))}
    made = compute_changes(RECORD, ENSEMBLE, Decision(Outcome.FREEZE), ObservedObjects(pods, {}), SETTINGS, NOW)
    assert made.due == 90
