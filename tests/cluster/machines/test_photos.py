"""Photos through a transform on real nodes: the operator profiles it, and the pod decodes them."""

from __future__ import annotations

import hashlib
import json
import urllib.request
from collections.abc import Callable
from io import BytesIO

import numpy as np
import pytest
from onnx import TensorProto, helper
from PIL import Image

from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SIDE = 32


def build_mean_color_model() -> bytes:
    nodes = [
        helper.make_node("Cast", ["image"], ["pixels"], to=TensorProto.FLOAT),
        helper.make_node("ReduceMean", ["pixels"], ["color"], axes=[1, 2], keepdims=0),
    ]
    image = helper.make_tensor_value_info("image", TensorProto.UINT8, ["rows", SIDE, SIDE, 3])
    color = helper.make_tensor_value_info("color", TensorProto.FLOAT, ["rows", 3])
    graph = helper.make_graph(nodes, "mean-color", [image], [color])
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8).SerializeToString()


def test_photos_of_any_size_are_served(machines: Machines, cluster: Cluster, served: Callable[..., Served]) -> None:
    photos = served("photos", 1, devices={"kinds": ["CPU"], "max": 1})
    content = build_mean_color_model()
    (machines.models.folder / "mean-color.onnx").write_bytes(content)
    folder = photos.manifest["spec"]["members"][0]["model"]["uri"].rpartition("/")[0]
    model = {"uri": f"{folder}/mean-color.onnx", "format": "ONNX", "sha256": hashlib.sha256(content).hexdigest()}
    photos.apply(
        transforms=[{"type": "Photo"}],
        members=[{"name": "color", "model": model, "batchSizes": [4]}],
        inputs=[{"name": "image", "datatype": "UINT8", "shape": [SIDE, SIDE, 3]}],
        outputs=[{"name": "color", "datatype": "FP32", "shape": [3], "kind": "Regression"}],
    )
    photos.wait(seconds=400)

    url = f"{cluster.url(photos.space.namespace, 'photos')}/v2/models/photos/infer"
    for size, color in (((1920, 1080), (200, 30, 90)), ((50, 70), (10, 220, 128))):
        file = BytesIO()
        Image.new("RGB", size, color).save(file, "JPEG", quality=95)
        request = urllib.request.Request(url, file.getvalue(), {"Content-Type": "image/jpeg"})
        with urllib.request.urlopen(request, timeout=30) as response:
            (output,) = json.load(response)["outputs"]
        np.testing.assert_allclose(np.ravel(output["data"]), color, atol=3)

    # Decoding a 1080p JPEG takes far longer than this member does.
    status = photos.space.status("photos")
    assert status["bottleneck"].startswith("transform Photo") and status["rate"] < 2000
    (pod,) = photos.pods()
    cores = json.loads(pod["metadata"]["annotations"]["ensembles.dev/transform-cores"])["cores"]
    assert pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] == str(1 + cores)
