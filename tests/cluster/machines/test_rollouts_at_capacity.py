"""The guarantees of each rollout strategy under load, when new replicas need the old ones' devices."""

from __future__ import annotations

import pytest

from support.testbed.load import Load
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up
WEIGHTED = {"rule": "WeightedMean", "predictions": "Probabilities"}
CONNECTION_ERRORS = (
    "ConnectionRefusedError",
    "ConnectionResetError",
    "BrokenPipeError",
    "RemoteDisconnected",
    "OSError(113",
)
"""The errors of a client without a server: no pod listens, one has just stopped, or there is no endpoint."""
MEAN = {"rule": "Mean", "predictions": "Probabilities"}


def blocked(pair: Served, words: str) -> str:
    """Wait until the condition reports a lack of capacity with this text, and return its message."""

    def said() -> bool:
        _, reason, message = pair.space.condition(pair.name, "Progressing")
        return reason == "UpgradeBlocked" and words in message

    wait_for(said, f"UpgradeBlocked: {words}", 70)
    return pair.space.condition(pair.name, "Progressing")[2]


def complete(pair: Served, load: Load) -> None:
    """Wait until both replicas serve the new revision. From then on, only its predictions are correct."""
    pair.wait("Progressing", "False")
    pair.has(2)
    pair.settled()
    load.more(80)


def choose_other_rule(pair: Served) -> dict[str, str]:
    """Return a combination that needs a rollout, whichever tests have used the ensemble before."""
    is_weighted = pair.manifest["spec"]["combination"]["rule"] == WEIGHTED["rule"]
    return MEAN if is_weighted else WEIGHTED


def uids(pair: Served) -> set[str]:
    return {pod["metadata"]["uid"] for pod in pair.pods()}


def test_rolling_update_replaces_replicas_in_turn_without_errors(pair: Served) -> None:
    before = uids(pair)
    with pair.load() as load:
        load.more()
        weights = [member | {"weight": 1.0 + i} for i, member in enumerate(pair.manifest["spec"]["members"])]
        # The new pods first wait a third of the deadline for a node.
        pair.apply(members=weights, combination=choose_other_rule(pair), rollout={"progressTimeoutSeconds": 120})
        wait_for(lambda: pair.space.condition(pair.name, "Progressing")[1] == "AwaitingNodes", "the Pending pods")
        blocked(pair, "strategy RollingUpdate stops ")
        complete(pair, load)
    assert not load.failures, load.summary()
    assert not uids(pair) & before


def test_on_delete_waits_for_deletion_without_errors(pair: Served) -> None:
    before = pair.containers()
    with pair.load() as load:
        load.more()
        pair.apply(combination=choose_other_rule(pair), rollout={"strategy": "OnDelete"})
        blocked(pair, "strategy OnDelete waits until ")
        load.more(80)
        assert pair.containers() == before
        for node in ("node-2", "node-3"):
            pair.space.delete_pod(pair.on(node))
            pair.has(2)
        complete(pair, load)
    assert not load.failures, load.summary()
    assert not pair.containers() & before


def test_recreate_fails_requests_only_between_revisions(pair: Served) -> None:
    before = uids(pair)
    with pair.load() as load:
        load.more()
        changed = load.now
        pair.apply(combination=choose_other_rule(pair), rollout={"strategy": "Recreate"})
        blocked(pair, "strategy Recreate stops ")
        complete(pair, load)
        gap = load.gap()
        print(f"recreated: {gap:.1f} s without service; {load.summary()}")
        load.more()
    assert not uids(pair) & before
    assert load.failures and load.spared(*pair.pods())
    assert all(f.reason.startswith(CONNECTION_ERRORS) for f in load.failures), load.summary()
    first, last = load.failures[0], load.failures[-1]
    assert changed < first.sent and last.sent - first.sent < gap + 1, "only between the old and the new"
