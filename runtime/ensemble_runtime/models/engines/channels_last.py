"""The engine that lays out convolutional torch models for the tensor cores of a GPU.

Batch norms are folded into the preceding convolutions. In half precision and TF32, cuDNN computes in the channels-last
format. It transposes inputs and weights of any other format before each convolution, and the result after it.
"""

from __future__ import annotations

import copy
from operator import attrgetter
from typing import Any

import torch
from torch.nn.utils.fusion import fuse_conv_bn_weights

from ensemble_runtime.config import Precision
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.torch.graph import freeze_module, with_tf32
from ensemble_runtime.models.backends.torch.model import TorchModel
from ensemble_runtime.models.engines.base import Engine, ModelTarget

_ATEN = torch.ops.aten
_CONVOLUTIONS = (_ATEN.conv2d.default, _ATEN.conv2d.padding)


class ChannelsLastEngine(Engine[ModelTarget, Model]):
    """Folds batch norms, and uses the channels-last format unless strict FP32 rules out tensor cores."""

    # A tie means that Python overhead dominates. A CUDA graph removes it, and then this model has less to compute.
    max_time_ratio = 1.05

    def applies(self, target: ModelTarget) -> bool:
        return isinstance(target.model, TorchModel)

    def build(self, target: ModelTarget) -> Model | None:
        assert isinstance(target.model, TorchModel)
        tf32 = target.member.precision is not Precision.FP32_STRICT
        module = optimize_convolutions(target.model.module, channels_last=tf32)
        return None if module is None else target.model.with_forward(with_tf32(module, tf32=tf32))


def optimize_convolutions(module: Any, *, channels_last: bool) -> Any | None:
    """Return the module with folded batch norms, or None if it has no 2-D convolutions. Unchanged weights are shared.

    Args:
        module: A TorchScript module, or a graph from torch.export.
        channels_last: Also convert the kernels to the channels-last memory format.
    """
    if isinstance(module, torch.fx.GraphModule):
        return _optimize_fx_graph(module, channels_last)
    frozen = freeze_module(module)  # freezing folds the batch norms
    kernels = [node.inputsAt(1).node() for node in frozen.graph.findAllNodes("aten::conv2d")]
    kernels += [node.inputsAt(1).node() for node in frozen.graph.findAllNodes("aten::_convolution")]
    for kernel in kernels:
        if channels_last and kernel.kind() == "prim::Constant" and kernel.t("value").dim() == 4:
            kernel.t_("value", kernel.t("value").contiguous(memory_format=torch.channels_last))
    return frozen if kernels else None


def _optimize_fx_graph(original: torch.fx.GraphModule, channels_last: bool) -> torch.fx.GraphModule | None:
    module = torch.fx.GraphModule(original, copy.deepcopy(original.graph))
    convolutions = [node for target in _CONVOLUTIONS for node in _find_calls(module, target)]
    if not convolutions:
        return None
    with torch.no_grad():
        for i, norm in enumerate(_find_calls(module, _ATEN.batch_norm.default)):
            convolution = norm.args[0]
            if convolution in convolutions and len(convolution.users) == 1:
                _fold_batch_norm(module, convolution, norm, i)
        for i, convolution in enumerate(convolutions if channels_last else ()):
            weights = _read_attribute(module, convolution.args[1]).contiguous(memory_format=torch.channels_last)
            _set_argument(module, convolution, 1, f"turned_{i}", weights)
    for view in _find_calls(module, _ATEN.view.default):  # `view` rejects channels-last tensors
        view.target = _ATEN.reshape.default
    module.graph.eliminate_dead_code()
    return torch.fx.GraphModule(module, module.graph)  # drops the weights that became unused


def _find_calls(module: torch.fx.GraphModule, target: Any) -> list[torch.fx.Node]:
    return list(module.graph.find_nodes(op="call_function", target=target))


def _fold_batch_norm(module: torch.fx.GraphModule, convolution: torch.fx.Node, norm: torch.fx.Node, i: int) -> None:
    """Fold a batch norm into the preceding convolution. This computes in FP32, since FP16 would round twice."""
    kernel, bias = convolution.args[1], (*convolution.args, None)[2]
    weights = [_read_attribute(module, node) for node in (kernel, bias, *norm.args[1:5])]
    precision = weights[0].dtype
    filters, offset, scale, shift, mean, variance = (None if x is None else x.float() for x in weights)
    folded = fuse_conv_bn_weights(filters, offset, mean, variance, norm.args[7], scale, shift)
    for index, (name, values) in enumerate(zip(("kernel", "bias"), folded, strict=True), 1):
        _set_argument(module, convolution, index, f"folded_{i}_{name}", values.detach().to(precision))
    norm.replace_all_uses_with(convolution)
    module.graph.erase_node(norm)


def _set_argument(
    module: torch.fx.GraphModule, node: torch.fx.Node, index: int, name: str, weights: torch.Tensor
) -> None:
    module.register_buffer(name, weights)
    with module.graph.inserting_before(node):
        read = module.graph.get_attr(name)
    node.args = (*node.args[:index], read, *node.args[index + 1 :])


def _read_attribute(module: torch.fx.GraphModule, node: Any) -> Any:
    return None if node is None else attrgetter(node.target)(module)
