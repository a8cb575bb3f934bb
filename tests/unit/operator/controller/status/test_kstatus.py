"""The conditions that kubectl, Flux and Argo CD wait on."""

import json
from pathlib import Path

import pytest

from ensemble_operator.api.status import ConditionType
from ensemble_operator.controller.status.conditions import Condition, derive_kstatus, serialize_conditions

HEALTH = Path(__file__).parents[5] / "examples" / "argocd" / "health.lua"
HEALTHY = {
    "Accepted": ("True", "Valid"),
    "Planned": ("True", "Planned"),
    "Progressing": ("False", "Complete"),
    "Ready": ("True", "Serving"),
    "Degraded": ("False", "AsPlanned"),
    "Suspended": ("False", "Serving"),
}
SUSPENDED = {
    "Planned": ("False", "Suspended"),
    "Progressing": ("False", "Suspended"),
    "Ready": ("False", "Suspended"),
    "Suspended": ("True", "Suspended"),
}
CASES = [
    ({}, "UpToDate", "AsAskedFor", "Healthy"),
    (SUSPENDED, "UpToDate", "AsAskedFor", "Suspended"),
    (SUSPENDED | {"Progressing": ("True", "Stopping")}, "Reconciling", "Stopping", "Progressing"),
    ({"Progressing": ("True", "Replacing")}, "Reconciling", "Replacing", "Progressing"),
    ({"Planned": ("False", "DoesNotFit")}, "Reconciling", "DoesNotFit", "Progressing"),
    ({"Degraded": ("True", "ApiError")}, "Reconciling", "ApiError", "Progressing"),
    ({"Accepted": ("False", "Invalid"), "Planned": ("Unknown", "NotAccepted")}, "Stalled", "Invalid", "Degraded"),
    ({"Planned": ("False", "NotServable")}, "Stalled", "NotServable", "Degraded"),
    ({"Progressing": ("False", "UpgradeBlocked")}, "Stalled", "UpgradeBlocked", "Degraded"),
    (
        {"Progressing": ("False", "RolledBack"), "Degraded": ("True", "RolledBack")},
        "Stalled",
        "RolledBack",
        "Degraded",
    ),
]


def build_conditions(change):
    merged = HEALTHY | change
    return [
        Condition(ConditionType(kind), status, reason, "a pod" if kind == "Degraded" else "")
        for kind, (status, reason) in merged.items()
    ]


def written(change, generation=2):
    found = build_conditions(change)
    return serialize_conditions([*found, *derive_kstatus(found)], (), generation, "now", is_current=True)


@pytest.mark.parametrize(("change", "said", "reason", "health"), CASES)
def test_kstatus_conditions_are_derived(change, said, reason, health):
    derived = {c["type"]: (c["status"], c["reason"]) for c in written(change) if c["type"] not in HEALTHY}
    assert derived.pop("UpToDate") == ("True" if said == "UpToDate" else "False", reason)
    assert derived == ({} if said == "UpToDate" else {said: ("True", reason)}), (
        "kstatus reads them where they are there"
    )


@pytest.mark.parametrize(("change", "said", "reason", "health"), CASES)
def test_argo_cd_health_matches_kstatus(change, said, reason, health):
    lua = pytest.importorskip("lupa.lua51").LuaRuntime()
    state = {"metadata": {"generation": 2}, "status": {"observedGeneration": 2, "conditions": written(change)}}

    def evaluate(body):
        lua.globals().obj = lua.table_from(json.loads(json.dumps(body)), recursive=True)
        return lua.execute(HEALTH.read_text())

    assert evaluate(state).status == health
    assert health in ("Healthy", "Suspended") or reason in evaluate(state).message
    assert evaluate(state | {"metadata": {"generation": 3}}).status == "Progressing"
    assert evaluate({"metadata": {"generation": 1}}).status == "Progressing"


def test_ready_keeps_the_last_generation_that_served():
    """`kubectl wait` accepts a condition only if it has the current generation."""

    def ready(generation, before=(), status="True", **rest):
        (condition,) = serialize_conditions(
            [Condition(ConditionType.READY, status, "r")], before, generation, "now", **rest
        )
        return condition

    first = ready(1, is_current=True)
    edited = ready(2, [first], is_current=False)
    assert (first["observedGeneration"], edited["observedGeneration"]) == (1, 1)
    assert ready(2, [edited], is_current=True)["observedGeneration"] == 2
    gone = ready(2, [edited], status="False", is_current=False)
    assert gone["observedGeneration"] == 2
    assert ready(2, [gone], is_current=False)["observedGeneration"] == 1, "what served before is back"
