"""One model with rows of different sizes is measured for each size, and planned with what that costs."""

from __future__ import annotations

import time

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.decision import Decision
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
    """An ensemble of the model that gives it so many tokens."""
    body = ensemble(name, inputs=[{"name": "x", "datatype": "INT64", "shape": [length]}])
    body["spec"]["members"][0]["batchSizes"] = list(sizes)
    body["metadata"]["creationTimestamp"] = created
    return body


def measured(row_bytes: int | None = None, seconds: float = 0.01, sizes: tuple[int, ...] = (1, 8)) -> Body:
    """The profile that an operator has measured; that of the first release noted no size."""
    body = profile()
    body["metadata"] |= {"labels": {"app.kubernetes.io/managed-by": "ensemble-operator"}}
    body["metadata"]["name"] = model_profile_name(WANT, row_bytes)
    body["spec"]["points"] = [{"batchSize": size, "seconds": seconds, "memoryMib": 1024} for size in sizes]
    body["spec"] |= {"rowBytes": row_bytes} if row_bytes else {}
    return body


def decide(*bodies: Body) -> dict[str, Decision]:
    state = cluster_state(node("node", gpus=4), *bodies)
    decisions = Scheduler(600 * 2**20, {})(state, time.monotonic() + 20)
    return {
        body["metadata"]["name"]: decisions.ensembles["n", body["metadata"]["name"]]
        for body in bodies
        if "Ens" in str(body)
    }


def planned_with(decision: Decision) -> list[float]:
    """The seconds of the batches that a plan counts on."""
    (member,) = decision.plans[0].problem.members
    return [point.seconds for point in member.profiles[A100].points]


def test_a_profile_of_other_rows_is_not_taken() -> None:
    found = decide(texts("short", SHORT), texts("long", LONG), measured(8 * SHORT))
    assert planned_with(found["short"]) == [0.01, 0.01]
    (missing,) = found["long"].missing
    assert missing.key == WANT and not found["long"].plans


def test_each_is_planned_with_its_own() -> None:
    found = decide(texts("short", SHORT), texts("long", LONG), measured(8 * SHORT), measured(8 * LONG, seconds=0.3))
    assert (planned_with(found["short"]), planned_with(found["long"])) == ([0.01, 0.01], [0.3, 0.3])


@pytest.mark.parametrize("length", [SHORT, LONG])
def test_what_the_first_release_measured_stays_in_use(length: int) -> None:
    assert planned_with(decide(texts("only", length), measured())["only"]) == [0.01, 0.01]


def test_of_two_ensembles_the_older_one_keeps_what_the_first_release_measured() -> None:
    found = decide(texts("later", LONG, "2026-02-01T00:00:00Z"), texts("older", SHORT), measured())
    assert planned_with(found["older"]) == [0.01, 0.01] and found["later"].missing


def test_it_is_not_taken_for_other_rows_when_the_older_ensemble_is_gone() -> None:
    """The larger batches took too long to be measured, and would look quick."""
    found = decide(texts("later", LONG), measured(sizes=(1, 8)), measured(8 * LONG, seconds=0.6, sizes=(1,)))
    assert planned_with(found["later"]) == [0.6]


def test_what_somebody_wrote_holds_for_any_rows_unless_it_says_otherwise() -> None:
    anybody = profile()
    assert not decide(texts("short", SHORT), texts("long", LONG), anybody)["long"].missing
    anybody["spec"]["rowBytes"] = 8 * SHORT
    assert decide(texts("short", SHORT), texts("long", LONG), anybody)["long"].missing


def kept(one: Body, decision: Decision, *profiles: Body) -> Body:
    """The ModelProfile that comes of a measurement of a batch of 64 rows, as an ensemble waits for it."""
    record = parse_record(ENSEMBLES, one)
    assert isinstance(record, EnsembleRecord)
    waiting = ProfilingRequest(record, InferenceEnsemble.model_validate(record.manifest()), decision)
    cache, profiling = ObjectCache(), ProfilingManager()
    for each in profiles:
        cache.observe(PROFILES, each)
    (pod,) = [body for body in profiling.next_actions([waiting], cache, IMAGES, 0.0).apply if body["kind"] == "Pod"]
    point = {"digest": WANT[0], "deviceType": A100, "precision": "FP32", "batchSize": 64, "seconds": 0.4}
    message = pack([point | {"memoryBytes": 2**30}])
    ended = {"name": "runtime", "state": {"terminated": {"exitCode": 0, "message": message}}}
    pod["metadata"] |= {"uid": "x", "resourceVersion": "1", "creationTimestamp": "2026-01-01T00:00:00Z"}
    cache.observe(PODS, pod | {"status": {"phase": "Succeeded", "containerStatuses": [ended]}})
    (told,) = profiling.next_actions([waiting], cache, IMAGES, 0.0).store
    (untold,) = profiling.next_actions([], cache, IMAGES, 0.0).store
    assert told[1]["metadata"]["name"] == untold[1]["metadata"]["name"], "whether or not somebody still waits for it"
    return told[1]


def test_a_measurement_says_of_which_rows_it_is_and_keeps_what_was_known_of_them() -> None:
    others = texts("others", LONG, sizes=(64,))
    found = kept(others, decide(others, measured())["others"], measured())
    assert found["spec"]["rowBytes"] == 8 * LONG and found["metadata"]["name"] == model_profile_name(WANT, 8 * LONG)
    assert [point["batchSize"] for point in found["spec"]["points"]] == [1, 8, 64]


def test_a_measurement_leaves_out_what_was_known_of_other_rows() -> None:
    older, later = texts("older", SHORT), texts("later", LONG, "2026-02-01T00:00:00Z", sizes=(64,))
    found = kept(later, decide(older, later, measured())["later"], measured())
    assert [point["batchSize"] for point in found["spec"]["points"]] == [64]
