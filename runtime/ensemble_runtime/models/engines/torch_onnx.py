"""The engines that run a torch model on CPU with ONNX Runtime or OpenVINO, which are faster for most networks.

ONNX Runtime prepacks the weights once, where torch does so for every batch, and it has less overhead per operator.

Like the toolkit's `authoring.torch_export`, this calls `torch.onnx.export`. But that exports the user's Python code,
and must find the branches that the tracer freezes. A member's file is a graph already, so this only checks its
operators.
"""

from __future__ import annotations

import contextlib
import copy
import io
import json
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import onnxruntime
import torch

from ensemble_runtime.config import Device
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.onnx.provider import session_options
from ensemble_runtime.models.backends.torch.graph import freeze_module, has_torchscript, suppress_warnings
from ensemble_runtime.models.backends.torch.model import TorchModel, load_fp32_module
from ensemble_runtime.models.backends.value_ranges import MAX_NETWORK_VALUE, is_bounded
from ensemble_runtime.models.devices.resources import available_memory
from ensemble_runtime.models.engines.base import SMALL_MODEL_BYTES, Engine, ModelTarget, UnsupportedBatchError
from ensemble_runtime.models.engines.openvino import OpenVinoEngine, compile_session
from ensemble_runtime.models.engines.torch_stacking import StackedModule
from ensemble_runtime.models.engines.torchscript import shared_script
from ensemble_runtime.util.cpu_features import list_accelerated_precisions

_MAX_WEIGHT_BYTES = 2**29
"""Larger models stay in torch."""
_MEMORY_FACTOR = 16
"""The free memory that an export requires, as a multiple of the weights.

The export holds up to six copies, and other members may be exporting at the same time.
"""

_ARTIFACT = "torch as ONNX"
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
_FX_ONLY_OPS = ("_assert_tensor_metadata", "alias", "clone", "sym_size")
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
    """Exports a torch model to ONNX in FP32, and runs it in ONNX Runtime."""

    priority = 20
    max_time_ratio = 1.02  # ties go to ONNX Runtime, so that all cells of a member select the same engine
    propagates_out_of_memory = True

    def applies(self, target: ModelTarget) -> bool:
        is_slow = _is_emulated(target) and target.file_bytes >= SMALL_MODEL_BYTES
        return isinstance(target.model, TorchModel) and (target.model.precision is torch.float32 or is_slow)

    def build(self, target: ModelTarget) -> Model | None:
        graph = export_member(target, reload=not target.member.precision.full)
        return None if graph is None else _with_session(target, OnnxSession(graph, target.device))

    def store(self, target: ModelTarget, result: Model) -> None:
        store_export(target)


class TorchOpenVinoEngine(OpenVinoEngine):
    """Exports a torch model to ONNX in FP32, and runs it in OpenVINO in the member's precision."""

    priority = 30

    def supports(self, model: Model) -> bool:
        return isinstance(model, TorchModel)

    def build(self, target: ModelTarget) -> Model | None:
        if (graph := export_member(target, reload=not target.member.precision.full)) is None:
            return None
        session = compile_session(target, self.name, self.select_type(target), lambda: graph.model)
        return None if session is None else _with_session(target, OnnxSession(graph, target.device, session))

    def store(self, target: ModelTarget, result: Any) -> None:
        store_export(target)
        result.module.session.store(target, self.name)


def _is_emulated(target: ModelTarget) -> bool:
    """Return whether the CPU lacks the instructions for the member's precision, so that FP32 is faster."""
    precision = target.member.precision
    return not precision.full and precision.value not in list_accelerated_precisions()


def _with_session(target: ModelTarget, session: OnnxSession) -> TorchModel:
    assert isinstance(target.model, TorchModel)
    model = target.model.with_forward(session)
    model.ignores_precision = _is_emulated(target)
    return model


class ExportedGraph(NamedTuple):
    """A serialized ONNX model, with the names of its inputs and outputs in the module's order."""

    model: bytes
    inputs: Sequence[str]
    outputs: Sequence[str]
    is_single: bool = False
    """Whether the module returns a single tensor instead of a tuple."""


def export_member(target: ModelTarget, *, reload: bool = False, checks_memory: bool = True) -> ExportedGraph | None:
    """Return the target's graph from the cache, or export it once for all engines; see `export_to_onnx`.

    With `reload`, the module comes from the file, and the target's model only supplies the inputs.
    """
    model = target.model
    assert isinstance(model, TorchModel)
    if _ARTIFACT not in target.scratch:
        if (cached := target.artifacts.read(_ARTIFACT)) is not None:
            names, _, content = bytes(cached).partition(b"\n")
            return ExportedGraph(content, *json.loads(names))
        if reload:
            module = load_fp32_module(target.member, target.path, target.inputs)
        else:
            module = shared_script(target) if has_torchscript() else model.module
        example = tuple(x.float() if x.is_floating_point() else x for x in model.example_inputs())
        exported = export_to_onnx(module, example, model.dynamic_axes(), checks_memory=checks_memory)
        target.scratch[_ARTIFACT] = None if exported is None else _add_nan_checks(exported)
    graph: ExportedGraph | None = target.scratch[_ARTIFACT]
    return graph


def _add_nan_checks(graph: ExportedGraph) -> ExportedGraph:
    """If the export fails, its guard runs the batch in torch, which keeps the NaN."""
    from ensemble_runtime.models.backends.onnx.input_checks import add_nan_checks  # it imports onnx

    return graph._replace(model=add_nan_checks(graph.model))


def store_export(target: ModelTarget) -> None:
    """Write the result of `export_member` to the cache, unless it came from there."""
    if (graph := target.scratch.get(_ARTIFACT)) is not None and target.artifacts.is_enabled:
        target.artifacts.write(_ARTIFACT, b"\n".join((json.dumps(graph[1:]).encode(), graph.model)))


def export_to_onnx(
    module: Any, example: tuple[torch.Tensor, ...], variable: Sequence[Sequence[int]], *, checks_memory: bool = True
) -> ExportedGraph | None:
    """Export a module to ONNX.

    Args:
        module: An FP32 module on CPU: TorchScript, or the flat graph of an exported program.
        variable: The dynamic axes of each input.
        checks_memory: Whether a module also counts as too large unless ample memory is free.

    Returns:
        None if the module is too large, has an operator whose semantics may differ in ONNX, or returns anything but
        tensors.

    Raises:
        Exception: Any error that torch raises on a module that it cannot export.
    """
    max_bytes = _compute_max_weight_bytes(checks_memory=checks_memory)
    if isinstance(module, torch.fx.GraphModule):
        return _export_fx_graph(module, example, variable, max_bytes)
    frozen = freeze_module(module)
    graph = frozen.graph
    constants = (node for node in graph.findAllNodes("prim::Constant") if node.hasAttribute("value"))
    weights = (node.t("value") for node in constants if node.kindOf("value") == "t")
    if not all(map(_is_supported, graph.nodes())) or sum(x.numel() * x.element_size() for x in weights) > max_bytes:
        return None
    output = next(graph.outputs()).type()
    is_single = output.kind() == _TENSOR
    if not is_single and not (output.kind() == _TUPLE and all(part.kind() == _TENSOR for part in output.elements())):
        return None
    torch._C._jit_pass_custom_pattern_based_rewrite_graph(_EMBEDDING, _CHECKED_EMBEDDING, graph)
    count = 1 if is_single else len(output.elements())
    inputs, outputs = [f"input{i}" for i in range(len(example))], [f"output{i}" for i in range(count)]
    buffer = io.BytesIO()
    with suppress_warnings(), contextlib.redirect_stdout(io.StringIO()):  # a failed export prints its graph
        torch.onnx.export(
            StackedModule([frozen], range(count), torch.device("cpu")),  # retraced, since some operators need shapes
            example,
            buffer,
            dynamo=False,
            opset_version=_OPSET,
            input_names=inputs,
            output_names=outputs,
            dynamic_axes={name: list(axes) for name, axes in zip(inputs, variable, strict=True)},
        )
    return ExportedGraph(buffer.getvalue(), inputs, outputs, is_single)


def _export_fx_graph(
    module: torch.fx.GraphModule, example: tuple[torch.Tensor, ...], variable: Sequence[Sequence[int]], max_bytes: int
) -> ExportedGraph | None:
    """Export without TorchScript, which takes several times as long."""
    graph, aten = copy.deepcopy(module.graph), torch.ops.aten
    size = sum(tensor.nbytes for tensor in module.state_dict().values())
    if not all(map(_is_supported_fx_node, graph.nodes)) or size > max_bytes:
        return None
    for node in graph.find_nodes(op="call_function", target=aten.embedding.default):  # see `_CHECKED_EMBEDDING`
        with graph.inserting_before(node):
            below = graph.call_function(aten.lt.Scalar, (node.args[1], 0))
            node.update_arg(1, graph.call_function(aten.masked_fill.Scalar, (node.args[1], below, 2**31 - 1)))
    count = len(graph.output_node().args[0])
    inputs, outputs = [f"input{i}" for i in range(len(example))], [f"output{i}" for i in range(count)]
    with suppress_warnings(), contextlib.redirect_stdout(io.StringIO()):  # a failed export prints its graph
        program = torch.onnx.export(
            torch.fx.GraphModule(module, graph).eval(),
            example,
            dynamo=True,
            verbose=False,
            input_names=inputs,
            output_names=outputs,
            dynamic_shapes=tuple(dict.fromkeys(axes, torch.export.Dim.AUTO) for axes in variable),
        )
    return ExportedGraph(program.model_proto.SerializeToString(), inputs, outputs)


def _is_supported_fx_node(node: torch.fx.Node) -> bool:
    if node.op != "call_function":
        return bool(node.op in ("placeholder", "get_attr", "output"))
    if not isinstance(node.target, torch._ops.OpOverload):  # arithmetic on sizes, or an element of a tuple
        return bool(node.target is operator.getitem or isinstance(node.meta.get("val"), torch.SymInt | int))
    name = node.target._schema.name.removeprefix("aten::")
    return name.removesuffix("_") in _SUPPORTED_OPS or name in _FX_ONLY_OPS


def _compute_max_weight_bytes(*, checks_memory: bool) -> int:
    return min(_MAX_WEIGHT_BYTES, available_memory() // _MEMORY_FACTOR) if checks_memory else _MAX_WEIGHT_BYTES


class OnnxSession:
    """An ONNX Runtime session that can be called like a torch module. Tensors and arrays share their memory."""

    def __init__(self, graph: ExportedGraph, device: Device, session: Any = None) -> None:
        """Create a session on CPU, unless `session` is a replacement for it."""
        self.session = session or onnxruntime.InferenceSession(
            graph.model, session_options(device), providers=["CPUExecutionProvider"]
        )
        self._run = self.session.run
        _, self._input_names, self._output_names, self._is_single = graph

    def __call__(self, *inputs: torch.Tensor) -> Any:
        """Return the outputs in the structure that the module returns."""
        arrays = [(tensor.float() if tensor.is_floating_point() else tensor).numpy() for tensor in inputs]
        result = [torch.from_numpy(output) for output in self.run_arrays(arrays)]
        return result[0] if self._is_single else tuple(result)

    def run_arrays(self, inputs: Sequence[Array]) -> list[Array]:
        """Run on numpy arrays, without the conversion to tensors and back.

        Raises:
            UnsupportedBatchError: Only torch computes these values as it should.
        """
        if not all(is_bounded(values, MAX_NETWORK_VALUE) for values in inputs):
            raise UnsupportedBatchError("an input has NaN, infinity or an extreme value")
        result: list[Array] = self._run(self._output_names, dict(zip(self._input_names, inputs, strict=True)))
        return result


def _is_supported(node: Any) -> bool:
    namespace, _, name = str(node.kind()).partition("::")
    if name == "floor_divide":  # ONNX rounds negative quotients differently, but sizes are never negative
        return bool(next(node.inputs()).node().kind() == "prim::NumToTensor")
    return (
        name.removesuffix("_") in _SUPPORTED_OPS
        if namespace == "aten"
        else namespace == "prim" and name in _SUPPORTED_PRIMITIVES
    )
