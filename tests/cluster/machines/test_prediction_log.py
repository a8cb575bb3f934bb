"""Pods on real nodes write their prediction log to a claim, and to an object store through the sidecar."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from io import BytesIO
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from support.testbed.machines import OUTSIDE_ADDRESS, Machines
from support.testbed.models import COLUMNS
from support.testbed.served import Served
from support.testbed.store import KEY, SECRET, Store

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
ROWS = np.linspace(-2, 2, 5 * COLUMNS, dtype=np.float32).reshape(5, COLUMNS)
AT_SHUTDOWN = {"sampleRatio": 1, "flushSeconds": 3600}
DEVICES = {"kinds": ["CPU"], "max": 1}


def test_sidecar_uploads_the_last_file_of_a_deleted_pod(machines: Machines, served: Callable[..., Served]) -> None:
    digits = served("digits", 2, devices=DEVICES)
    with Store({}, OUTSIDE_ADDRESS) as store:
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_ENDPOINT_URL": store.url}
        meta = {"name": "writer", "namespace": digits.space.namespace}
        keys |= {"AWS_EC2_METADATA_DISABLED": "true"}
        machines.plane.admin.create({"apiVersion": "v1", "kind": "Secret", "metadata": meta, "stringData": keys})
        digits.apply(serving={"predictionLog": {"uri": "s3://models/log", "secretName": "writer", **AT_SHUTDOWN}})
        digits.wait()
        assert digits.pods()[0]["status"]["qosClass"] == "Guaranteed"
        response = digits.predict(ROWS)
        digits.delete()
    (content,) = store.objects.values()
    assert pq.read_table(BytesIO(content))["output_y"].to_pylist() == response.tolist()


def test_pod_writes_to_its_path_on_a_claim(machines: Machines, served: Callable[..., Served]) -> None:
    digits = served("digits", 2, devices=DEVICES, placement={"nodeSelector": {"kubernetes.io/hostname": "node-3"}})
    admin, node, namespace = machines.plane.admin, machines.nodes["node-3"], digits.space.namespace
    path = "/var/lib/ensembles/prediction-logs"
    subprocess.run(node.within("install", "-d", "-g", "65532", "-m", "2770", path), check=True)
    size, shared = {"storage": "1Gi"}, {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    volume = shared | {"capacity": size, "hostPath": {"path": path}}
    claim = shared | {"volumeName": namespace, "resources": {"requests": size}}
    admin.create({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": namespace}, "spec": volume})
    meta = {"name": "logs", "namespace": namespace}
    admin.create({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": meta, "spec": claim})
    digits.apply(serving={"predictionLog": {"uri": "pvc://logs/team/digits", **AT_SHUTDOWN}})
    digits.wait()
    response = digits.predict(ROWS)
    digits.delete()
    admin.delete(f"/api/v1/persistentvolumes/{namespace}")
    assert pq.read_table(node.private(Path(path)) / "team" / "digits")["output_y"].to_pylist() == response.tolist()
