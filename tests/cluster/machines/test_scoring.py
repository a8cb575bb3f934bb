"""Scores a dataset with a Job on real nodes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from support.testbed.machines import Machines
from support.testbed.models import COLUMNS, combined
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)  # the first test brings the cluster up
ROWS = 300_000


def test_job_scores_every_row_once_although_a_pod_is_killed(
    machines: Machines, served: Callable[..., Served], room: str, tmp_path: Path
) -> None:
    ensemble, plane = served("offline"), machines.plane
    (manifest := tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(ensemble.manifest))
    (volume := tmp_path / "volume").mkdir()
    volume.chmod(0o777)
    x = np.random.default_rng(0).normal(size=(ROWS, COLUMNS)).astype(np.float32)
    table = pa.table({"id": np.arange(ROWS), "x": pa.FixedSizeListArray.from_arrays(x.ravel(), COLUMNS)})
    pq.write_table(table, volume / "rows.parquet", row_group_size=5000)
    shared = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
    size = {"storage": "1Gi"}
    specs = {
        "PersistentVolume": shared | {"capacity": size, "hostPath": {"path": str(volume)}},
        "PersistentVolumeClaim": shared | {"resources": {"requests": size}, "volumeName": room},
    }
    objects = [{"apiVersion": "v1", "kind": k, "metadata": {"name": room}, "spec": spec} for k, spec in specs.items()]
    plane.kubectl("apply", "-f", "-", manifests=objects, namespace=room)

    def first_pod() -> dict | None:
        pods = plane.admin.items(f"/api/v1/namespaces/{room}/pods", labelSelector=f"{index}=1")
        return next((pod for pod in pods if pod["status"]["phase"] == "Running"), None)

    index, out = "batch.kubernetes.io/job-completion-index", volume / "scores"
    command = [sys.executable, "-m", "ensemblectl", "score", manifest, "--id=id", "-o", "json"]
    command += [f"--data=pvc://{room}/*.parquet", f"--out=pvc://{room}/scores"]
    command += ["--cluster", "--parallelism=3", "--cores=1", "--memory-mib=1536"]
    environment = os.environ | {"KUBECONFIG": str(plane.kubeconfig())}
    with subprocess.Popen(command, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as run:
        try:
            wait_for(lambda: run.poll() is not None or first_pod() is not None, "pod 1 runs", 120)
            pod = first_pod()
            assert pod, run.communicate()
            processes = machines.nodes[pod["spec"]["nodeName"]].processes(pod)
            wait_for(lambda: run.poll() is not None or (out / "part-000001.parquet").exists(), "a part of pod 1", 120)
            assert run.poll() is None, run.communicate()
            for pid in processes.values():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            assert not (out / "part-000058.parquet").exists(), "the pod was killed midway"
            committed = (out / "part-000001.parquet").stat().st_ino
            stdout, stderr = run.communicate(timeout=240)
        finally:
            run.kill()

    assert run.returncode == 0, stderr
    assert json.loads(stdout)["rows"] == ROWS and "exit code 137" in stderr
    scores = pq.read_table(out).sort_by("id")
    assert np.array_equal(scores["id"], np.arange(ROWS)) and (out / "_SUCCESS").exists()
    y = scores["y"].combine_chunks().flatten().to_numpy().reshape(ROWS, -1)
    np.testing.assert_allclose(y, combined(ensemble.manifest["spec"], x), atol=1e-5)
    assert (out / "part-000001.parquet").stat().st_ino == committed, "the replacement resumed"
    logs = plane.kubectl("logs", "-l", index, "-c", "runtime", "--tail=-1", namespace=room)
    assert "progress" in logs and "profiled" not in logs
    plane.kubectl("delete", "job", "--all", namespace=room)
    plane.admin.delete(f"/api/v1/persistentvolumes/{room}")
