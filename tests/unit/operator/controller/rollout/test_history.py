import json

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import (
    Decision,
    Outcome,
    PlacementDecision,
    Rollback,
    RolloutDecision,
)
from ensemble_operator.controller.kube.records import SpecRevisionRecord, parse_record
from ensemble_operator.controller.kube.resources import REVISIONS
from ensemble_operator.controller.rollout.history import find_failed_record, find_last_good, update_history
from ensemble_operator.controller.rollout.progress import Progress
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.revision import RolloutFailure, hash_spec_revision, restore_spec

OWNER = Owner("digits", "n", "uid")
DIGESTS = {"a": "a" * 64}
COMPLETE, LATE, WAITING = Progress(complete=True), Progress(late="pod x was not ready"), Progress(due=5.0)


def spec(weight=1.0, **rest):
    model = {"uri": "https://m/a.onnx", "format": "ONNX", "sha256": "a" * 64}
    tensor = {"datatype": "FP32", "shape": [4]}
    document = {
        "members": [{"name": "a", "weight": weight, "model": model}],
        "inputs": [{"name": "x", **tensor}],
        "outputs": [{"name": "y", **tensor}],
        **rest,
    }
    return EnsembleSpec.model_validate(document)


def to_record(body) -> SpecRevisionRecord:
    """Return the record of an object once the API server has stored it."""
    made = {"creationTimestamp": "2026-01-01T00:00:00Z", "uid": body["metadata"]["name"], "resourceVersion": "1"}
    return parse_record(REVISIONS, {**body, "metadata": body["metadata"] | made})


class History:
    """An ensemble's revision history in memory."""

    def __init__(self):
        self.spec_revisions: dict[str, SpecRevisionRecord] = {}

    def update(self, wanted, progress, rollback=None, outcome=Outcome.SERVE, accelerated=None):
        rollout = RolloutDecision(DIGESTS, "r", rollback=rollback)
        decided = Decision(outcome, rollout=rollout, placement=PlacementDecision({0: None}, accelerated or {}))
        found = update_history(OWNER, wanted, decided, self.spec_revisions.values(), progress)
        for spec_revision in found.delete:
            del self.spec_revisions[spec_revision.name]
        for body in found.write:
            self.spec_revisions[body["metadata"]["name"]] = to_record(body)
        return found

    def of(self, wanted):
        return next(
            (e for e in self.spec_revisions.values() if e.spec_revision == hash_spec_revision(wanted, DIGESTS)), None
        )


@pytest.fixture
def history():
    """Return a history with one spec revision that has served."""
    found = History()
    found.update(spec(), WAITING)
    found.update(spec(), COMPLETE)
    return found


def test_revision_is_written_at_start_and_when_it_serves():
    history = History()
    assert history.update(spec(), WAITING).write and not history.of(spec()).served
    assert not history.update(spec(), WAITING).write
    assert history.update(spec(), COMPLETE).write and history.of(spec()).served
    assert not history.update(spec(), WAITING).write, "what has served stays what it is"


def test_changed_gpu_members_are_written(history):
    on = {0: frozenset("ab"), 1: frozenset("ab"), 2: frozenset("a")}
    assert history.update(spec(), COMPLETE, accelerated=on).write
    assert history.of(spec()).accelerated == on and history.of(spec()).served
    assert not history.update(spec(), WAITING, accelerated=on).write


def test_late_revision_fails_if_an_earlier_one_served(history):
    history.update(spec(2.0), WAITING)
    history.update(spec(2.0), LATE)

    failure = find_failed_record(history.spec_revisions.values(), spec(2.0), DIGESTS).failure
    assert failure == RolloutFailure.of(spec(2.0), "pod x was not ready")
    assert find_last_good(history.spec_revisions.values(), hash_spec_revision(spec(2.0), DIGESTS)) == history.of(spec())


def test_first_revision_never_fails():
    history = History()
    history.update(spec(), WAITING)
    assert not history.update(spec(), LATE).write and history.of(spec()).failure is None


def test_served_revision_does_not_fail_later(history):
    history.update(spec(2.0), WAITING)
    history.update(spec(2.0), COMPLETE)

    assert not history.update(spec(2.0), LATE).write and history.of(spec(2.0)).failure is None


@pytest.mark.parametrize(
    ("change", "again"),
    [
        pytest.param({"replicas": 5}, False, id="an autoscaler's doing"),
        pytest.param({"rollout": {"progressTimeoutSeconds": 1800}}, True, id="more time"),
        pytest.param({"priority": 3}, True, id="any other field"),
    ],
)
def test_failed_revision_is_retried_after_a_spec_change(history, change, again):
    history.update(spec(2.0), WAITING)
    history.update(spec(2.0), LATE)
    spec_revision = hash_spec_revision(spec(2.0), DIGESTS)
    assert hash_spec_revision(spec(2.0, **change), DIGESTS) == spec_revision

    assert (find_failed_record(history.spec_revisions.values(), spec(2.0, **change), DIGESTS) is None) == again
    if again:
        history.update(spec(2.0, **change), WAITING)  # deletes the record
        history.update(spec(2.0, **change), WAITING)  # writes a new one
        assert history.of(spec(2.0)).failure is None and not history.of(spec(2.0)).served


def test_rollback_leaves_the_history_unchanged(history):
    history.update(spec(2.0), WAITING)
    history.update(spec(2.0), LATE)
    before = dict(history.spec_revisions)
    rollback = Rollback(hash_spec_revision(spec(2.0), DIGESTS), RolloutFailure.of(spec(2.0), "late"))

    for progress in (WAITING, LATE, COMPLETE):
        found = history.update(spec(), progress, rollback)
        assert not found.write and not found.delete
    assert history.spec_revisions == before


def test_reapplied_revision_must_become_ready_again(history):
    history.update(spec(2.0), WAITING)
    history.update(spec(2.0), COMPLETE)
    history.update(spec(), WAITING)
    history.update(spec(), WAITING)
    assert not history.of(spec()).served and history.of(spec()).ordinal > history.of(spec(2.0)).ordinal
    history.update(spec(), LATE)

    assert history.of(spec()).failure is not None
    assert find_last_good(history.spec_revisions.values(), hash_spec_revision(spec(), DIGESTS)) == history.of(spec(2.0))


def test_history_is_limited_and_drops_unserved_revisions(history):
    for weight in range(2, 9):
        history.update(spec(float(weight)), WAITING)
        history.update(spec(float(weight)), COMPLETE)
    for weight in (20.0, 21.0):
        history.update(spec(weight), WAITING)

    kept = sorted(history.spec_revisions.values(), key=lambda e: e.ordinal)
    assert [history.of(spec(w)) for w in (6.0, 7.0, 8.0, 21.0)] == kept


def test_suspension_clears_failed_revisions(history):
    history.update(spec(2.0), WAITING)
    history.update(spec(2.0), LATE)
    history.update(spec(2.0), Progress(), outcome=Outcome.SUSPEND)

    assert list(history.spec_revisions.values()) == [history.of(spec())]


def test_plan_only_writes_no_history():
    history = History()
    assert not history.update(spec(), WAITING, outcome=Outcome.PLAN_ONLY).write


def test_restored_spec_keeps_current_unversioned_fields(history):
    present = spec(2.0, replicas=4, priority=7, rollout={"strategy": "Recreate"}, devices={"kinds": ["CPU"]})
    back = EnsembleSpec.model_validate_json(restore_spec(json.loads(history.of(spec()).content), present))

    assert back.members == spec().members and back.devices == spec().devices
    assert (back.replicas, back.priority, back.rollout) == (4, 7, present.rollout)
    assert hash_spec_revision(back, DIGESTS) == hash_spec_revision(spec(), DIGESTS)


def test_model_digest_changes_the_spec_revision():
    assert hash_spec_revision(spec(), DIGESTS) != hash_spec_revision(spec(), {"a": "b" * 64})


@pytest.mark.parametrize("data", [None, {}, {"spec": {}}, {"spec": {}, "digests": 3}])
def test_malformed_controller_revision_is_ignored(data):
    body = {"metadata": {"name": "x", "creationTimestamp": "t", "labels": {"ensembles.dev/edition": "e"}}, "data": data}
    assert parse_record(REVISIONS, body) is None
