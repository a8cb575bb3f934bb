"""The scoring Job under the real Job controller and scheduler, with simulated nodes."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Space, ensemble
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("scoring", count=2),)
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start(space: Space, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    space.plane.kubectl("label", "namespace", space.namespace, "pod-security.kubernetes.io/enforce=restricted")
    (manifest := tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(ensemble("offline", space.namespace)))
    # The role lacks pods/log, because simulated nodes have no kubelet for the API server to connect to.
    token, kubectl = (
        space.plane.service_account(space.namespace, "user"),
        partial(space.plane.kubectl, namespace=space.namespace),
    )
    kubectl("create", "role", "user", "--verb=get,list,create,delete", "--resource=jobs,pods,events,modelprofiles")
    kubectl("create", "rolebinding", "user", "--role=user", f"--serviceaccount={space.namespace}:user")
    monkeypatch.setenv("KUBECONFIG", str(space.plane.kubeconfig(token)))
    command = [sys.executable, "-m", "ensemblectl", "score", manifest, "--cluster", "--image=runtime"]
    command += ["--data=s3://bucket/rows", "--out=s3://bucket/scores", "--gpus=1"]
    with ExitStack() as stack:

        def run(*more: str) -> subprocess.Popen[str]:
            process = stack.enter_context(subprocess.Popen([*command, *more], text=True, stderr=subprocess.PIPE))
            (watchdog := threading.Timer(120, process.kill)).start()  # the test blocks on its output
            stack.callback(watchdog.cancel)
            stack.callback(process.kill)
            return process

        yield run
    space.plane.kubectl("delete", "job", "--all", namespace=space.namespace)


@pytest.mark.slow
def test_job_waits_for_free_gpus_survives_eviction_and_stops_on_bad_data(
    space: Space, kwok: Kwok, start: Start
) -> None:
    def pods(phase: str) -> list[dict[str, Any]]:
        found = space.plane.admin.items(path, labelSelector="app.kubernetes.io/component=scoring")
        return [pod for pod in found if pod["status"]["phase"] == phase]

    path = f"/api/v1/namespaces/{space.namespace}/pods"
    space.apply("serving", devices={"kinds": ["GPU"], "max": 1})
    space.wait("serving")
    serving = [pod["metadata"]["uid"] for pod in space.pods("serving")]
    run = start("--parallelism=2")
    assert any("Insufficient nvidia.com/gpu" in line for line in run.stderr)
    wait_for(lambda: len(pods("Running")) == 1, "one pod runs")
    (pod,) = pods("Running")
    assert pod["metadata"]["annotations"]["ensembles.dev/ensemble.yaml"].count("kind: ModelProfile") == 2
    assert [pod["metadata"]["uid"] for pod in space.pods("serving")] == serving

    other = start("--parallelism=3")
    assert "other settings" in other.communicate()[1] and other.returncode == 76

    preempted = {"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}
    space.plane.admin.merge(
        f"{path}/{pod['metadata']['name']}/status", {"status": {"phase": "Failed", "conditions": [preempted]}}
    )
    wait_for(lambda: len(pods("Running")) == 1, "the other pod gets the GPU")
    wait_for(lambda: len(pods("Pending")) == 1, "a replacement")
    assert pods("Pending")[0]["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"] == "0"
    kwok.finish(pods("Running")[0], 65, "ensemblectl: too many bad rows")
    assert "too many bad rows" in run.stderr.read() and run.wait() == 65
    (job,) = space.plane.admin.items(f"/apis/batch/v1/namespaces/{space.namespace}/jobs")
    assert {condition["reason"] for condition in job["status"]["conditions"]} == {"PodFailurePolicy"}

    assert any("created Job" in line for line in start("--parallelism=1").stderr), "a finished Job is replaced"
