"""The built-in autoscaler and the example's HorizontalPodAutoscaler scale replicas up and down."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from support.testbed.custom_metrics import CustomMetrics
from support.testbed.images import REPOSITORY
from support.testbed.load import Load, Rows
from support.testbed.machines import OUTSIDE_ADDRESS, Machines
from support.testbed.operating import A100
from support.testbed.processes import wait_for
from support.testbed.scraping import samples
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up
EXAMPLE = REPOSITORY / "examples" / "kubernetes" / "autoscaling.yaml"
HASTE = {"stabilizationWindowSeconds": 2, "policies": [{"type": "Pods", "value": 1, "periodSeconds": 2}]}
CLIENTS = 24
"""Closed-loop clients. One replica has all of their requests in flight, and each of two replicas has half."""


@pytest.fixture
def custom_metrics(machines: Machines) -> Iterator[None]:
    """The API that an adapter would serve."""
    with CustomMetrics(machines.plane, OUTSIDE_ADDRESS):
        yield


def answered(pod: dict[str, Any]) -> float:
    """Return the number of completed requests."""
    return sum(value for _, value in samples(pod, "ensemble_inference_request_success_total"))


def foreseen(rows: Rows, answer: Rows) -> bool:
    """Return whether a response is that of a simulated member, which depends only on the row."""
    mean = rows.mean(axis=1, dtype=np.float64)[:, None] + np.arange(answer.shape[1]) / answer.shape[1]
    return np.allclose(answer, mean, atol=1e-4)


def test_rising_and_falling_load_scales_up_and_down_without_a_failed_request(served: Callable[..., Served]) -> None:
    """A replica serves about 40 rows/s within the target. Half of the clients keep their connections."""
    digits = served(
        "scaled",
        1,
        devices={"simulated": [{"type": A100, "memoryMib": 40_960}]},
        combination={"rule": "Mean", "predictions": "Values"},
        objective={"p99Ms": 400},
        autoscaling={"maxDevices": 2, "scaleDownSeconds": 10},
    )
    digits.manifest["spec"]["members"][0]["batchSizes"] = [1]
    digits.profiles(A100, seconds=0.02)
    digits.apply()
    digits.has(1)
    (first,) = digits.pods()
    namespace = digits.space.namespace
    url = f"{digits.cluster.url(namespace, digits.name)}/v2/models/{digits.name}/infer"
    with Load(url, foreseen, clients=4, per_second=24) as peak:
        digits.has(2)
    (second,) = (pod for pod in digits.pods() if pod["metadata"]["uid"] != first["metadata"]["uid"])
    with Load(url, foreseen, clients=8, per_second=3) as rest:  # these clients connect to both replicas
        wait_for(lambda: answered(second) > 0, "a response from the new replica")
        digits.has(1)
        rest.more(8)

    assert not peak.failures and not rest.failures, (peak.summary(), rest.summary())
    assert digits.pods()[0]["metadata"]["uid"] == first["metadata"]["uid"]
    assert {"ScaledUp", "ScaledDown"} <= {event["reason"] for event in digits.space.events()}
    command = [Path(sys.executable).with_name("ensemblectl"), "explain", digits.name, "--namespace", namespace]
    environment = {"KUBECONFIG": str(digits.cluster.plane.kubeconfig())}
    explained = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    assert "Autoscaling: 1 replica" in explained and "ScaledUp" in explained and "ScaledDown" in explained


@pytest.mark.usefixtures("custom_metrics")
def test_hpa_scales_up_under_load_and_down_afterwards(served: Callable[..., Served]) -> None:
    """A simulated device takes time but no CPU, so the queue length equals the number of clients."""
    (autoscaler,) = yaml.safe_load_all(EXAMPLE.read_text())
    name = autoscaler["spec"]["scaleTargetRef"]["name"]
    values = {"rule": "Mean", "predictions": "Values"}
    simulated = {"simulated": [{"type": A100, "memoryMib": 40_960}]}
    digits = served(name, 1, devices=simulated, combination=values)
    digits.profiles(A100, seconds=0.02)
    digits.apply()
    digits.has(1)
    autoscaler["spec"]["behavior"] = {"scaleUp": HASTE, "scaleDown": HASTE}  # the default would take 15 minutes
    plane, namespace = digits.cluster.plane, digits.space.namespace
    plane.kubectl("apply", "-f", "-", manifests=[autoscaler], namespace=namespace)
    url = f"{digits.cluster.url(namespace, name)}/v2/models/{name}/infer"
    with Load(url, foreseen, clients=CLIENTS, per_second=1000) as load:
        digits.has(2)
        before = [answered(pod) for pod in digits.pods()]
        wait_for(
            lambda: all(now > then + 20 for now, then in zip(map(answered, digits.pods()), before, strict=True)),
            "answers from both copies",
        )
        assert digits.space.ensemble(name)["spec"]["replicas"] == 2
        load.more(100)
        assert len(digits.pods()) == 2, "each has a queue as short as was asked for"
    digits.has(1)
    assert not load.failures, load.summary()
    assert digits.space.ensemble(name)["spec"]["replicas"] == 1
    (seen,) = plane.admin.items(f"/apis/autoscaling/v2/namespaces/{namespace}/horizontalpodautoscalers")
    assert {c["type"]: c["status"] for c in seen["status"]["conditions"]}["ScalingActive"] == "True"
