"""Keeps quantized graphs exact on x86 CPUs without VNNI.

There, ONNX Runtime's kernels for signed 8-bit weights add pairs of products in 16 bits, which saturates. A session
option converts the weights to unsigned ones, whose kernels are exact. It is set only where it is needed, because
ONNX Runtime fails to load some valid graphs with it, on any CPU.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime

from ensemble_runtime.data.storage.external_data import has_marker

logger = logging.getLogger(__name__)

_EXACT_KERNELS = "session.x64quantprecision"
_QUANTIZED_MARKERS = (b"uantize", b"Integer", b"QLinear")
"""Parts of the names of quantized operators, such as DequantizeLinear and MatMulInteger."""
_PROBE = """
<ir_version: 8, opset_import: ["" : 17]>
probe (uint8[4, 64] x, int8[64, 16] w) => (int32[4, 16] y) { y = MatMulInteger(x, w) }
"""


def create_exact_session(model: bytes | str, options: Any, **kwargs: Any) -> Any:
    """Create an `InferenceSession` whose CPU kernels do not saturate, or log that they may.

    Args:
        model: The serialized model, or its path.
        kwargs: Other arguments of `InferenceSession`.

    Raises:
        Exception: Any error of ONNX Runtime.
    """
    if not (has_marker(model, *_QUANTIZED_MARKERS) and has_saturating_kernels()):
        return onnxruntime.InferenceSession(model, options, **kwargs)

    # ONNX Runtime's exceptions have no common base class. The last attempt raises those with another cause.
    options.add_session_config_entry(_EXACT_KERNELS, "1")
    with suppress(Exception):
        return onnxruntime.InferenceSession(model, options, **kwargs)
    with suppress(Exception):
        return onnxruntime.InferenceSession(_copy_shared_weights(model), options, **kwargs)
    options.add_session_config_entry(_EXACT_KERNELS, "0")
    session = onnxruntime.InferenceSession(model, options, **kwargs)
    logger.warning(
        "a quantized model does not load with the exact kernels for CPUs without VNNI, so its results may differ on "
        "this CPU; quantize it in the QDQ format, or with `weight_type=QuantType.QUInt8`"
    )
    return session


@cache
def has_saturating_kernels() -> bool:
    """Return whether the default kernels saturate. A run shows that even where /proc/cpuinfo describes another CPU."""
    import onnx

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    probe = onnx.parser.parse_model(_PROBE).SerializeToString()
    session = onnxruntime.InferenceSession(probe, options, providers=["CPUExecutionProvider"])
    (sums,) = session.run(None, {"x": np.full((4, 64), 255, np.uint8), "w": np.full((64, 16), 127, np.int8)})
    return bool((sums != 64 * 255 * 127).any())


def _copy_shared_weights(model: bytes | str) -> bytes:
    """Give each node its own copy of its signed 8-bit constants, because ONNX Runtime converts each only once."""
    import onnx

    parsed = onnx.load_from_string(model if isinstance(model, bytes) else Path(model).read_bytes())
    graph = parsed.graph
    _copy_weight_dequantizers(graph)
    signed = {tensor.name: tensor for tensor in graph.initializer if tensor.data_type == onnx.TensorProto.INT8}
    for index, node in enumerate(graph.node):
        for position, name in enumerate(node.input):
            if name in signed:
                node.input[position] = f"{name}/copy-{index}-{position}"
                graph.initializer.append(signed[name])
                graph.initializer[-1].name = node.input[position]
    content: bytes = parsed.SerializeToString()
    return content


def _copy_weight_dequantizers(graph: Any) -> None:
    """Give each consumer of dequantized weights its own DequantizeLinear node. Unused nodes are dropped at load."""
    constants = {tensor.name for tensor in graph.initializer}
    dequantizers = {}
    nodes = []
    for index, node in enumerate(map(deepcopy, graph.node)):
        if node.op_type == "DequantizeLinear" and node.input[0] in constants:
            dequantizers[node.output[0]] = node
        for position, name in enumerate(node.input):
            if name in dequantizers:
                dequantizer = deepcopy(dequantizers[name])
                dequantizer.name = f"{name}/copy-{index}-{position}"
                dequantizer.output[0] = dequantizer.name
                node.input[position] = dequantizer.name
                nodes.append(dequantizer)
        nodes.append(node)
    del graph.node[:]
    graph.node.extend(nodes)
