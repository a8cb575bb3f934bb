"""The nnU-Net example on a real node, in an image with the extra. The volumes are synthetic.

The file name keeps this test out of collection, because the image has 7.8 GB. The nightly workflow runs it.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import yaml

from support.nnunet.commands import NAME, import_folder, post_scan
from support.nnunet.folders import predict_with_nnunet, provide_trained
from support.nnunet.volumes import decode_volume
from support.testbed import images
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(1800)


def test_example_is_profiled_and_served(
    machines: Machines, cluster: Cluster, served: Callable[..., Served], tmp_path: Path
) -> None:
    trained = provide_trained("plain")
    manifest = import_folder(trained.folder, tmp_path)
    (exported,) = tmp_path.glob("*-members")
    shutil.copytree(exported, machines.models.folder, dirs_exist_ok=True)
    spec = yaml.safe_load(manifest.read_text().replace(f"file://./{exported.name}", cluster.models))["spec"]
    spec["transforms"][0]["options"] = {"totalScanMemoryMib": 256}

    image = images.with_extra("nnunet")
    machines.nodes["node-2"].load(images.provide_derived(image))
    placement = {"image": image.name, "nodeSelector": {"kubernetes.io/hostname": "node-2"}}
    ensemble = served(NAME, 1, devices={"kinds": ["CPU"], "max": 1}, placement=placement)
    try:
        cluster.chart.install(flags=["--set", "allowCustomCode=true"])
        ensemble.apply(**spec)
        ensemble.wait(seconds=900)
        url = cluster.url(ensemble.space.namespace, NAME)
        status, body = post_scan(url, (trained.images / "scan_1_0000.nii.gz").read_bytes())
    finally:
        cluster.chart.install()

    assert status == 200, body
    mask = decode_volume(body)
    expected = decode_volume((predict_with_nnunet(trained) / "scan_1.nii.gz").read_bytes())
    assert mask.geometry == expected.geometry
    assert np.mean(mask.voxels == expected.voxels) >= 0.9999
