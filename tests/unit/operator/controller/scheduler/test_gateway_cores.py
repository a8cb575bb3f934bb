"""Additional gateways request cores, which the node must have."""

from __future__ import annotations

import math

import pytest

from ensemble_operator.controller.decision import (
    Decision,
)
from ensemble_operator.controller.scheduler.cycle import Scheduler
from support.sample_objects import Body, cluster_state, ensemble, node, profile


def decide_on(*bodies: Body) -> Decision:
    state = cluster_state(*bodies)
    return Scheduler(600 * 2**20, {})(state, math.inf).ensembles["n", "digits"]


@pytest.mark.parametrize(("gateways", "fits"), [(None, True), (8, True), (9, False)])
def test_gateways_must_fit_the_nodes_cores(gateways: int | None, fits: bool) -> None:
    decision = decide_on(ensemble(serving={"gateways": gateways} if gateways else {}), profile(), node("node"))
    assert bool(decision.placement.plans) is fits
    assert (decision.shortage.message is None) is fits
