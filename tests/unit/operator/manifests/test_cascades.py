"""A cascade's stages follow the planned costs, and invalid cascades are rejected."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from ensemble_operator.manifests.planning_problem import build_open_stages, get_member_loads
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner import with_loads
from ensemble_runtime.config import Listen, Rule
from ensemble_runtime.config.combining.combination import default_stages
from ensemble_runtime.errors import ManifestError
from support.sample_plans import DIGESTS, cpu, make_ensemble, make_plan

SCORES = [{"name": "y", "datatype": "FP32", "shape": [3]}]
LABEL = {"name": "label", "datatype": "BYTES", "shape": []}
ALWAYS = {"sameAnswer": "Always"}
VOTES = {"agreement": 0.99, "thresholdsOf": "Votes", "stages": [["one"]]}


def test_cheapest_members_run_first() -> None:
    """A batch of 1 costs as much as one of 8, so `two` is the most expensive per row."""
    ensemble = make_ensemble(outputs=SCORES, combination={"rule": "SoftVote", "cascade": ALWAYS})
    plan = make_plan([cpu("cpu0")], {("cpu0", m): 8 for m in DIGESTS})
    cascade = build_local_config(ensemble, DIGESTS, plan, Listen()).combination.cascade
    assert cascade is not None and sorted(name for stage in cascade.stages for name in stage) == sorted(DIGESTS)
    costs = {"one": 2.0, "two": 9.0, "three": 1.0}
    assert default_stages(Rule.SOFT_VOTE, dict.fromkeys(costs, 1.0), costs) == (("three", "one"), ("two",))
    assert default_stages(Rule.SOFT_VOTE, {"one": 0.1, "two": 3.0, "three": 0.1}, costs) == (("three", "one", "two"),)
    nothing = {"one": 1.0, "two": 1.0, "three": 0.0}  # its output cannot decide a row, however cheap it is
    assert default_stages(Rule.SOFT_VOTE, nothing, costs) == (("one", "two"), ("three",))


def test_explicit_stages_are_kept() -> None:
    stages = [["two"], ["one", "three"]]
    ensemble = make_ensemble(outputs=SCORES, combination={"cascade": ALWAYS | {"stages": stages}})
    plan = make_plan([cpu("cpu0")], {("cpu0", m): 8 for m in DIGESTS})
    cascade = build_local_config(ensemble, DIGESTS, plan, Listen()).combination.cascade
    assert cascade is not None and [list(stage) for stage in cascade.stages] == stages


def test_stage_ratios_become_member_loads() -> None:
    """A member that is in no stage runs last. One that few rows reach still gets a minimum load."""
    cascade = ALWAYS | {"stages": [["two"], ["one"]], "reached": [1, 0.3, 0]}
    spec = make_ensemble(outputs=SCORES, combination={"cascade": cascade}).spec
    assert get_member_loads(spec) == {"two": 1.0, "one": 0.3, "three": 0.001}
    assert build_open_stages(spec) is None


def test_the_runtime_gets_the_stages_that_were_planned() -> None:
    ensemble = make_ensemble(outputs=SCORES, combination={"cascade": ALWAYS | {"reached": [1, 0.2]}})
    plan = make_plan([cpu("cpu0")], {("cpu0", m): 8 for m in DIGESTS})
    stages = build_open_stages(ensemble.spec)
    assert stages is not None and stages.further == 0.2 and not get_member_loads(ensemble.spec)
    problem = with_loads(plan.problem, [1.0 if member.name != "one" else 0.2 for member in plan.problem.members])
    planned = replace(plan, problem=replace(problem, open_stages=stages))
    cascade = build_local_config(ensemble, DIGESTS, planned, Listen()).combination.cascade
    assert cascade is not None and [set(stage) for stage in cascade.stages] == [{"two", "three"}, {"one"}]
    assert cascade.reached == (1.0, 0.2)


@pytest.mark.parametrize(
    ("spec", "cause"),
    [
        ({"combination": {"rule": "Median", "cascade": ALWAYS}}, "the rule has no bound"),
        ({"combination": {"predictions": "Values", "cascade": ALWAYS}}, "expected one output"),
        ({"outputs": [*SCORES, LABEL]}, "remove 'label' from `outputs`"),
        ({"combination": {"cascade": ALWAYS | {"stages": [["one"], ["four"]]}}}, "no member is named 'four'"),
        ({"combination": {"cascade": ALWAYS | {"stages": [["one"], ["one"]]}}}, "expected each member once"),
        ({"says": {"one": {"shadow": True}}}, "cannot be combined with shadows"),
        ({"combination": {"cascade": ALWAYS | {"reached": [1]}}}, "got 1 shares, expected 2"),
        ({"combination": {"cascade": ALWAYS | {"stages": [["one"]], "reached": [1]}}}, "each of the 2 stages"),
        ({"combination": {"cascade": ALWAYS | {"reached": [0.5, 0.2]}}}, "start at 1"),
        ({"combination": {"cascade": ALWAYS | {"reached": [1, 1.5]}}}, r"reached\[1\]: .*got 1.5"),
        ({"combination": {"cascade": {}}}, "expected either `sameAnswer: Always` or `agreement`"),
        ({"combination": {"cascade": ALWAYS | {"agreement": 0.99}}}, "expected either `sameAnswer: Always`"),
        ({"combination": {"cascade": {"agreement": 0.99}}}, "`ensemblectl evaluate MANIFEST --data ROWS --write`"),
        ({"combination": {"cascade": ALWAYS | {"underLoad": {"agreement": 0.9}}}}, "`thresholds` are missing"),
        ({"combination": {"cascade": ALWAYS | {"thresholds": [0.5]}}}, "remove them or `sameAnswer`"),
        ({"combination": {"cascade": {"agreement": 0.99, "thresholds": [0.5]}}}, "members of each stage"),
        (
            {"combination": {"cascade": {"agreement": 0.99, "stages": [["one"], ["two"]], "thresholds": [0.5]}}},
            "got 1, expected 2",
        ),
        (
            {
                "combination": {
                    "cascade": {
                        "agreement": 0.99,
                        "stages": [["one"]],
                        "thresholds": [0.5],
                        "underLoad": {"agreement": 0.995, "thresholds": [0.4]},
                    }
                }
            },
            "expected less than `agreement`, 0.99",
        ),
        ({"combination": {"cascade": VOTES | {"thresholds": [60]}}}, "got 60, expected vote shares"),
        ({"combination": {"cascade": VOTES | {"thresholds": [0.6]}}}, "one member always agrees with itself"),
    ],
)
def test_invalid_cascade_is_rejected(spec: dict[str, Any], cause: str) -> None:
    with pytest.raises(ManifestError, match=cause):
        make_ensemble(**({"outputs": SCORES, "combination": {"cascade": ALWAYS}} | spec))
