"""Loads the models that saved code has captured, and that their libraries cannot pickle whole.

Saved folders refer to these functions by name, so they must stay in this module.
"""

from __future__ import annotations

import io
import os
from typing import Any


def load_script_module(content: bytes, device: str = "cpu", *, widens_halves: bool = False) -> Any:
    """Return a TorchScript module; see `Placement` for the other arguments."""
    import torch

    module = torch.jit.load(io.BytesIO(content), map_location=device)
    for part in module.modules():
        for name in part._c._method_names():
            _replace_gpu_constants(part._c._get_method(name).graph, device)
    has_halves = any(weight.dtype in (torch.float16, torch.bfloat16) for weight in module.parameters())
    return module.float() if widens_halves and has_halves else module


def _replace_gpu_constants(graph: Any, device: str) -> None:
    """A trace records the device of each tensor that the module creates, which `map_location` leaves as it is."""
    for node in graph.findAllNodes("prim::Constant"):
        is_device = node.output().type().kind() == "DeviceObjType"
        if is_device and node.s("value") != "cpu":
            node.s_("value", device)


def load_onnx_session(content: bytes) -> Any:
    """Return a session of ONNX Runtime on the CPU, with as many threads as the other pools of this process."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    threads = os.environ.get("OMP_NUM_THREADS", "")
    if threads.isdecimal():
        options.intra_op_num_threads = int(threads)
    return onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])


def create_pretrained_model(owner: type, recorders: Any) -> Any:
    """Return an empty model of transformers. Only a constructor registers its class, which hidden states need."""
    from transformers import modeling_utils

    dict.update(vars(modeling_utils)["_CAN_RECORD_REGISTRY"], {str(owner): recorders})
    return object.__new__(owner)
