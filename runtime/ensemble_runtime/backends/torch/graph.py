"""Makes torch models cheap to call.

A call of ``ExportedProgram.module()`` spends 150 to 200 us in Python on guards and on the tree of its arguments,
whatever the model computes. The same graph with flat arguments, compiled by TorchScript, costs a tenth of that, keeps
its variable sizes (it is compiled from the graph's text, not traced), and gains the CPU optimisations of frozen
modules: folded batch norms, weights laid out for oneDNN.
"""

from __future__ import annotations

import contextlib
import copy
import io
import re
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.export import ExportedProgram
from torch.fx.graph import CodeGen

_MAX_RELOAD_BYTES = 2**29
"""Bytes of weights."""
_CONVOLUTION = re.compile(r"aten::\w*conv")


@dataclass(frozen=True, slots=True)
class FlatProgram:
    """An exported program as a module that takes its tensors by position and answers a flat tuple."""

    module: torch.fx.GraphModule
    inputs: tuple[str, ...]
    types: tuple[torch.dtype | None, ...]
    """Of the inputs, as exported."""
    outputs: tuple[str | None, ...]
    """Names, where the program answers a dictionary or an object with fields."""


def flatten_program(program: ExportedProgram, precision: torch.dtype) -> FlatProgram:
    """Make a program cheap to call.

    Guards are left out: their code comes from the file, and shapes are checked before and after.

    Args:
        program: On its final device.
        precision: Floating-point type of weights and of the tensors that the graph itself makes.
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
        if not _is_tensor(node) and not node.users:  # a constant that the exporter was given, e.g. None
            graph.erase_node(node)
    arguments = [(node, name) for node, name in arguments if _is_tensor(node) or node.users]
    return FlatProgram(
        torch.fx.GraphModule(unlifted, graph).to(precision),
        tuple(name for _, name in arguments),
        tuple(node.meta["val"].dtype if _is_tensor(node) else None for node, _ in arguments),
        _leaf_names(spec.out_spec) if spec.out_spec is not None else (),
    )


def _leaf_names(spec: Any, label: str | None = None) -> tuple[str | None, ...]:
    """The key or field that each tensor of a structure stands under; None where it has a place alone."""
    if spec.is_leaf():
        return (label,)
    context = spec.context
    if isinstance(context, list) and context and isinstance(context[0], list):  # a dataclass: fields, and empty ones
        context = context[0]
    fields = getattr(context, "_fields", context)  # of a named tuple: its class
    keyed = isinstance(fields, list | tuple) and len(fields) == spec.num_children
    names: list[str | None] = []
    for place, child in enumerate(spec.children()):
        key = str(fields[place]) if keyed else None
        below = key if label is None else f"{label}.{key or place}"
        names += _leaf_names(child, below)
    return tuple(names)


def script_module(module: torch.fx.GraphModule) -> torch.jit.ScriptModule:
    """Compile a flat module with TorchScript.

    Raises:
        Exception: the graph holds something that TorchScript does not know, e.g. a higher-order operator.
    """
    graph = copy.deepcopy(module.graph)
    for node in graph.nodes:
        # TorchScript resolves overloads by itself and calls sizes by another name.
        if node.target is torch.ops.aten.sym_size.int:
            node.target = torch.ops.aten.size
        elif isinstance(node.target, torch._ops.OpOverload):
            node.target = node.target.overloadpacket
    with suppress_warnings():
        return _reload(torch.jit.script(torch.fx.GraphModule(module, graph).eval()))


def _reload(module: torch.jit.ScriptModule) -> torch.jit.ScriptModule:
    """The module as if it came from a file: what a process compiles itself torch never forgets, nor its weights.

    Large ones stay as they are: it takes their weights twice for a moment, and torch goes on to compute them.
    """
    if sum(tensor.nbytes for tensor in module.state_dict().values()) > _MAX_RELOAD_BYTES:
        return module
    written = io.BytesIO()
    torch.jit.save(module, written)
    written.seek(0)
    return torch.jit.load(written)


def freeze_module(module: torch.jit.ScriptModule) -> Any:
    """With its weights as constants, and without what only training needs; it may have been saved so."""
    with suppress_warnings():
        return torch.jit.freeze(module.eval()) if hasattr(module, "training") else module


def optimize_for_cpu(module: torch.jit.ScriptModule, precision: torch.dtype) -> Any:
    """A frozen copy for inference on a CPU; convolutions in FP32 with weights laid out for oneDNN."""
    found = freeze_module(module)
    with suppress_warnings():
        # Without convolutions all that the pass does is to turn the weights of linear layers round, which makes every
        # batch of more than two rows slower, by 3 to 6 %.
        convolves = _CONVOLUTION.search(str(found.graph)) is not None
        return torch.jit.optimize_for_inference(found) if convolves and precision is torch.float32 else found


@contextlib.contextmanager
def suppress_warnings() -> Iterator[None]:
    """Without TorchScript's warnings that it is deprecated: torch offers no other way to calls this cheap."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def _cast_factory_ops(graph: torch.fx.Graph, precision: torch.dtype) -> None:
    """Make what the graph creates match weights of another precision, e.g. the zero state of a recurrent layer."""
    for node in list(graph.nodes):
        if node.target is torch.ops.aten._assert_tensor_metadata.default:
            graph.erase_node(node)
        elif node.kwargs.get("dtype") is torch.float32 and not any(map(_is_tensor, node.all_input_nodes)):
            node.update_kwarg("dtype", precision)


def _is_tensor(node: torch.fx.Node) -> bool:
    return isinstance(node.meta.get("val"), torch.Tensor)


# Whether torch may multiply numbers of FP32 in TF32 on a GPU, which is said of each member.


def with_tf32(module: Any, *, tf32: bool) -> Callable[..., Any]:
    """A module that may use TF32 or not: torch knows that of the process, which may serve several members."""
    forward = module.forward if isinstance(module, torch.jit.ScriptModule) else module
    matrices, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn

    def compute(*inputs: torch.Tensor) -> Any:
        if matrices.allow_tf32 is not tf32 or cudnn.allow_tf32 is not tf32:
            matrices.allow_tf32 = cudnn.allow_tf32 = tf32
        return forward(*inputs)

    return compute


# What TorchScript's traces hold of the process that made them, and another one has to take out.
#
# Tensors that a model makes, as the first state of a recurrent layer, were made on the device where it was traced, and in
# the precision that it had there. Convolutions hold what cuDNN was told: whether to use TF32, and to try its algorithms.


_FLOAT32, _DTYPE_CODES = 6, {torch.float32: 6, torch.float16: 5, torch.bfloat16: 15}
"""TorchScript's numbers of datatypes."""
_FACTORY_OPS = {f"aten::{name}" for name in ("arange", "empty", "full", "linspace", "ones", "rand", "randn", "zeros")}
"""Operators that make tensors of numbers alone."""
_CONV_ARGUMENTS, _CONV_TRANSPOSE_ARGUMENTS = (0, 1, 2, 3, 4, 5, 8), (0, 1, 2, 3, 4, 7, 8, 5)
"""Which arguments of a traced convolution the operators take that programs call, in their order."""


def retarget_trace(
    module: torch.jit.ScriptModule, device: torch.device, precision: torch.dtype
) -> torch.jit.ScriptModule:
    """Change a module as if it had been traced on this device, in this precision and process."""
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
    """Have a node compute on the device that it named another one for."""
    lengths = [use.user.kind() == "aten::_pack_padded_sequence" for output in node.outputs() for use in output.uses()]
    if any(lengths):  # which are read on the host
        return
    for place, given in enumerate(node.inputs()):
        if isinstance(_constant(given), torch.device):
            _replace_input(graph, node, place, device)


def _keep_on_host(node: Any) -> None:
    """Single whole numbers, as sizes are computed with: what reads one on the device waits for it."""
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
    plain = graph.create(f"aten::{name}{rank}d", [given[place] for place in order], 1)
    plain.insertBefore(node)
    plain.output().setType(node.output().type())
    node.output().replaceAllUsesWith(plain.output())
    node.destroy()


def _constant(value: Any) -> Any:
    return value.toIValue() if value.node().kind() == "prim::Constant" else None


def _replace_input(graph: Any, node: Any, place: int, constant: Any) -> None:
    with graph.insert_point_guard(node):
        node.replaceInput(place, graph.insertConstant(constant))
