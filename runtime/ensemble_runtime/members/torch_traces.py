"""What TorchScript's traces hold of the process that made them, and another one has to take out.

Tensors that a model makes, as the first state of a recurrent layer, were made on the device where it was traced, and in
the precision that it had there. Convolutions hold what cuDNN was told: whether to use TF32, and to try its algorithms.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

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
