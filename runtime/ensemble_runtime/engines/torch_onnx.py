"""Computes torch modules on cores with ONNX Runtime, which is quicker with most nets.

It lays their weights out beforehand, where torch does so for every batch, and its operators cost less to call.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import onnxruntime
import torch

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.onnx.model import session_options
from ensemble_runtime.backends.torch.graph import freeze_module, suppress_warnings
from ensemble_runtime.config import Device
from ensemble_runtime.devices.resources import available_memory
from ensemble_runtime.engines.fusion.torch_stacking import StackedModule

_MAX_WEIGHT_BYTES = 2**29
"""Of a module's weights."""
_MEMORY_FACTOR = 16
"""So many times its weights have to be free: while it is turned into a graph they are there up to six times, and the
members beside it may be at the same."""

_OPSET = 17
_SUPPORTED_OPS = {
    "Int", "ScalarImplicit", "__getitem__", "_convolution", "abs", "adaptive_avg_pool1d", "adaptive_avg_pool2d", "add",
    "addmm", "arange", "avg_pool1d", "avg_pool2d", "baddbmm", "batch_norm", "bmm", "cat", "chunk", "clamp", "clamp_min",
    "contiguous", "conv1d", "conv2d", "conv3d", "conv_transpose1d", "conv_transpose2d", "conv_transpose3d", "detach",
    "div", "dropout", "elu", "embedding", "eq", "erf", "exp", "expand", "expand_as", "feature_dropout", "flatten", "ge",
    "gelu", "group_norm", "gru", "gt", "hardsigmoid", "hardswish", "hardtanh", "layer_norm", "le", "leaky_relu",
    "linear", "log", "log_softmax", "lstm", "lt", "masked_fill", "matmul", "max_pool1d", "max_pool2d", "maximum",
    "mean", "minimum", "mm", "mul", "ne", "neg", "ones", "permute", "pow", "relu", "relu6", "reshape", "rsqrt", "rsub",
    "scaled_dot_product_attention", "select", "sigmoid", "silu", "size", "slice", "softmax", "softplus", "split",
    "split_with_sizes", "sqrt", "squeeze", "stack", "sub", "sum", "t", "tanh", "to", "transpose", "unbind", "unflatten",
    "unsqueeze", "view", "where", "zeros",
}  # fmt: skip
"""Operators that mean the same in both libraries, whatever the numbers."""
_EMBEDDING = """
graph(%words, %index, %padding, %scaled, %sparse):
    %found : Tensor = aten::embedding(%words, %index, %padding, %scaled, %sparse)
    return (%found)
"""
_CHECKED_EMBEDDING = """
graph(%words, %index, %padding, %scaled, %sparse):
    %none : int = prim::Constant[value=0]()
    %beyond : int = prim::Constant[value=2147483647]()
    %below : Tensor = aten::lt(%index, %none)
    %checked : Tensor = aten::masked_fill(%index, %below, %beyond)
    %found : Tensor = aten::embedding(%words, %checked, %padding, %scaled, %sparse)
    return (%found)
"""
"""torch refuses an index below 0, where ONNX Runtime counts from the end; one beyond it both refuse."""
_TENSOR, _TUPLE = "TensorType", "TupleType"
_SUPPORTED_PRIMITIVES = {"Constant", "ListConstruct", "ListUnpack", "NumToTensor", "TupleConstruct", "TupleUnpack"}


class ExportedGraph(NamedTuple):
    """A graph of ONNX, and what its inputs and outputs are called, in the module's order."""

    model: bytes
    inputs: Sequence[str]
    outputs: Sequence[str]
    alone: bool = False
    """Whether the module answers a tensor and no tuple."""


def in_onnx_runtime(
    module: torch.jit.ScriptModule, example: tuple[torch.Tensor, ...], variable: Sequence[Sequence[int]], device: Device
) -> Callable[..., Any] | None:
    """What answers as the module does; for arguments and errors see `export_to_onnx`."""
    found = export_to_onnx(module, example, variable)
    return found and OnnxSession(found, device)


def export_to_onnx(
    module: torch.jit.ScriptModule, example: tuple[torch.Tensor, ...], variable: Sequence[Sequence[int]]
) -> ExportedGraph | None:
    """The module as a graph.

    Args:
        module: In FP32, on cores.
        example: Its inputs.
        variable: The axes of each input whose lengths vary.

    Returns:
        None where it holds what may mean something else in ONNX, or answers no plain tensors.

    Raises:
        Exception: whatever torch raises; not every module can be exported.
    """
    whole = freeze_module(module)
    graph = whole.graph
    size = _weight_bytes(graph)
    if (
        not all(map(_is_supported, graph.nodes()))
        or size > _MAX_WEIGHT_BYTES
        or _MEMORY_FACTOR * size > available_memory()
    ):
        return None
    answer = next(graph.outputs()).type()
    alone = answer.kind() == _TENSOR
    if not alone and not (answer.kind() == _TUPLE and all(part.kind() == _TENSOR for part in answer.elements())):
        return None
    torch._C._jit_pass_custom_pattern_based_rewrite_graph(_EMBEDDING, _CHECKED_EMBEDDING, graph)
    count = 1 if alone else len(answer.elements())
    inputs, outputs = [f"input{i}" for i in range(len(example))], [f"output{i}" for i in range(count)]
    written = io.BytesIO()
    with suppress_warnings(), _suppress_stdout():
        torch.onnx.export(
            StackedModule(
                [whole], range(count), torch.device("cpu")
            ),  # traced, it tells the shapes that some operators need
            example,
            written,
            dynamo=False,
            opset_version=_OPSET,
            input_names=inputs,
            output_names=outputs,
            dynamic_axes={name: list(axes) for name, axes in zip(inputs, variable, strict=True)},
        )
    return ExportedGraph(written.getvalue(), inputs, outputs, alone)


class OnnxSession:
    """A session that takes and gives torch's tensors, whose memory numpy's arrays share."""

    def __init__(self, graph: ExportedGraph, device: Device) -> None:
        """Open it on cores."""
        session = onnxruntime.InferenceSession(graph.model, session_options(device), providers=["CPUExecutionProvider"])
        self._run = session.run
        _, self._given, self._wanted, self._alone = graph

    def __call__(self, *inputs: torch.Tensor) -> Any:
        """The module's answer."""
        found = [torch.from_numpy(answer) for answer in self.on_arrays([tensor.numpy() for tensor in inputs])]
        return found[0] if self._alone else tuple(found)

    def on_arrays(self, inputs: Sequence[Array]) -> list[Array]:
        """The same without torch's tensors in between."""
        found: list[Array] = self._run(self._wanted, dict(zip(self._given, inputs, strict=True)))
        return found


def _weight_bytes(graph: Any) -> int:
    constants = (node.t("value") for node in graph.findAllNodes("prim::Constant") if _holds_tensor(node))
    return sum(tensor.numel() * tensor.element_size() for tensor in constants)


def _holds_tensor(node: Any) -> bool:
    return bool(node.hasAttribute("value")) and node.kindOf("value") == "t"


def _is_supported(node: Any) -> bool:
    space, _, name = str(node.kind()).partition("::")
    if name == "floor_divide":  # a size is never below 0, where ONNX rounds the other way
        return bool(next(node.inputs()).node().kind() == "prim::NumToTensor")
    return (
        name.removesuffix("_") in _SUPPORTED_OPS
        if space == "aten"
        else space == "prim" and name in _SUPPORTED_PRIMITIVES
    )


@contextlib.contextmanager
def _suppress_stdout() -> Iterator[None]:
    """Without the graphs that torch prints where it fails."""
    with contextlib.redirect_stdout(io.StringIO()):
        yield
