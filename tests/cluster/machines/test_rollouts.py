"""No request through the Service fails during a rollout or a rollback."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from support.testbed.models import CLASSIFIERS, member
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up

ONE_CORE = {"kinds": ["CPU"], "max": 1}


def uids(served: Served) -> set[str]:
    return {pod["metadata"]["uid"] for pod in served.pods()}


def reason(served: Served, kind: str) -> str:
    """Return a condition's reason, unless it refers to an older generation."""
    now = served.space.ensemble(served.name)
    fresh = now["status"].get("observedGeneration") == now["metadata"]["generation"]
    return served.space.condition(served.name, kind)[1] if fresh else ""


def members(served: Served, count: int, **fields: Any) -> list[dict[str, Any]]:
    return [member(served.cluster.models, one, **fields) for one in CLASSIFIERS[:count]]


def test_new_rule_and_added_member_roll_out_under_load_without_a_failed_request(served: Callable[..., Served]) -> None:
    ensemble = served("changes", members=2, devices=ONE_CORE)
    ensemble.apply()
    ensemble.wait()
    changes: list[dict[str, Any]] = [
        {"combination": {"rule": "WeightedMean", "predictions": "Probabilities"}},
        {"members": members(ensemble, 3)},
    ]
    with ensemble.load() as load:
        for change in changes:
            load.more()
            before = uids(ensemble)
            ensemble.apply(**change)
            wait_for(lambda: reason(ensemble, "Progressing") == "Complete", f"the change {change}", 120)
            assert not uids(ensemble) & before, "the pods are other ones"
            ensemble.settled()
            load.more()
    assert not load.failures, load.summary()


def test_a_change_that_cannot_start_is_rolled_back_under_load_without_a_failed_request(
    served: Callable[..., Served],
) -> None:
    ensemble = served("returns", members=2, devices=ONE_CORE)
    ensemble.apply()
    ensemble.wait()
    before = ensemble.containers()
    broken = members(ensemble, 2)
    broken[1]["model"]["uri"] += ".gone"
    with ensemble.load() as load:
        ensemble.apply(members=broken)
        wait_for(lambda: len(ensemble.pods()) == 2, "the new beside the old", 60)
        wait_for(lambda: "404" in str([pod["status"] for pod in ensemble.pods()]), "the new has said why", 120)
        ensemble.apply(rollout={"progressTimeoutSeconds": 1})  # not earlier: the time to report depends on the machine
        wait_for(lambda: reason(ensemble, "Degraded") == "RolledBack", "it is given up", 120)
        wait_for(lambda: reason(ensemble, "Progressing") == "RolledBack", "all is as it was", 60)
        load.more()
    assert not load.failures, load.summary()
    assert ensemble.containers() == before, "what served was never touched"
    _, _, message = ensemble.space.condition(ensemble.name, "Degraded")
    assert "was not ready within 1 s" in message and "404" in message
    assert ("Warning", "RolledBack") in {(event["type"], event["reason"]) for event in ensemble.space.events()}
