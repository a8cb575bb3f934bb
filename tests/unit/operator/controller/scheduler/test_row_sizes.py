"""A model is profiled and planned separately for each row size."""

from __future__ import annotations

import math

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.decision import (
    Decision,
)
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.records import EnsembleRecord, parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES, PODS, PROFILES
from ensemble_operator.controller.profiling import ProfilingManager, ProfilingRequest
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.profiles import model_profile_name
from ensemble_runtime.util.termination_message import pack
from support.sample_objects import A100, IMAGES, Body, cluster_state, ensemble, node, profile

SHORT, LONG = 16, 512
WANT = ("a" * 64, A100, "FP32", None)


def texts(name: str, length: int, created: str = "2026-01-01T00:00:00Z", sizes: tuple[int, ...] = (1, 8)) -> Body:
    """Return an ensemble whose input has `length` tokens."""
    body = ensemble(name, inputs=[{"name": "x", "datatype": "INT64", "shape": [length]}])
    body["spec"]["members"][0]["batchSizes"] = list(sizes)
    body["metadata"]["creationTimestamp"] = created
    return body


def measured(row_bytes: int | None = None, seconds: float = 0.01, sizes: tuple[int, ...] = (1, 8)) -> Body:
    """Return a measured profile. Those of the first release have no row size."""
    body = profile()
    body["metadata"] |= {"labels": {"app.kubernetes.io/managed-by": "ensemble-operator"}}
    body["metadata"]["name"] = model_profile_name(WANT, row_bytes)
    body["spec"]["points"] = [{"batchSize": size, "seconds": seconds, "memoryMib": 1024} for size in sizes]
    body["spec"] |= {"rowBytes": row_bytes} if row_bytes else {}
    return body


def decide(*bodies: Body) -> dict[str, Decision]:
    state = cluster_state(node("node", gpus=4), *bodies)
    decisions = Scheduler(600 * 2**20, {})(state, math.inf)
    return {
        body["metadata"]["name"]: decisions.ensembles["n", body["metadata"]["name"]]
        for body in bodies
        if "Ens" in str(body)
    }


def planned_with(decision: Decision) -> list[float]:
    """Return the batch latencies that a plan is based on."""
    (member,) = decision.placement.plans[0].problem.members
    return [point.seconds for point in member.profiles[A100].points]


def test_profile_of_another_row_size_is_not_used() -> None:
    found = decide(texts("short", SHORT), texts("long", LONG), measured(8 * SHORT))
    assert planned_with(found["short"]) == [0.01, 0.01]
    (missing,) = found["long"].profiling.missing
    assert missing.key == WANT and not found["long"].placement.plans


def test_each_ensemble_uses_the_profile_of_its_row_size() -> None:
    found = decide(texts("short", SHORT), texts("long", LONG), measured(8 * SHORT), measured(8 * LONG, seconds=0.3))
    assert (planned_with(found["short"]), planned_with(found["long"])) == ([0.01, 0.01], [0.3, 0.3])


@pytest.mark.parametrize("length", [SHORT, LONG])
def test_legacy_profile_stays_in_use(length: int) -> None:
    assert planned_with(decide(texts("only", length), measured())["only"]) == [0.01, 0.01]


def test_legacy_profile_applies_to_the_oldest_ensemble() -> None:
    found = decide(texts("later", LONG, "2026-02-01T00:00:00Z"), texts("older", SHORT), measured())
    assert planned_with(found["older"]) == [0.01, 0.01] and found["later"].profiling.missing


def test_sized_profile_replaces_the_legacy_one() -> None:
    """The larger batches timed out in profiling, and the legacy points would make them look fast."""
    found = decide(texts("later", LONG), measured(sizes=(1, 8)), measured(8 * LONG, seconds=0.6, sizes=(1,)))
    assert planned_with(found["later"]) == [0.6]


def test_hand_written_profile_applies_to_any_row_size_unless_set() -> None:
    hand_written = profile()
    assert not decide(texts("short", SHORT), texts("long", LONG), hand_written)["long"].profiling.missing
    hand_written["spec"]["rowBytes"] = 8 * SHORT
    assert decide(texts("short", SHORT), texts("long", LONG), hand_written)["long"].profiling.missing


def stored_profile(one: Body, decision: Decision, *profiles: Body) -> Body:
    """Return the ModelProfile that results from profiling a batch of 64 rows for an ensemble."""
    record = parse_record(ENSEMBLES, one)
    assert isinstance(record, EnsembleRecord)
    waiting = ProfilingRequest(
        record, InferenceEnsemble.model_validate(record.manifest()), decision.rollout.digests, decision.profiling
    )
    cache, profiling = ObjectCache(), ProfilingManager()
    for each in profiles:
        cache.observe(PROFILES, each)
    (pod,) = [body for body in profiling.next_actions([waiting], cache, IMAGES, 0.0).apply if body["kind"] == "Pod"]
    point = {"digest": WANT[0], "deviceType": A100, "precision": "FP32", "batchSize": 64, "seconds": 0.4}
    message = pack([point | {"memoryBytes": 2**30}])
    ended = {"name": "runtime", "state": {"terminated": {"exitCode": 0, "message": message}}}
    pod["metadata"] |= {"uid": "x", "resourceVersion": "1", "creationTimestamp": "2026-01-01T00:00:00Z"}
    cache.observe(PODS, pod | {"status": {"phase": "Succeeded", "containerStatuses": [ended]}})
    (requested,) = profiling.next_actions([waiting], cache, IMAGES, 0.0).store
    (unrequested,) = profiling.next_actions([], cache, IMAGES, 0.0).store
    assert requested[1]["metadata"]["name"] == unrequested[1]["metadata"]["name"], "with or without a waiting ensemble"
    return requested[1]


def test_new_profile_records_its_row_size_and_keeps_matching_points() -> None:
    others = texts("others", LONG, sizes=(64,))
    found = stored_profile(others, decide(others, measured())["others"], measured())
    assert found["spec"]["rowBytes"] == 8 * LONG and found["metadata"]["name"] == model_profile_name(WANT, 8 * LONG)
    assert [point["batchSize"] for point in found["spec"]["points"]] == [1, 8, 64]


def test_new_profile_omits_points_of_other_row_sizes() -> None:
    older, later = texts("older", SHORT), texts("later", LONG, "2026-02-01T00:00:00Z", sizes=(64,))
    found = stored_profile(later, decide(older, later, measured())["later"], measured())
    assert [point["batchSize"] for point in found["spec"]["points"]] == [64]
