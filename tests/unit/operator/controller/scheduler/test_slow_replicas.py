"""Which differences in latency count as a slow replica."""

import math

import pytest

from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.scheduler.slow_replicas import PodLoad, compute_slowdowns
from ensemble_operator.manifests import labels


def load(replica, requests=100.0, rows=100.0, latency=0.01, dropped=0.0):
    pod = ManagedPod(
        str(replica), "", "e", {labels.COPY: str(replica)}, {}, "n", "", "Running", True, False, None, None
    )
    return PodLoad(pod, 1.0, requests, rows, requests * latency, dropped)


@pytest.mark.parametrize(
    ("other", "planned_rate", "expected"),
    [
        pytest.param(load(1, latency=0.08), 1000, 8, id="slow"),
        pytest.param(load(1, requests=0, rows=0, dropped=100), 1000, math.inf, id="drops everything"),
        pytest.param(load(1, latency=0.04), 250, 1, id="slower type"),
        pytest.param(load(1), 4000, 1, id="faster type with the same latency"),
        pytest.param(load(1, latency=0.5), 110, 1, id="near its planned rate"),
        pytest.param(load(1, requests=300, rows=300, latency=0.08), 1000, 1, id="more traffic"),
        pytest.param(load(1, requests=10, latency=0.1), 1000, 1, id="larger requests"),
        pytest.param(load(1, rows=10), 1000, 1, id="smaller requests"),
        pytest.param(load(1, requests=2, rows=2, latency=1), 1000, None, id="too few requests"),
        pytest.param(load(1, rows=math.inf), 1000, None, id="absurd counters"),
    ],
)
def test_slowdown_is_what_plan_and_traffic_do_not_explain(other, planned_rate, expected):
    slowdowns = compute_slowdowns([load(0), other], {0: 1000, 1: planned_rate})

    assert slowdowns.get("1") == pytest.approx(expected) and slowdowns.get("0", 1) == pytest.approx(1)
