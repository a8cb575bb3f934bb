"""The real KEDA stops and wakes an autoscaled ensemble with the ScaledObject of the examples."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from support.testbed import binaries
from support.testbed.add_ons import run_keda
from support.testbed.kwok import gpu_node
from support.testbed.operating import Space
from support.testbed.processes import wait_for
from support.testbed.reported_load import ReportedLoad, report_load

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
EXAMPLES = Path(__file__).parents[2] / "examples" / "kubernetes"
NODES = (gpu_node("keda-a", count=2), gpu_node("keda-b", count=2))


@pytest.fixture(autouse=True, scope="module")
def requirements() -> None:
    if why := binaries.missing(["keda"]):
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(why)


def apply_schedule(space: Space, *, is_active: bool) -> None:
    """Apply the example with a schedule that includes the next hours, or excludes them."""
    body = yaml.safe_load((EXAMPLES / "keda-schedule.yaml").read_text())
    body["metadata"]["namespace"] = space.namespace
    body["spec"] |= {"pollingInterval": 1, "cooldownPeriod": 1}
    hour = datetime.now(UTC).hour
    earlier, later = (f"0 {(hour + offset) % 24} * * *" for offset in (-2, 3))
    start, end = (earlier, later) if is_active else (later, earlier)
    body["spec"]["triggers"][0]["metadata"] |= {"timezone": "Etc/UTC", "start": start, "end": end}
    space.plane.admin.apply(body)


def wait_for_replicas(space: Space, load: ReportedLoad, count: int) -> None:
    def has_replicas() -> bool:
        load.redirect_pods(space, "digits")
        is_serving = space.status("digits").get("readyReplicas") == len(space.items("pods")) == count
        return is_serving and space.is_current("digits", "UpToDate")

    wait_for(has_replicas, f"{count} replicas")


def test_keda_decides_between_zero_and_one_and_the_autoscaler_above(space: Space) -> None:
    with report_load(0) as load, run_keda(space.plane, space.namespace):
        space.apply(
            "digits",
            {"a": 1.0},
            objective={"p99Ms": 200},
            autoscaling={"maxDevices": 2, "scaleToZero": True},
            serving={"metricsPort": load.port},
            placement={"nodeSelector": {"kubernetes.io/hostname": "keda-b"}},
        )
        wait_for_replicas(space, load, 1)

        apply_schedule(space, is_active=False)
        wait_for_replicas(space, load, 0)
        assert space.ensemble("digits")["spec"]["replicas"] == 0
        # Only the memory of its last node now leads to the second of two equal nodes.
        space.plane.admin.merge(space.plane.admin.path(space.ensemble("digits")), {"spec": {"placement": None}})
        space.wait("digits", "UpToDate")
        assert not space.items("pods")

        apply_schedule(space, is_active=True)
        wait_for_replicas(space, load, 1)
        assert [pod["spec"]["nodeName"] for pod in space.pods()] == ["keda-b"]
        (hpa,) = space.plane.admin.items(f"/apis/autoscaling/v2/namespaces/{space.namespace}/horizontalpodautoscalers")
        assert hpa["spec"]["maxReplicas"] == 1

        load.rate = space.status("digits")["rate"]
        wait_for_replicas(space, load, 2)
        assert space.ensemble("digits")["spec"]["replicas"] == 1

        apply_schedule(space, is_active=False)
        wait_for_replicas(space, load, 0)
        assert not {"HpaConflict", "Profiling"} & {event["reason"] for event in space.events()}
        # KEDA's finalizer would keep the namespace after KEDA has stopped.
        space.plane.kubectl("delete", "scaledobject", "digits", namespace=space.namespace)
