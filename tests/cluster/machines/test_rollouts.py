"""No request through the Service fails during a rollout or a rollback."""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from support.testbed.controlplane import ControlPlane
from support.testbed.history import get_ready_endpoints
from support.testbed.machines import Machines
from support.testbed.models import CLASSIFIERS, member
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up

ONE_CORE = {"kinds": ["CPU"], "max": 1}
UPDATES = int(os.environ.get("ENSEMBLES_TEST_UPDATES", "10"))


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
        cause = "the server returned 404"  # the number alone also occurs in IDs and digests
        wait_for(lambda: cause in str([pod["status"] for pod in ensemble.pods()]), "the new has said why", 120)
        ensemble.apply(rollout={"progressTimeoutSeconds": 1})  # not earlier: the time to report depends on the machine
        wait_for(lambda: reason(ensemble, "Degraded") == "RolledBack", "it is given up", 120)
        wait_for(lambda: reason(ensemble, "Progressing") == "RolledBack", "all is as it was", 60)
        load.more()
    assert not load.failures, load.summary()
    assert ensemble.containers() == before, "what served was never touched"
    _, _, message = ensemble.space.condition(ensemble.name, "Degraded")
    assert "was not ready within 1 s" in message and cause in message
    assert ("Warning", "RolledBack") in {(event["type"], event["reason"]) for event in ensemble.space.events()}


@contextmanager
def pause_controllers_at_random(plane: ControlPlane) -> Iterator[None]:
    """Keep pausing the controller manager, for about half of the time.

    A pause is shorter than the pods' preStop sleep. No workload, a Deployment included, outlasts a longer one.
    """
    is_done = threading.Event()
    durations = random.Random(0)

    def pause() -> None:
        while not is_done.wait(durations.uniform(1.0, 2.0)):
            with plane.held(plane.controllers):
                time.sleep(durations.uniform(0.5, 2.5))

    thread = threading.Thread(target=pause)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


@pytest.mark.timeout(600 + 60 * UPDATES)
def test_rolling_updates_with_a_stalling_controller_manager_refuse_no_request(
    machines: Machines, served: Callable[..., Served]
) -> None:
    """Every other update holds its new pod back until it is ready, as a blue-green update does."""
    ensemble = served("stalls", members=2, devices=ONE_CORE)
    ensemble.apply()
    ensemble.wait()
    wait_for(lambda: get_ready_endpoints(ensemble.space, ensemble.name), "the first endpoint")
    with ensemble.load() as warm_up:  # kube-proxy has the first endpoint a little later
        warm_up.more(4)

    with ensemble.load() as load, pause_controllers_at_random(machines.plane):
        for update in range(UPDATES):
            before = uids(ensemble)
            ensemble.apply(restartedAt=str(update), rollout={"maxUnavailable": 0, "mixRevisions": update % 2 == 0})
            # The next update starts while the old pod terminates.
            wait_for(lambda: not uids(ensemble) & before, f"update {update}", 120)  # noqa: B023
            assert not load.failures, f"update {update}: {load.summary()}"
        ensemble.has(1)
        load.more()

    print(f"{UPDATES} updates: {load.summary()}")
    assert not load.failures, load.summary()
