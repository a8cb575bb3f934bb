"""An INT8 member on real nodes, which derive it from the FP32 file and the manifest alone."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import numpy as np
import onnx
import pytest
from onnx import numpy_helper

from ensemble_runtime.config.calibration import Calibration, TensorRange
from ensemble_runtime.util.cpu_features import list_accelerated_precisions
from support.testbed.machines import Machines
from support.testbed.models import CLASSIFIERS, COLUMNS
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)


@pytest.mark.slow
def test_int8_member_is_profiled_and_served(machines: Machines, served: Callable[..., Served]) -> None:
    classifier = CLASSIFIERS[0]
    graph = onnx.load_from_string(classifier.content)  # repeating the columns makes the layer wide enough to quantize
    graph.graph.node.insert(0, onnx.helper.make_node("Concat", ["x", "x"], ["wide"], axis=1))
    graph.graph.node[1].input[0] = "wide"
    graph.graph.initializer[0].CopyFrom(numpy_helper.from_array(np.tile(classifier.weights / 2, (2, 1)), "weights"))
    (machines.models.folder / "wide.onnx").write_bytes(content := graph.SerializeToString())
    digest = hashlib.sha256(content).hexdigest()
    ensemble = served("quantized", 1, devices={"kinds": ["CPU"], "max": 1})
    uri = ensemble.manifest["spec"]["members"][0]["model"]["uri"].rpartition("/")[0] + "/wide.onnx"
    member = {
        "name": "wide",
        "model": {"uri": uri, "format": "ONNX", "sha256": digest},
        "batchSizes": [4],
        "precision": "INT8",
        "calibration": Calibration(model=digest, tensors={"wide": TensorRange(low=-4, high=4)}).encode(),
        "engines": {"pin": ["onnx.cpu.openvino-int8"]},
    }
    ensemble.apply(members=[member])
    ensemble.wait()
    rows = np.random.default_rng(0).uniform(-2, 2, (16, COLUMNS)).astype(np.float32)
    error = np.abs(ensemble.predict(rows) - classifier.predict(rows)).max()
    assert error < 0.05 and bool(error > 1e-4) is ("INT8" in list_accelerated_precisions())
