"""Transformations of torch modules: flattening, scripting, freezing, and retargeting of traces.

A call of ``ExportedProgram.module()`` spends 150 to 200 us in Python on guards and pytree handling, whatever the model
computes. The same graph with flat arguments, compiled by TorchScript, has a tenth of that overhead. It keeps its
dynamic shapes, because it is scripted and not traced, and it can be frozen, which folds batch norms and lays out
weights for oneDNN.
"""

from __future__ import annotations

import contextlib
import copy
import io
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.export import ExportedProgram
from torch.fx.graph import CodeGen

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.installation import suggest_packages

_MAX_RELOAD_BYTES = 2**29
"""Modules with more bytes of weights are not reloaded; see `_reload`."""
_CONVOLUTION = re.compile(r"aten::\w*conv")
_FLOAT32, _DTYPE_CODES = 6, {torch.float32: 6, torch.float16: 5, torch.bfloat16: 15}
"""TorchScript's integer codes for dtypes."""
_FACTORY_OPS = {f"aten::{name}" for name in ("arange", "empty", "full", "linspace", "ones", "rand", "randn", "zeros")}
"""Operators that create tensors from scalars."""
_DROPOUT_OPS = [f"aten::{x}dropout{y}" for x in ("", "feature_", "alpha_", "feature_alpha_") for y in ("", "_")]
"""Operators whose third argument is the training mode."""
_RECURRENT_MODES = {1: "RNN_TANH", 3: "GRU", 4: "LSTM"}
"""By the number of gates. The activation does not change the layout of the weights."""
_CONV_ARGUMENTS, _CONV_TRANSPOSE_ARGUMENTS = (0, 1, 2, 3, 4, 5, 8), (0, 1, 2, 3, 4, 7, 8, 5)
"""The positions of the arguments of `aten::_convolution` that the public operators take, in their order."""


@dataclass(frozen=True, slots=True)
class FlatProgram:
    """An exported program as a module with positional tensor inputs and a flat tuple of outputs."""

    module: torch.fx.GraphModule
    inputs: tuple[str, ...]
    types: tuple[torch.dtype | None, ...]
    """The input dtypes, as exported."""
    outputs: tuple[str | None, ...]
    """The output names, if the program returns a dictionary or an object with fields."""


def has_torchscript() -> bool:
    """Return whether this torch can load and compile TorchScript, which 2.16 has removed."""
    return hasattr(getattr(torch, "jit", None), "load")


def is_script(module: Any) -> bool:
    """Return whether a module is TorchScript."""
    return has_torchscript() and isinstance(module, torch.jit.ScriptModule)


def load_script(path: Path, device: torch.device | str, **options: Any) -> Any:
    """Load a TorchScript archive.

    Raises:
        ModelInvalidError: This torch has no TorchScript.
        Exception: Any error that torch raises on a damaged archive.
    """
    if not has_torchscript():
        raise ModelInvalidError(
            f"torch {torch.__version__} cannot load TorchScript, which was removed in 2.16; save the model with "
            f"torch.export.save, or {suggest_packages('torch<2.16')}"
        )
    with suppress_warnings():
        return torch.jit.load(path, map_location=device, **options)


def flatten_program(program: ExportedProgram, precision: torch.dtype) -> FlatProgram:
    """Convert an exported program to a module with low call overhead.

    Guards are omitted: their code comes from the file, and shapes are validated before and after each call.

    Args:
        program: The program, on its final device.
        precision: The floating-point dtype of the weights and of the tensors that the graph creates.
    """
    unlifted = program.module(check_guards=False)
    graph = unlifted.graph
    graph.set_codegen(CodeGen())
    if precision is not torch.float32:
        _cast_factory_ops(graph, precision)
    placeholders = [node for node in graph.nodes if node.op == "placeholder"]
    spec = program.call_spec
    given = _leaf_names(spec.in_spec) if spec.in_spec is not None else ()
    named = given if len(given) == len(placeholders) else (None,) * len(placeholders)
    arguments = [(node, name or str(node.target)) for node, name in zip(placeholders, named, strict=True)]
    for node, _ in arguments:
        if not _is_tensor(node) and not node.users:  # a constant argument of the export, such as None
            graph.erase_node(node)
    arguments = [(node, name) for node, name in arguments if _is_tensor(node) or node.users]
    module = cast_weights(torch.fx.GraphModule(unlifted, graph), precision)
    input_names = tuple(name for _, name in arguments)
    input_types = tuple(node.meta["val"].dtype if _is_tensor(node) else None for node, _ in arguments)
    output_names = _leaf_names(spec.out_spec) if spec.out_spec is not None else ()
    return FlatProgram(module, input_names, input_types, output_names)


def cast_weights(module: Any, precision: torch.dtype) -> Any:
    """Cast a module's weights to a precision. With FP32, the default, a module with float64 weights keeps them."""
    keeps_float64 = precision is torch.float32 and torch.float64 in weight_dtypes(module)
    if not keeps_float64:
        module = module.to(precision)
    if any(weight.is_cuda for weight in module.parameters()):
        flatten_recurrent_weights(module)
    return module


def flatten_recurrent_weights(module: Any) -> None:
    """Move the weights of each recurrent layer into one block, which cuDNN would otherwise copy together in each call.

    `torch.nn.LSTM` does so whenever it is moved or cast, but a model file has only the weights and the operator.
    """
    for layer in module.modules():
        weights = dict(layer.named_parameters(recurse=False))
        flat_layer = _build_recurrent_layer(weights)
        if flat_layer is None:
            continue
        flat_layer.load_state_dict(weights)
        for name, flat_weight in flat_layer.named_parameters():
            weights[name].data = flat_weight.data


def _build_recurrent_layer(weights: Mapping[str, torch.Tensor]) -> torch.nn.RNNBase | None:
    """Return a layer whose parameters have the names and shapes of these, or None if there is no such layer."""
    first, recurrent, projection = (weights.get(f"weight_{kind}_l0") for kind in ("ih", "hh", "hr"))
    if first is None or recurrent is None:
        return None
    hidden_size = (recurrent if projection is None else projection).shape[-1]
    mode = _RECURRENT_MODES.get(len(first) // hidden_size)
    if mode is None:
        return None
    is_bidirectional = "weight_ih_l0_reverse" in weights
    layer = torch.nn.RNNBase(
        mode,
        first.shape[-1],
        hidden_size,
        num_layers=sum(name.startswith("weight_ih_l") and not name.endswith("_reverse") for name in weights),
        bias="bias_ih_l0" in weights,
        bidirectional=is_bidirectional,
        proj_size=0 if projection is None else len(projection),
        device=first.device,
        dtype=first.dtype,
    )
    shapes = {name: weight.shape for name, weight in layer.named_parameters()}
    return layer if shapes == {name: weight.shape for name, weight in weights.items()} else None


def weight_dtypes(module: Any) -> list[torch.dtype]:
    """Return the floating-point dtypes of a module's parameters and buffers, or of a frozen module's constants."""
    tensors = [*module.parameters(), *module.buffers()]
    if not tensors and is_script(module):
        constants = (node.output().toIValue() for node in module.graph.findAllNodes("prim::Constant"))
        tensors = [value for value in constants if isinstance(value, torch.Tensor) and value.dim()]
    return [tensor.dtype for tensor in tensors if tensor.is_floating_point()]


def input_dtype(module: Any) -> torch.dtype | None:
    """Return the dtype of a module's first weight, which its inputs need; None if it has no weights."""
    return next(iter(weight_dtypes(module)), None)


def uses_autograd(module: Any) -> bool:
    """Return whether a TorchScript module computes gradients in `forward`."""
    if not is_script(module):
        return False
    graph = module.inlined_graph
    return any(graph.findAllNodes(operator) for operator in ("aten::grad", "aten::backward"))


def with_autograd(forward: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a callable so that it can differentiate with respect to its inputs, even in inference mode."""

    def compute(*inputs: torch.Tensor) -> Any:
        # TorchScript's optimizer would specialize the graph in ways that drop or break the inner gradient.
        with torch.inference_mode(False), torch.enable_grad(), torch.jit.optimized_execution(False):
            return forward(*(x.clone().requires_grad_(x.is_floating_point()) for x in inputs))

    return compute


def has_switchable_dropout(module: torch.jit.ScriptModule) -> bool:
    """Return whether a module has dropout that follows its training mode. In a trace, the mode is a constant."""
    graph = module.inlined_graph
    return any(_constant(node.inputsAt(2)) is None for name in _DROPOUT_OPS for node in graph.findAllNodes(name))


def enable_dropout(module: Any) -> int:
    """Switch every dropout operator on, leave all other layers in evaluation mode, and return their number."""
    if isinstance(module, torch.fx.GraphModule):
        nodes = [x for x in module.graph.nodes if getattr(x.target, "_schema", None) is not None]
        nodes = [node for node in nodes if node.target._schema.name in _DROPOUT_OPS]
        for node in nodes:
            node.update_arg(2, True)
        module.recompile()
        return len(nodes)
    graph = module.graph
    torch._C._jit_pass_inline(graph)
    nodes = [node for name in _DROPOUT_OPS for node in graph.findAllNodes(name)]
    for node in nodes:
        _replace_input(graph, node, 2, True)
    return len(nodes)


def _leaf_names(spec: Any, label: str | None = None) -> tuple[str | None, ...]:
    """Return the key or field name of each tensor in a pytree, or None for a positional one."""
    if spec.is_leaf():
        return (label,)
    context = spec.context
    if isinstance(context, list) and context and isinstance(context[0], list):  # a dataclass: [fields, None fields]
        context = context[0]
    fields = getattr(context, "_fields", context)  # the context of a named tuple is its class
    keyed = isinstance(fields, list | tuple) and len(fields) == spec.num_children
    names: list[str | None] = []
    for index, child in enumerate(spec.children()):
        key = str(fields[index]) if keyed else None
        path = key if label is None else f"{label}.{key or index}"
        names += _leaf_names(child, path)
    return tuple(names)


def script_module(module: torch.fx.GraphModule) -> torch.jit.ScriptModule:
    """Compile a flat module with TorchScript.

    Raises:
        Exception: TorchScript does not support the graph, for example because of a higher-order operator.
    """
    graph = copy.deepcopy(module.graph)
    for node in graph.nodes:
        # TorchScript resolves overloads itself, and has another name for `sym_size`.
        if node.target is torch.ops.aten.sym_size.int:
            node.target = torch.ops.aten.size
        elif isinstance(node.target, torch._ops.OpOverload):
            node.target = node.target.overloadpacket
    with suppress_warnings():
        return _reload(torch.jit.script(torch.fx.GraphModule(module, graph).eval()))


def as_script(module: Any) -> torch.jit.ScriptModule:
    """Return a loaded module as TorchScript; see `script_module` for errors."""
    return script_module(module) if isinstance(module, torch.fx.GraphModule) else module


def _reload(module: torch.jit.ScriptModule) -> torch.jit.ScriptModule:
    """Save and reload a module, because torch never frees a module that the process compiled, or its weights.

    Large modules are returned unchanged: reloading briefly doubles their weights, and they stay in torch anyway.
    """
    if sum(tensor.nbytes for tensor in module.state_dict().values()) > _MAX_RELOAD_BYTES:
        return module
    buffer = io.BytesIO()
    torch.jit.save(module, buffer)
    buffer.seek(0)
    return torch.jit.load(buffer)


def freeze_module(module: torch.jit.ScriptModule) -> Any:
    """Inline the weights as constants and remove training-only code, unless the module is already frozen."""
    with suppress_warnings():
        return torch.jit.freeze(module.eval()) if hasattr(module, "training") else module


def optimize_for_cpu(module: torch.jit.ScriptModule, precision: torch.dtype) -> Any:
    """Return a frozen copy for CPU inference, with the weights of FP32 convolutions laid out for oneDNN."""
    frozen = freeze_module(module)
    with suppress_warnings():
        # Without convolutions, the pass only transposes the weights of linear layers, which slows every batch of more
        # than two rows by 3 to 6%.
        has_convolutions = _CONVOLUTION.search(str(frozen.graph)) is not None
        return torch.jit.optimize_for_inference(frozen) if has_convolutions and precision is torch.float32 else frozen


@contextlib.contextmanager
def suppress_warnings() -> Iterator[None]:
    """Suppress TorchScript's deprecation warnings. torch has no replacement with equally low call overhead."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def _cast_factory_ops(graph: torch.fx.Graph, precision: torch.dtype) -> None:
    """Make the graph create its tensors, such as the initial state of a recurrent layer, in another precision."""
    for node in list(graph.nodes):
        if node.target is torch.ops.aten._assert_tensor_metadata.default:
            graph.erase_node(node)
        elif node.kwargs.get("dtype") is torch.float32 and not any(map(_is_tensor, node.all_input_nodes)):
            node.update_kwarg("dtype", precision)


def _is_tensor(node: torch.fx.Node) -> bool:
    return isinstance(node.meta.get("val"), torch.Tensor)


def with_tf32(module: Any, *, tf32: bool) -> Callable[..., Any]:
    """Wrap a module so that each call sets the TF32 flags, which are global to a process with several members."""
    forward = module.forward if is_script(module) else module
    matrices, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn

    def compute(*inputs: torch.Tensor) -> Any:
        if matrices.allow_tf32 is not tf32 or cudnn.allow_tf32 is not tf32:
            matrices.allow_tf32 = cudnn.allow_tf32 = tf32
        return forward(*inputs)

    return compute


def retarget_trace(
    module: torch.jit.ScriptModule, device: torch.device, precision: torch.dtype
) -> torch.jit.ScriptModule:
    """Modify a module in place as if it had been traced in this process, on this device and in this precision.

    A trace records the device and dtype of the tensors that the model creates, such as the initial state of a
    recurrent layer. Its convolutions record the cuDNN flags for TF32 and benchmarking.
    """
    parts = [part._c for part in module.modules()]
    for graph in [part._get_method(name).graph for part in parts for name in part._method_names()]:
        for node in list(_walk_nodes(graph)):
            _set_device(graph, node, device)
            _keep_on_host(node)
            if node.kind() in _FACTORY_OPS and precision is not torch.float32:
                _set_dtype(graph, node, precision)
            if node.kind() == "aten::_convolution":
                _strip_cudnn_flags(graph, node)
    return module


def _walk_nodes(block: Any) -> Iterator[Any]:
    for node in block.nodes():
        yield node
        for inner in node.blocks():
            yield from _walk_nodes(inner)


def _set_device(graph: Any, node: Any, device: torch.device) -> None:
    """Replace the device constants among a node's inputs."""
    lengths = [use.user.kind() == "aten::_pack_padded_sequence" for output in node.outputs() for use in output.uses()]
    if any(lengths):  # sequence lengths are read on the host
        return
    for index, given in enumerate(node.inputs()):
        if isinstance(_constant(given), torch.device):
            _replace_input(graph, node, index, device)


def _keep_on_host(node: Any) -> None:
    """Keep integer scalars, which shape arithmetic uses, on the host. Reading one from the device synchronizes."""
    if node.kind() == "prim::Constant" and node.hasAttribute("value") and node.kindOf("value") == "t":
        tensor = node.t("value")
        if not tensor.dim() and not tensor.is_floating_point():
            node.t_("value", tensor.cpu())


def _set_dtype(graph: Any, node: Any, precision: torch.dtype) -> None:
    names = [argument.name for argument in torch._C.parse_schema(node.schema()).arguments]
    if "dtype" in names and _constant(node.inputsAt(names.index("dtype"))) == _FLOAT32:
        _replace_input(graph, node, names.index("dtype"), _DTYPE_CODES[precision])


def _strip_cudnn_flags(graph: Any, node: Any) -> None:
    given = list(node.inputs())
    if (transposed := _constant(given[6])) is None:
        return
    sizes = given[3].node()
    rank = sizes.inputsSize() if sizes.kind() == "prim::ListConstruct" else len(_constant(given[3]))
    name, order = ("conv_transpose", _CONV_TRANSPOSE_ARGUMENTS) if transposed else ("conv", _CONV_ARGUMENTS)
    convolution = graph.create(f"aten::{name}{rank}d", [given[index] for index in order], 1)
    convolution.insertBefore(node)
    convolution.output().setType(node.output().type())
    node.output().replaceAllUsesWith(convolution.output())
    node.destroy()


def _constant(value: Any) -> Any:
    return value.toIValue() if value.node().kind() == "prim::Constant" else None


def _replace_input(graph: Any, node: Any, index: int, constant: Any) -> None:
    with graph.insert_point_guard(node):
        node.replaceInput(index, graph.insertConstant(constant))
