"""What the operator does when a member of a running stack becomes a shadow."""

from __future__ import annotations

from dataclasses import replace

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_runtime.config import Listen
from ensemble_runtime.config.rollouts.updates import check_in_place
from support.sample_plans import DIGESTS, cpu, make_ensemble, make_plan

INPUTS = [
    {"name": "x", "datatype": "FP32", "shape": [4]},
    {"name": "level1", "datatype": "FP32", "shape": [2], "stack": {"groups": [["one"]]}},
]
PLAN = make_plan([cpu("cpu0")], {("cpu0", member): 8 for member in DIGESTS})


def make_stack(*, shadow: bool) -> InferenceEnsemble:
    return make_ensemble(inputs=INPUTS, says={"two": {"shadow": shadow}, "three": {"level": 2}})


def test_member_becomes_a_shadow_in_place() -> None:
    running = build_local_config(make_stack(shadow=False), DIGESTS, PLAN, Listen())
    desired = build_local_config(make_stack(shadow=True), DIGESTS, PLAN, Listen())

    assert not check_in_place(running, desired).reason


def test_fused_member_becomes_a_shadow_with_a_restart_and_leaves_its_group() -> None:
    fused = replace(PLAN, problem=replace(PLAN.problem, folded=(("one", "two"),)))
    running = build_local_config(make_stack(shadow=False), DIGESTS, fused, Listen())
    desired = build_local_config(make_stack(shadow=True), DIGESTS, fused, Listen())

    assert (running.folds, desired.folds) == ((("one", "two"),), ())
    assert "cannot be fused" in check_in_place(running, desired).reason
