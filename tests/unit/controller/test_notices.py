"""Which changes of a status become Events."""

import pytest

from ensemble_operator.api.remedies import REMEDIES, advised, unadvised
from ensemble_operator.controller.status.events import events_for_transitions


def status(ready=0, **conditions):
    """A status with conditions as `Type="Status/Reason: message"`."""
    found = []
    for kind, said in conditions.items():
        word, _, message = said.partition(": ")
        state, _, reason = word.partition("/")
        found.append({"type": kind, "status": state, "reason": reason, "message": message})
    return {"readyReplicas": ready, "conditions": found}


def told(before, after):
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


def but(ready=0, **conditions):
    """`STARTS` with some conditions changed."""
    changed = {c["type"]: c for c in status(**conditions)["conditions"]}
    return {"readyReplicas": ready, "conditions": [changed.get(c["type"], c) for c in STARTS["conditions"]]}


def test_a_healthy_start_has_no_warning():
    half = but(1, Ready="True/Serving", Degraded="True/FewerCopies: 1 of 2 copies serve")
    whole = but(2, Ready="True/Serving", Progressing="False/Complete")
    for before, after in (({}, STARTS), (STARTS, half), (half, whole)):
        assert "Warning" not in {kind for kind, _ in told(before, after)}


@pytest.mark.parametrize(
    "refused", [{"Degraded": "True/ApiError: forbidden: exceeded quota"}, {"Accepted": "False/Invalid: spec.members"}]
)
def test_a_refusal_in_the_first_status_is_a_warning(refused):
    (reason,) = (said.partition(":")[0].partition("/")[2] for said in refused.values())
    assert ("Warning", reason) in told({}, but(**refused))


def test_each_refusal_is_told():
    one, other = (but(Degraded=f"True/ApiError: {why}") for why in ("exceeded quota", "a policy wants a label"))
    assert told(one, other) == [("Warning", "ApiError")] and told(one, one) == []


def test_copies_that_are_lost_and_changes_that_are_given_up_are_warnings():
    serves = but(2, Ready="True/Serving", Progressing="False/Complete")
    assert ("Warning", "NotReady") in told(serves, STARTS)
    late = but(2, Ready="True/Serving", Progressing="False/ProgressDeadlineExceeded: pod x was not ready")
    assert told(serves, late) == [("Warning", "ProgressDeadlineExceeded")]


def test_messages_name_the_remedy_and_can_be_had_without():
    for reason in REMEDIES:
        assert advised(reason, "why").startswith("why; ") and unadvised(reason, advised(reason, "why")) == "why"
    assert advised("Starting", "0 of 1") == "0 of 1" and advised("Suspended", "") == ""
