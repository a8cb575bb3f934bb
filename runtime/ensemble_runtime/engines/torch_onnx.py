"""The engine that runs a torch model on CPU with ONNX Runtime, which is faster for most networks.

ONNX Runtime prepacks the weights once, where torch does so for every batch, and it has less overhead per operator.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import onnxruntime
import torch

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.onnx.model import session_options
from ensemble_runtime.backends.torch.graph import freeze_module, suppress_warnings
from ensemble_runtime.backends.torch.model import TorchModel
from ensemble_runtime.config import Device
from ensemble_runtime.devices.resources import available_memory
from ensemble_runtime.engines.base import Engine, ModelTarget
from ensemble_runtime.engines.torch_stacking import StackedModule
from ensemble_runtime.engines.torchscript import shared_script

_MAX_WEIGHT_BYTES = 2**29
"""Larger models stay in torch."""
_MEMORY_FACTOR = 16
"""The free memory that an export requires, as a multiple of the weights.

The export holds up to six copies, and other members may be exporting at the same time.
"""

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
"""Operators that have the same semantics in both libraries for all values."""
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
"""torch rejects a negative index, where ONNX Runtime counts from the end. Both reject one that is too large."""
_TENSOR, _TUPLE = "TensorType", "TupleType"
_SUPPORTED_PRIMITIVES = {"Constant", "ListConstruct", "ListUnpack", "NumToTensor", "TupleConstruct", "TupleUnpack"}


class OnnxRuntimeEngine(Engine[ModelTarget, Model]):
    """Exports an FP32 torch model to ONNX, and runs it in ONNX Runtime."""

    priority = 20
    max_time_ratio = 1.02  # ties go to ONNX Runtime, so that all cells of a member select the same engine
    propagates_out_of_memory = True

    def applies(self, target: ModelTarget) -> bool:
        """See `Engine.applies`."""
        return isinstance(target.model, TorchModel) and target.model.precision is torch.float32

    def build(self, target: ModelTarget) -> Model | None:
        """See `Engine.build`."""
        model = target.model
        assert isinstance(model, TorchModel)
        session = convert_to_session(shared_script(target), model.example_inputs(), model.dynamic_axes(), target.device)
        return None if session is None else model.with_forward(session)


class ExportedGraph(NamedTuple):
    """A serialized ONNX model, with the names of its inputs and outputs in the module's order."""

    model: bytes
    inputs: Sequence[str]
    outputs: Sequence[str]
    is_single: bool = False
    """Whether the module returns a single tensor instead of a tuple."""


def convert_to_session(
    module: torch.jit.ScriptModule, example: tuple[torch.Tensor, ...], variable: Sequence[Sequence[int]], device: Device
) -> Callable[..., Any] | None:
    """Return an ONNX Runtime session that replaces the module; see `export_to_onnx` for arguments and errors."""
    result = export_to_onnx(module, example, variable)
    return result and OnnxSession(result, device)


def export_to_onnx(
    module: torch.jit.ScriptModule, example: tuple[torch.Tensor, ...], variable: Sequence[Sequence[int]]
) -> ExportedGraph | None:
    """Export a module to ONNX.

    Args:
        module: An FP32 module on CPU.
        example: Example inputs.
        variable: The dynamic axes of each input.

    Returns:
        None if the module is too large, has an operator whose semantics may differ in ONNX, or returns anything but
        tensors.

    Raises:
        Exception: Any error that torch raises on a module that it cannot export.
    """
    frozen = freeze_module(module)
    graph = frozen.graph
    size = _weight_bytes(graph)
    if (
        not all(map(_is_supported, graph.nodes()))
        or size > _MAX_WEIGHT_BYTES
        or _MEMORY_FACTOR * size > available_memory()
    ):
        return None
    output = next(graph.outputs()).type()
    is_single = output.kind() == _TENSOR
    if not is_single and not (output.kind() == _TUPLE and all(part.kind() == _TENSOR for part in output.elements())):
        return None
    torch._C._jit_pass_custom_pattern_based_rewrite_graph(_EMBEDDING, _CHECKED_EMBEDDING, graph)
    count = 1 if is_single else len(output.elements())
    inputs, outputs = [f"input{i}" for i in range(len(example))], [f"output{i}" for i in range(count)]
    buffer = io.BytesIO()
    with suppress_warnings(), _suppress_stdout():
        torch.onnx.export(
            StackedModule(
                [frozen], range(count), torch.device("cpu")
            ),  # retracing records the shapes that some operators need
            example,
            buffer,
            dynamo=False,
            opset_version=_OPSET,
            input_names=inputs,
            output_names=outputs,
            dynamic_axes={name: list(axes) for name, axes in zip(inputs, variable, strict=True)},
        )
    return ExportedGraph(buffer.getvalue(), inputs, outputs, is_single)


class OnnxSession:
    """An ONNX Runtime session that can be called like a torch module. Tensors and arrays share their memory."""

    def __init__(self, graph: ExportedGraph, device: Device) -> None:
        """Create a session on CPU."""
        session = onnxruntime.InferenceSession(graph.model, session_options(device), providers=["CPUExecutionProvider"])
        self._run = session.run
        _, self._input_names, self._output_names, self._is_single = graph

    def __call__(self, *inputs: torch.Tensor) -> Any:
        """Return the outputs in the structure that the module returns."""
        result = [torch.from_numpy(output) for output in self.run_arrays([tensor.numpy() for tensor in inputs])]
        return result[0] if self._is_single else tuple(result)

    def run_arrays(self, inputs: Sequence[Array]) -> list[Array]:
        """Run on numpy arrays, without the conversion to tensors and back."""
        result: list[Array] = self._run(self._output_names, dict(zip(self._input_names, inputs, strict=True)))
        return result


def _weight_bytes(graph: Any) -> int:
    constants = (node.t("value") for node in graph.findAllNodes("prim::Constant") if _holds_tensor(node))
    return sum(tensor.numel() * tensor.element_size() for tensor in constants)


def _holds_tensor(node: Any) -> bool:
    return bool(node.hasAttribute("value")) and node.kindOf("value") == "t"


def _is_supported(node: Any) -> bool:
    namespace, _, name = str(node.kind()).partition("::")
    if name == "floor_divide":  # ONNX rounds negative quotients differently, but sizes are never negative
        return bool(next(node.inputs()).node().kind() == "prim::NumToTensor")
    return (
        name.removesuffix("_") in _SUPPORTED_OPS
        if namespace == "aten"
        else namespace == "prim" and name in _SUPPORTED_PRIMITIVES
    )


@contextlib.contextmanager
def _suppress_stdout() -> Iterator[None]:
    """Suppress the graphs that torch prints when an export fails."""
    with contextlib.redirect_stdout(io.StringIO()):
        yield
