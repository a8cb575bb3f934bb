"""Events for status transitions."""

import pytest

from ensemble_operator.api.remedies import REMEDIES, advised, unadvised
from ensemble_operator.controller.status.events import events_for_transitions


def status(ready=0, **conditions):
    """A status with conditions as `Type="Status/Reason: message"`."""
    found = []
    for kind, text in conditions.items():
        word, _, message = text.partition(": ")
        state, _, reason = word.partition("/")
        found.append({"type": kind, "status": state, "reason": reason, "message": message})
    return {"readyReplicas": ready, "conditions": found}


def event_reasons(before, after):
    return [(event.type, event.reason) for event in events_for_transitions(before, after)]


STARTS = status(
    Accepted="True/Valid",
    Profiled="True/Measured",
    Planned="True/Planned",
    Progressing="True/Starting: 0 of 2 pods are ready",
    Ready="False/NotReady: 0 of 2 copies serve",
    Degraded="False/AsPlanned",
    Suspended="False/Serving",
)


def changed_status(ready=0, **conditions):
    """`STARTS` with some conditions changed."""
    changed = {c["type"]: c for c in status(**conditions)["conditions"]}
    return {"readyReplicas": ready, "conditions": [changed.get(c["type"], c) for c in STARTS["conditions"]]}


def test_finished_rollout_does_not_read_as_progressing():
    (event,) = events_for_transitions(STARTS, changed_status(Progressing="False/Complete"))
    assert event.reason == "Complete"
    assert {"Progressing", "False"} <= set(event.message.split())


def test_healthy_start_has_no_warning():
    half = changed_status(1, Ready="True/Serving", Degraded="True/FewerCopies: 1 of 2 copies serve")
    whole = changed_status(2, Ready="True/Serving", Progressing="False/Complete")
    for before, after in (({}, STARTS), (STARTS, half), (half, whole)):
        assert "Warning" not in {kind for kind, _ in event_reasons(before, after)}


@pytest.mark.parametrize(
    "refused", [{"Degraded": "True/ApiError: forbidden: exceeded quota"}, {"Accepted": "False/Invalid: spec.members"}]
)
def test_error_in_the_first_status_is_a_warning(refused):
    (reason,) = (text.partition(":")[0].partition("/")[2] for text in refused.values())
    assert ("Warning", reason) in event_reasons({}, changed_status(**refused))


def test_each_api_error_is_an_event():
    one, other = (
        changed_status(Degraded=f"True/ApiError: {why}") for why in ("exceeded quota", "a policy wants a label")
    )
    assert event_reasons(one, other) == [("Warning", "ApiError")] and event_reasons(one, one) == []


def test_lost_replicas_and_failed_rollouts_are_warnings():
    serves = changed_status(2, Ready="True/Serving", Progressing="False/Complete")
    assert ("Warning", "NotReady") in event_reasons(serves, STARTS)
    late = changed_status(2, Ready="True/Serving", Progressing="False/ProgressDeadlineExceeded: pod x was not ready")
    assert event_reasons(serves, late) == [("Warning", "ProgressDeadlineExceeded")]


def test_remedy_is_appended_and_removable():
    for reason in REMEDIES:
        assert advised(reason, "why").startswith("why; ") and unadvised(reason, advised(reason, "why")) == "why"
    assert advised("Starting", "0 of 1") == "0 of 1" and advised("Suspended", "") == ""
