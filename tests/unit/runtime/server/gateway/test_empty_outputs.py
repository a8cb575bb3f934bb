"""An output without elements, such as that of a photo without detections, travels between pods."""

from __future__ import annotations

import json

import numpy as np

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.server.cells.remote.wire import ShardCodec
from ensemble_runtime.server.gateway.response import copy_tensor


def test_head_accepts_an_empty_output_of_a_shard():
    boxes = TensorSpec(name="boxes", datatype="FP32", shape=[-1, 4])
    codec = ShardCodec(RuntimeConfig.model_construct(inputs=(), outputs=(boxes,)))
    entry = {"name": "boxes@m", "datatype": "FP32", "shape": [1, 0, 4], "parameters": {"binary_data_size": 0}}
    document = memoryview(json.dumps({"outputs": [entry]}).encode())

    response = codec.decode_response(["m"], None, 1, document, copy_tensor(np.zeros((1, 0, 4), np.float32)))

    assert response.outputs["m"][0].shape == (1, 0, 4)
