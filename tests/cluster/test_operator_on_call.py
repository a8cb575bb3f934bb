"""What an on-call engineer expects of a revert, a restart and a change of capacity, with a real API server."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

from ensemble_operator.api.status import ABORT, PROMOTE
from ensemblectl.clients.cluster import Cluster, connect
from support.testbed.kwok import gpu_node
from support.testbed.operating import Operator, Space, digest, ensemble, is_ready
from support.testbed.processes import wait_for
from support.testbed.reported_load import ReportedLoad, report_load

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("on-call", count=3),)
ONE = {"kinds": ["GPU"], "max": 1}
ANALYZED = {"inPlace": False, "analysis": {}}
"""Simulated pods cannot analyze a model, so a changed one waits until it is promoted or aborted by hand."""


@pytest.fixture
def cli(space: Space, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """The client behind `ensemblectl promote`, `abort` and `restart`."""
    kubeconfig = str(space.plane.kubeconfig())
    monkeypatch.setattr("kubernetes.config.kube_config.KUBE_CONFIG_DEFAULT_LOCATION", kubeconfig)
    return connect(None, space.namespace)


def apply(space: Space, model: str, **spec: Any) -> None:
    """Apply the ensemble `e`, whose only member has this model."""
    body = ensemble("e", space.namespace, {model: 1.0}, devices=ONE, **spec)
    body["spec"]["members"][0]["name"] = "member"
    space.plane.admin.apply(body)


def list_served_models(space: Space) -> set[str]:
    """Return the models that the pods were given."""
    updates = [pod["metadata"]["annotations"]["ensembles.dev/update"] for pod in space.pods("e")]
    return {model for model in "ab" if any(digest(model) in update for update in updates)}


def hold_model_b(space: Space, **spec: Any) -> None:
    """Serve the model a, and change it to b, which then waits for a decision."""
    apply(space, "a", rollout=ANALYZED, **spec)
    space.wait("e", "UpToDate")
    apply(space, "b", rollout=ANALYZED, **spec)
    wait_for(lambda: "id" in space.status("e").get("rollout", {}) and get_phase(space) == "AwaitingPromotion", "a hold")


def get_phase(space: Space) -> str | None:
    """Return the phase of the rollout, once the status describes the current spec."""
    body = space.ensemble("e")
    is_current = body["status"]["observedGeneration"] == body["metadata"]["generation"]
    return body["status"].get("rollout", {}).get("phase") if is_current else None


def test_revert_to_a_model_that_has_served_needs_no_analysis(space: Space, cli: Cluster) -> None:
    hold_model_b(space)
    cli.decide_rollout("e", PROMOTE)
    space.wait("e", "UpToDate")
    assert list_served_models(space) == {"b"}

    apply(space, "a", rollout=ANALYZED)

    space.wait("e", "UpToDate", seconds=30)
    assert list_served_models(space) == {"a"}


def test_more_capacity_does_not_resume_an_aborted_change(space: Space, cli: Cluster) -> None:
    objective = {"p99Ms": 250}
    hold_model_b(space, objective=objective, autoscaling={"maxDevices": 1})
    cli.decide_rollout("e", ABORT)
    wait_for(lambda: get_phase(space) == "RolledBack", "the rollback")

    apply(space, "b", rollout=ANALYZED, objective=objective, autoscaling={"minReplicas": 2, "maxDevices": 3})

    wait_for(lambda: space.status("e").get("readyReplicas") == 2, "a second replica", 60)
    assert get_phase(space) == "RolledBack"
    assert list_served_models(space) == {"a"}


def test_restart_after_a_rejection_restarts_the_serving_model(space: Space, operator: Operator, cli: Cluster) -> None:
    hold_model_b(space)
    cli.decide_rollout("e", ABORT)
    wait_for(lambda: get_phase(space) == "RolledBack", "the rollback")
    before = space.list_pod_uids("e")

    cli.restart("e")

    wait_for(lambda: not space.list_pod_uids("e") & before, "the end of the old pod", 30)
    operator.idle(0.5)
    assert [is_ready(pod) for pod in space.pods("e")] == [True]
    assert list_served_models(space) == {"a"}
    assert space.condition("e", "Degraded")[:2] == ("True", "RolledBack")


@pytest.mark.slow
def test_hpa_without_metrics_removes_no_replica(space: Space) -> None:
    def has_no_metrics() -> bool:
        conditions = space.plane.admin.get(hpa).get("status", {}).get("conditions", ())
        return any(condition["reason"] == "FailedGetPodsMetric" for condition in conditions)

    apply(space, "a", objective={"p99Ms": 250}, autoscaling={"minReplicas": 3, "maxDevices": 3, "scaleDownSeconds": 5})
    space.wait("e", "UpToDate")
    before = space.list_pod_uids("e")
    target = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "name": "e"}
    metric = {"metric": {"name": "absent"}, "target": {"type": "AverageValue", "averageValue": "1"}}
    spec = {"scaleTargetRef": target, "maxReplicas": 3, "metrics": [{"type": "Pods", "pods": metric}]}
    hpa = space.create("autoscaling/v2", "HorizontalPodAutoscaler", "e", spec)

    wait_for(lambda: space.condition("e", "ScalingActive")[1] == "HpaConflict", "the conflict")
    wait_for(has_no_metrics, "the HPA's failure")
    time.sleep(15)  # the stabilization window, and two polls

    assert len(before) == 3 and space.list_pod_uids("e") == before


@pytest.fixture
def busy() -> Iterator[ReportedLoad]:
    with report_load(10_000) as load:
        yield load


@pytest.mark.slow
def test_rollout_completes_while_the_autoscaler_lacks_gpus(space: Space, busy: ReportedLoad) -> None:
    def is_short_of_gpus() -> bool:
        busy.redirect_pods(space, "e")
        return space.status("e").get("readyReplicas") == 3 and space.condition("e", "CapacityLimited")[0] == "True"

    spec = {"objective": {"p99Ms": 250}, "autoscaling": {"maxDevices": 8}, "serving": {"metricsPort": busy.port}}
    apply(space, "a", **spec)
    wait_for(is_short_of_gpus, "a demand for more GPUs than exist")
    before = space.list_pod_uids("e")

    apply(space, "a", **spec, restartedAt="1")

    space.wait("e", "UpToDate", seconds=60)
    assert not space.list_pod_uids("e") & before
    assert is_short_of_gpus()
    assert "True" not in (space.condition("e", "Reconciling")[0], space.condition("e", "Stalled")[0])
