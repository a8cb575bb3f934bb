"""Torch models that convolve images, laid out for the tensor cores of a GPU.

Batch norms go into the convolutions before them. In half precision and in TF32 cuDNN computes with the channels last:
images that come otherwise, and weights, are turned round before each convolution, and back behind it.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import torch
from torch.nn.utils.fusion import fuse_conv_bn_weights

from ensemble_runtime.backends.checks import summarize_error, synthetic_inputs
from ensemble_runtime.backends.torch.graph import freeze_module, with_tf32
from ensemble_runtime.backends.torch.model import TorchModel
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.engines.autotune import time_calls
from ensemble_runtime.engines.torchscript import agree

_ATEN = torch.ops.aten
_CONVOLUTIONS = (_ATEN.conv2d.default, _ATEN.conv2d.padding)


def optimize_convolutions(module: Any, *, channels_last: bool) -> Any | None:
    """The same model so; None where it convolves no images. It shares the weights that stay as they are.

    Args:
        module: TorchScript, or a graph that torch.export wrote.
        channels_last: Lay images out so as well.
    """
    if isinstance(module, torch.fx.GraphModule):
        return _optimize_fx_graph(module, channels_last)
    found = freeze_module(module)  # which takes the batch norms along
    kernels = [node.inputsAt(1).node() for node in found.graph.findAllNodes("aten::conv2d")]
    kernels += [node.inputsAt(1).node() for node in found.graph.findAllNodes("aten::_convolution")]
    for kernel in kernels:
        if channels_last and kernel.kind() == "prim::Constant" and kernel.t("value").dim() == 4:
            kernel.t_("value", kernel.t("value").contiguous(memory_format=torch.channels_last))
    return found if kernels else None


def _optimize_fx_graph(given: torch.fx.GraphModule, channels_last: bool) -> torch.fx.GraphModule | None:
    module = torch.fx.GraphModule(given, copy.deepcopy(given.graph))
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
    for view in _find_calls(module, _ATEN.view.default):  # refuses rows whose axes are in another order
        view.target = _ATEN.reshape.default
    module.graph.eliminate_dead_code()
    return torch.fx.GraphModule(module, module.graph)  # without the weights that nothing reads any more


def _find_calls(module: torch.fx.GraphModule, target: Any) -> list[torch.fx.Node]:
    return list(module.graph.find_nodes(op="call_function", target=target))


def _fold_batch_norm(module: torch.fx.GraphModule, convolution: torch.fx.Node, norm: torch.fx.Node, i: int) -> None:
    """Put a batch norm into the convolution before it; in FP32, since FP16 would round twice."""
    kernel, bias = convolution.args[1], (*convolution.args, None)[2]
    weights = [_read_attribute(module, node) for node in (kernel, bias, *norm.args[1:5])]
    precision = weights[0].dtype
    filters, offset, scale, shift, mean, variance = (None if x is None else x.float() for x in weights)
    folded = fuse_conv_bn_weights(filters, offset, mean, variance, norm.args[7], scale, shift)
    for place, (name, values) in enumerate(zip(("kernel", "bias"), folded, strict=True), 1):
        _set_argument(module, convolution, place, f"folded_{i}_{name}", values.detach().to(precision))
    norm.replace_all_uses_with(convolution)
    module.graph.erase_node(norm)


def _set_argument(
    module: torch.fx.GraphModule, node: torch.fx.Node, place: int, name: str, weights: torch.Tensor
) -> None:
    module.register_buffer(name, weights)
    with module.graph.inserting_before(node):
        read = module.graph.get_attr(name)
    node.args = (*node.args[:place], read, *node.args[place + 1 :])


def _read_attribute(module: torch.fx.GraphModule, node: Any) -> Any:
    """What a node reads from the module."""
    return None if node is None else attrgetter(node.target)(module)


# What computes a torch model on a GPU: the model as it is, or laid out for tensor cores.


logger = logging.getLogger(__name__)

_ROWS = 8
_IN_FP32, _IN_TF32 = 1e-3, 1e-2
"""By how much answers may differ, of the largest number: in TF32 each algorithm of cuDNN rounds in its own way."""
_ALIKE = 1.05
"""Where both take as long they wait for Python, which a CUDA graph does not: then this one has less to compute."""


def for_tensor_cores(
    plain: Any, reference: TorchModel, inputs: Sequence[TensorSpec], *, tf32: bool
) -> TorchModel | None:
    """The same model for tensor cores, if it convolves images, answers the same, and is no slower.

    Args:
        plain: What the reference computes.
        reference: The model as it is.
        inputs: The manifest's.
        tf32: Whether it may multiply in TF32: numbers that are FP32 throughout have no tensor cores.
    """
    half = reference.precision is not torch.float32
    try:
        found = optimize_convolutions(plain, channels_last=half or tf32)
        if found is None:
            return None
        other = reference.computing(with_tf32(found, tf32=tf32))
        if not agree(reference, other, inputs, full=_IN_TF32 if tf32 else _IN_FP32):
            logger.info("member runs as it is: laid out for tensor cores, it answers differently")
            return None
        batch = synthetic_inputs(reference, inputs, _ROWS)
        seconds, others = time_calls([partial(model.predict, batch) for model in (reference, other)])
    except Exception as error:  # whatever torch raises, lack of memory above all; the model itself is still there
        logger.info("member runs as it is: %s", summarize_error(error))
        return None
    logger.info("%d rows: %.3g ms as it is, %.3g laid out for tensor cores", _ROWS, 1e3 * seconds, 1e3 * others)
    return other if others <= _ALIKE * seconds else None
