"""Transforms on real nodes: the operator profiles them, and the pod runs them."""

from __future__ import annotations

import hashlib
import json
import shutil
import urllib.error
import urllib.request
from collections.abc import Callable
from io import BytesIO
from types import SimpleNamespace

import numpy as np
import pytest
from onnx import TensorProto, helper
from PIL import Image

from support import sample_transforms
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.models import COLUMNS, profile
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)  # the first test brings the cluster up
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


@pytest.mark.slow
def test_photos_of_any_size_are_served(machines: Machines, cluster: Cluster, served: Callable[..., Served]) -> None:
    photos = served("photos", 1, devices={"kinds": ["CPU"], "max": 1})
    content = build_mean_color_model()
    (machines.models.folder / "mean-color.onnx").write_bytes(content)
    folder = photos.manifest["spec"]["members"][0]["model"]["uri"].rpartition("/")[0]
    model = {"uri": f"{folder}/mean-color.onnx", "format": "ONNX", "sha256": hashlib.sha256(content).hexdigest()}
    namespace = photos.space.namespace
    member_profile = profile(SimpleNamespace(name="color", digest=model["sha256"]), namespace)
    cluster.plane.kubectl("apply", "-f", "-", manifests=[member_profile], namespace=namespace)
    photos.apply(
        transforms=[{"type": "Photo"}],
        members=[{"name": "color", "model": model, "batchSizes": [8]}],
        inputs=[{"name": "image", "datatype": "UINT8", "shape": [SIDE, SIDE, 3]}],
        outputs=[{"name": "color", "datatype": "FP32", "shape": [3], "kind": "Regression"}],
    )
    photos.wait()

    url = f"{cluster.url(namespace, 'photos')}/v2/models/photos/infer"
    for size, color in (((1920, 1080), (200, 30, 90)), ((50, 70), (10, 220, 128))):
        file = BytesIO()
        Image.new("RGB", size, color).save(file, "JPEG", quality=95)
        request = urllib.request.Request(url, file.getvalue(), {"Content-Type": "image/jpeg"})
        with urllib.request.urlopen(request, timeout=30) as response:
            (output,) = json.load(response)["outputs"]
        np.testing.assert_allclose(np.ravel(output["data"]), color, atol=3)

    with pytest.raises(urllib.error.HTTPError) as rejected:
        urllib.request.urlopen(url, file.getvalue()[:100], timeout=30)
    with rejected.value as response:
        assert response.code == 400

    # Decoding a 1080p JPEG takes far longer than this member does.
    status = photos.space.status("photos")
    assert status["bottleneck"].startswith("transform Photo") and status["rate"] < 2000
    (pod,) = photos.pods()
    cores = json.loads(pod["metadata"]["annotations"]["ensembles.dev/transform-cores"])["cores"]
    assert pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] == str(1 + cores)


@pytest.mark.slow
def test_python_transform_comes_from_a_volume_and_outlives_an_update(
    machines: Machines, cluster: Cluster, served: Callable[..., Served]
) -> None:
    rule = {"rule": "WeightedMean", "predictions": "Probabilities"}
    custom = served("custom", 2, devices={"kinds": ["CPU"], "max": 1}, combination=rule)
    shutil.copy(sample_transforms.__file__, machines.models.folder / "steps.py")
    transform = sample_transforms.declare("Repeat") | {"files": {"code": {"uri": "pvc://models/steps.py"}}}
    rows = np.random.default_rng(0).normal(size=(3, COLUMNS)).astype(np.float32)
    with custom.claim_models(machines):
        custom.apply(transforms=[transform])
        custom.wait("Accepted", "False")
        assert custom.space.condition("custom", "Accepted")[1] == "CustomCodeNotAllowed"
        assert not custom.space.items("pods", "custom")
        try:
            cluster.chart.install(flags=["--set", "allowCustomCode=true"])
            custom.wait()
            custom.wait("UpToDate")
            assert custom.right(rows, custom.predict(rows))

            containers = custom.containers()
            first, second = custom.manifest["spec"]["members"]
            with custom.load() as load:
                load.more()
                custom.apply(members=[first, second | {"weight": 3.0}])
                custom.wait("UpToDate")
                load.more()
            assert not load.failures, load.summary()
            custom.settled()
            wait_for(lambda: custom.right(rows, custom.predict(rows)), "the new weights")
            assert custom.containers() == containers
        finally:
            cluster.chart.install()
