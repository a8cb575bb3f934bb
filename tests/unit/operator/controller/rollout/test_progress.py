from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.rollout.progress import Progress, check_progress
from ensemble_operator.controller.rollout.strategy import DesiredPodSet
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_runtime.config import DeviceKind

START = datetime.fromisoformat("2026-01-01T00:00:00Z")
TIMEOUT = 60.0


def stamp(seconds):
    return (START + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%SZ")


def wanted(*names):
    return [DesiredPodSet(i, "r", "p", (name,), frozenset()) for i, name in enumerate(names)]


def pod(created=0, ready_since=None, phase="Running", problem=None, **rest):
    ready = ready_since is not None
    since = stamp(ready_since) if ready else stamp(created)
    return ManagedPod("u", stamp(created), "e", {}, {}, "n", "", phase, ready, False, problem, None, since, **rest)


def after(seconds, pods, *names, began=0):
    names = names or tuple(pods)
    return check_progress(
        wanted(*names), pods, stamp(began) if began is not None else None, TIMEOUT, START + timedelta(seconds=seconds)
    )


def test_ready_pods_are_complete():
    found = after(5, {"a": pod(ready_since=3), "b": pod(ready_since=4)})

    assert (found.complete, found.late, found.due) == (True, None, None)


def test_no_desired_pods_is_not_complete():
    assert not check_progress([], {}, stamp(0), TIMEOUT, START).complete


def test_missed_deadline_reports_the_pods_problem():
    pods = {"a": pod(problem="CrashLoopBackOff: container fetch-0 ended with 66: no such file")}

    assert after(59, pods).due == pytest.approx(1.0) and after(59, pods).late is None
    assert after(60, pods).late == f"pod a was not ready within 60 s: {pods['a'].problem}"


def test_timer_restarts_when_another_pod_becomes_ready():
    pods = {"a": pod(ready_since=50), "b": pod()}

    assert after(100, pods).late is None and after(110, pods).late is not None


def test_later_replica_gets_the_full_timeout():
    pods = {"a": pod(ready_since=10), "b": pod(created=500)}

    assert after(550, pods).late is None and after(560, pods).late is not None


def test_uncreated_pod_is_not_late():
    found = after(1000, {"a": pod(ready_since=10)}, "a", "b")

    assert (found.complete, found.late, found.due) == (False, None, None)


def test_timer_starts_when_a_pod_becomes_unready():
    pods = {"a": replace(pod(), ready_since=stamp(1000))}

    assert after(1059, pods).late is None and after(1060, pods).late is not None


def test_recreating_a_failed_pod_does_not_restart_the_timer():
    assert after(61, {"a": pod(created=55, phase="Failed", problem="Evicted")}).late is not None
    assert after(61, {"a": pod(created=55, model_evicted=True)}).late is not None
    assert after(61, {"a": pod(created=55)}).late is None


def test_timer_of_older_pods_starts_with_the_revision():
    pods = {"a": pod()}

    assert after(1000, pods, began=990).late is None
    assert after(1000, pods, began=None).late is None, "it is not written down yet"


def test_timer_is_paused_during_a_scale_up():
    """This includes a scheduled head, which cannot be ready before its shard."""
    slot = Device("gpu10000", "a100/1", DeviceKind.GPU, "big", 1, awaits=(("pool", "a100"),))
    head = replace(pod(), placed_since=stamp(0))
    shard = replace(pod(), node="", annotations=labels.annotate_devices([slot], []), ready_since="")
    both = [DesiredPodSet(0, "r", "p", ("head", "shard"), frozenset())]

    def late(seconds, shard):
        now = START + timedelta(seconds=seconds)
        return check_progress(both, {"head": head, "shard": shard}, stamp(0), TIMEOUT, now)

    assert late(5000, shard) == Progress()
    assert late(5000, replace(shard, annotations={}, problem="SchedulingGated: it is blocked")) == Progress()
    came = replace(shard, node="new", placed_since=stamp(5000))
    assert late(5059, came).late is None and late(5060, came).late is not None
