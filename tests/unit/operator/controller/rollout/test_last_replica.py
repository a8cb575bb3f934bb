"""The check through which every deletion of a serving pod passes."""

from dataclasses import replace

import pytest

from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.rollout.availability import keep_serving_replica, would_leave_gap
from ensemble_operator.controller.rollout.strategy import DesiredPodSet, PodRemoval, RolloutLimits, RunningPod
from ensemble_operator.manifests import labels


def run(replica, gpu, **fields):
    devices = frozenset({("node", gpu)})
    pod = RunningPod(f"old-{replica}", "", replica, "old", "plan", devices, True, True, False, False)
    return replace(pod, **fields)


def desire(gpu):
    return [DesiredPodSet(0, "new", "plan", ("new-0",), frozenset({("node", gpu)}))]


def list_deleted(pods, wanted, strategy=Strategy.ROLLING_UPDATE, max_surge=1):
    removals = [PodRemoval(pod, "") for pod in pods if not pod.deleting]
    allowed = keep_serving_replica(removals, pods, wanted, strategy, RolloutLimits(max_surge))
    return [removal.pod.name for removal in allowed]


def test_replica_that_is_scaled_down_stays_until_the_updated_one_serves():
    assert list_deleted([run(0, "gpu0"), run(1, "gpu1")], desire("gpu0"), max_surge=0) == ["old-0"]


def test_last_replica_waits_for_the_device_that_a_sibling_frees():
    assert list_deleted([run(0, "gpu0"), run(1, "gpu1", deleting=True)], desire("gpu0")) == []


def test_last_replica_stays_while_its_replacement_has_other_devices():
    assert list_deleted([run(1, "gpu0")], desire("gpu1")) == []


@pytest.mark.parametrize(
    ("pods", "wanted", "strategy"),
    [
        pytest.param([run(0, "gpu0")], desire("gpu0"), Strategy.ROLLING_UPDATE, id="no other device"),
        pytest.param([run(0, "gpu0")], desire("gpu1"), Strategy.RECREATE, id="Recreate"),
        pytest.param([run(0, "gpu0")], [], Strategy.ROLLING_UPDATE, id="zero replicas"),
        pytest.param([run(0, "gpu0", unhealthy=True)], desire("gpu1"), Strategy.ROLLING_UPDATE, id="broken device"),
        pytest.param(
            [run(0, "gpu0"), run(1, "gpu1", deleting=True, stuck=True)],
            desire("gpu0"),
            Strategy.ROLLING_UPDATE,
            id="sibling stays terminating",
        ),
    ],
)
def test_last_replica_stops_for_a_documented_reason(pods, wanted, strategy):
    assert list_deleted(pods, wanted, strategy) == ["old-0"]


@pytest.mark.parametrize(("is_sibling_ready", "is_gap"), [(True, False), (False, True)])
def test_surplus_is_none_once_its_sibling_has_stopped(is_sibling_ready, is_gap):
    def serve(replica, is_ready):
        marks = {labels.ROLE: labels.HEAD, labels.COPY: str(replica), **labels.IN_SERVICE}
        return ManagedPod(f"uid-{replica}", "", "e", marks, {}, "node", "", "Running", is_ready, False, None, None)

    assert would_leave_gap([serve(0, is_sibling_ready), serve(1, True)], {"uid-1"}) is is_gap
