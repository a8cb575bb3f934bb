"""`helm test`, as a user runs it after an install: a model, a profile, a plan, a pod, a prediction."""

from __future__ import annotations

import json
import subprocess

import pytest

from support.testbed.cluster import Cluster

pytestmark = pytest.mark.timeout(900)


def test_helm_test_serves_an_ensemble_and_reads_a_prediction(cluster: Cluster) -> None:
    plane, chart = cluster.plane, cluster.chart
    try:
        chart.helm("test", chart.release, "--timeout", "300s", timeout=400)
    except subprocess.CalledProcessError as error:
        marked = ("-l", f"ensembles.dev/test={chart.release}", "--tail=-1")
        pytest.fail(f"{error.stdout}{error.stderr}\n{plane.kubectl('logs', *marked, namespace=chart.namespace)}")
    assert not plane.kubectl("get", "ie", "--output=name", namespace=chart.namespace)  # it cleans up


@pytest.mark.slow
@pytest.mark.usefixtures("machines")
def test_gpu_test_fails_on_gpus_without_a_driver_and_shows_why(cluster: Cluster) -> None:
    """The nodes offer GPUs through a device plugin, and give their pods no driver."""
    chart = cluster.chart
    placement = {"resources": {"requests": {"cpu": "100m", "memory": "256Mi"}}}
    values = {"enabled": True, "timeoutSeconds": 120, "placement": placement}
    chart.install(flags=("--set-json", f"tests.gpu={json.dumps(values)}"))
    try:
        with pytest.raises(subprocess.CalledProcessError) as failure:
            chart.helm("test", chart.release, "--logs", "--timeout", "300s", timeout=700)
    finally:
        pods = f"{chart.fullname}-test", f"{chart.fullname}-test-gpu"
        cluster.plane.kubectl("delete", "pod", *pods, "--ignore-not-found", namespace=chart.namespace)
        chart.install()

    output = failure.value.stdout + failure.value.stderr
    assert "predicted" in output, output  # the test on a CPU
    assert "serving: found no working GPU" in output and "the GPU test failed" in output, output
