"""Static INT8 quantization of the convolutions and matrix multiplications of an ONNX graph.

Weights get one scale per output channel, and each layer input gets one calibrated range, so a row's output never
depends on other rows. Transformers have a few activation channels that are far larger than the rest. Such channels are
scaled down, and their weights scaled up to match (Xiao et al., "SmoothQuant", ICML 2023).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config.calibration import TensorRange
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.onnx.graph import get_attribute, node_subgraphs

_MIN_OPSET = 10
_CONTRIB_DOMAIN = "com.microsoft"
_MIN_INPUTS = 16
"""A layer whose outputs each sum fewer products, such as a depthwise convolution, gains nothing."""
_MIGRATION_STRENGTHS = (0.25, 0.5, 0.75, 1.0)
_MIN_SMOOTHING_GAIN = 1.5
"""Smoothing costs time and space in the manifest, so it must reduce the squared error by this factor."""
_UNSMOOTHED_QUANTILE = 0.75
_TINY = 1e-12


@dataclass(frozen=True)
class Layer:
    """A Conv, Gemm or MatMul node with constant FP32 weights."""

    node: Any
    tensor: Any
    is_transposed: bool
    """Whether a Transpose node lies between the stored tensor and the layer."""

    @property
    def is_convolution(self) -> bool:
        """Whether channels are on axis 1 of the input, and not on its last axis."""
        return bool(self.node.op_type == "Conv")

    @property
    def has_outputs_first(self) -> bool:
        """Whether the node expects output channels on the first axis of the weights."""
        return self.is_convolution or bool(get_attribute(self.node, "transB"))

    def read_weights(self) -> Array:
        """Return the weights as (outputs, inputs, *kernel)."""
        weights: Array = numpy_helper.to_array(self.tensor)
        return weights if self.has_outputs_first is not self.is_transposed else weights.T


def find_layers(model: Any) -> dict[str, list[Layer]]:
    """Return the layers that can be quantized, by the name of their input. Subgraphs are not searched."""
    if max((x.version for x in model.opset_import if x.domain in ("", "ai.onnx")), default=0) < _MIN_OPSET:
        return {}
    constants = {tensor.name: (tensor, False) for tensor in model.graph.initializer}
    layers: dict[str, list[Layer]] = {}
    for node in (node for node in model.graph.node if node.domain in ("", "ai.onnx")):
        source = constants.get(node.input[0]) if node.input else None
        if node.op_type == "Constant" and node.attribute[0].name == "value":
            constants[node.output[0]] = node.attribute[0].t, False
        elif node.op_type == "Identity" and source:
            constants[node.output[0]] = source
        elif node.op_type == "Transpose" and source and len(source[0].dims) == 2:
            constants[node.output[0]] = source[0], source[1] is (get_attribute(node, "perm") == [0, 1])
        elif node.op_type in ("Conv", "Gemm", "MatMul") and not source and node.input[1] in constants:
            layer = Layer(node, *constants[node.input[1]])
            if layer.tensor.data_type != TensorProto.FLOAT or get_attribute(node, "transA"):
                continue
            if (layer.is_convolution or len(layer.tensor.dims) == 2) and layer.read_weights()[0].size >= _MIN_INPUTS:
                layers.setdefault(node.input[0], []).append(layer)
    return {name: own for name, own in layers.items() if len({x.is_convolution for x in own}) == 1}


class ChannelStatistics:
    """Collects the extremes and the typical magnitude of each channel of one activation."""

    def __init__(self, layers: Sequence[Layer]) -> None:
        """`layers` are the consumers of the activation."""
        self._layers = layers
        self._batches: list[Array] = []

    def add(self, values: Array) -> None:
        """Record the activation of one batch, unless it has NaN or infinity."""
        values = np.moveaxis(values, 1, -1) if self._layers[0].is_convolution else values
        values = values.reshape(-1, values.shape[-1])
        if values.size and np.isfinite(values).all():
            squares = np.square(values)
            energy = squares.sum(axis=1, keepdims=True)
            # A few tokens have massive activations, and would hide the error in all others.
            typical = squares * np.minimum(1, 4 * np.median(energy) / (energy + _TINY))
            self._batches.append(np.stack([values.min(axis=0), values.max(axis=0), typical.mean(axis=0)]))

    def fit(self) -> tuple[TensorRange, float] | None:
        """Return the best quantization, and its squared error relative to the layers' outputs; None without data."""
        if not self._batches or not np.any(self._batches):
            return None
        lows, highs, squares = np.stack(self._batches, axis=1).astype(np.float64)
        lows, highs, squares = np.minimum(lows, 0), np.maximum(highs, 0), squares.mean(axis=0)
        low, high = lows.min(axis=0), highs.max(axis=0)
        weights = [layer.read_weights() for layer in self._layers]
        if any(x.shape[1] != len(squares) for x in weights):  # a grouped convolution
            return TensorRange(low=low.min(), high=high.max()), 0.0
        peaks = np.concatenate([np.abs(x).reshape(*x.shape[:2], -1).max(axis=2) for x in weights])
        norms = sum(np.square(x).reshape(*x.shape[:2], -1).sum(axis=(0, 2)) for x in weights)
        taps = weights[0][0, 0].size

        def estimate_error(exponents: Array) -> float:
            """Model rounding as uniform noise, whose variance is a twelfth of the squared step."""
            scales = np.exp2(exponents, dtype=np.float32)
            step = ((high / scales).max() - (low / scales).min()) / 255
            weight_steps = (peaks * scales).max(axis=1) / 127
            noise = np.minimum(np.square(step * scales) / 12, squares) @ norms
            noise += taps * np.square(weight_steps).sum() / 12 * (squares / np.square(scales)).sum()
            return float(noise / (squares @ norms + _TINY))

        plain = np.zeros(len(squares), np.int64)
        # Means over the rows, because factors that are fitted to the extremes of few rows clip other rows.
        log_inputs = np.log2(np.maximum(highs, -lows).mean(axis=0) + _TINY)
        log_weights = np.log2(peaks.max(axis=0) + _TINY)
        ideals = [alpha * log_inputs - (1 - alpha) * log_weights for alpha in _MIGRATION_STRENGTHS]
        trials = [np.rint(x - np.quantile(x, _UNSMOOTHED_QUANTILE)).clip(0, 25).astype(np.int64) for x in ideals]
        best = min(trials, key=estimate_error)
        if estimate_error(best) * _MIN_SMOOTHING_GAIN > estimate_error(plain):
            best = plain
        smoothing = "".join(chr(ord("a") + x) for x in best) if best.any() else ""
        bounds = (float(f"{x:.4g}") for x in ((low / 2.0**best).min(), (high / 2.0**best).max()))
        return TensorRange(low=next(bounds), high=next(bounds), smoothing=smoothing), estimate_error(best)


def quantize_graph(model: Any, ranges: Mapping[str, TensorRange], weight_bits: int = 8) -> None:
    """Rewrite a model in place, with QuantizeLinear and DequantizeLinear nodes before the layers that take `ranges`.

    Raises:
        ValueError: A range does not belong to this model.
    """
    graph, layers = model.graph, find_layers(model)
    max_weight = 2 ** (weight_bits - 1) - 1
    inserted: dict[str, list[Any]] = {}
    """New nodes, by the output of the node that they precede."""

    def add_constant(name: str, values: Any) -> str:
        graph.initializer.append(numpy_helper.from_array(np.asarray(values, order="C"), name))
        return name

    if unknown := ranges.keys() - layers.keys():
        raise ValueError(f"`calibration`: the model has no layer with the input '{min(unknown)}'")
    for name, found in ranges.items():
        prefix, source, nodes = f"{name}:int8", name, []
        scales = np.exp2(np.frombuffer(found.smoothing.encode(), np.uint8) - ord("a"), dtype=np.float32)
        scales = scales.reshape(-1, *(1,) * (len(layers[name][0].tensor.dims) - 2))
        if found.smoothing:
            source = f"{prefix}/smoothed"
            nodes.append(helper.make_node("Mul", [name, add_constant(f"{prefix}/factors", 1 / scales)], [source]))
        step = (found.high - found.low) / 255
        zero = add_constant(f"{prefix}/zero", np.uint8(round(-found.low / step)))
        scale = add_constant(f"{prefix}/scale", np.float32(step))
        nodes.append(helper.make_node("QuantizeLinear", [source, scale, zero], [f"{prefix}/values"]))
        nodes.append(helper.make_node("DequantizeLinear", [f"{prefix}/values", scale, zero], [prefix]))
        consumers = [layer.node for layer in layers[name]]
        if layers[name][0].is_convolution and not found.smoothing:
            # With a quantized skip connection, the previous convolution writes only bytes.
            consumers = [node for node in graph.node if node in consumers or _is_addition_of(node, name)]
        inserted.setdefault(consumers[0].output[0], []).extend(nodes)
        for layer in layers[name]:
            weights, own = layer.read_weights(), f"{layer.node.output[0]}:int8/weights"
            weights = weights * scales if found.smoothing else weights
            steps = np.abs(weights).max(axis=tuple(range(1, weights.ndim)), keepdims=True).clip(_TINY) / max_weight
            values = _round_weights(weights / steps, max_weight)
            values, steps = (values, steps) if layer.has_outputs_first else (values.T, steps.T)
            # DequantizeLinear has scales per channel only from opset 13 on.
            inserted.setdefault(layer.node.output[0], []).extend(
                [
                    helper.make_node("Cast", [add_constant(f"{own}/q", values)], [f"{own}/f"], to=TensorProto.FLOAT),
                    helper.make_node("Mul", [f"{own}/f", add_constant(f"{own}/scale", steps)], [own]),
                ]
            )
            layer.node.input[1] = own
        for node in consumers:
            node.input[:] = [prefix if x == name else x for x in node.input]
    nodes = [new for node in graph.node for new in (*inserted.get(node.output[0], ()), node)]
    _replace_nodes(graph, nodes)


def _is_addition_of(node: Any, tensor: str) -> bool:
    return node.op_type == "Add" and tensor in node.input


def use_integer_matmuls(model: Any) -> None:
    """Make the matrix multiplications that `quantize_graph` has rewritten call ONNX Runtime's integer kernel.

    Its own optimizer would fuse them only if their outputs were quantized too.
    """
    nodes = []
    for node in model.graph.node:
        is_quantized = node.op_type in ("Gemm", "MatMul") and node.input[1].endswith(":int8/weights")
        nodes += _make_integer_matmul(model.graph, node) if is_quantized else [node]
    _replace_nodes(model.graph, nodes)
    if all(opset.domain != _CONTRIB_DOMAIN for opset in model.opset_import):
        model.opset_import.append(helper.make_opsetid(_CONTRIB_DOMAIN, 1))


def _make_integer_matmul(graph: Any, node: Any) -> list[Any]:
    """Return the nodes that compute a Gemm or MatMul from the quantized forms of its input and its weights."""
    source, weights = node.input[:2]
    nodes: list[Any] = []

    def add_node(operator: str, inputs: Sequence[str], **attributes: Any) -> str:
        output = f"{weights}/{len(nodes)}"
        nodes.append(helper.make_node(operator, inputs, [output], **attributes))
        return output

    def scale(values: str, attribute: str) -> str:
        factor = get_attribute(node, attribute)
        if factor in (None, 1):
            return values
        graph.initializer.append(numpy_helper.from_array(np.array(factor, np.float32), f"{weights}/{attribute}"))
        return add_node("Mul", [values, f"{weights}/{attribute}"])

    # ONNX Runtime folds the nodes that have only constant inputs.
    matrix = add_node("Transpose", [f"{weights}/q"]) if get_attribute(node, "transB") else f"{weights}/q"
    graph.initializer.append(numpy_helper.from_array(np.array([-1], np.int64), f"{weights}/flat"))
    steps = scale(add_node("Reshape", [f"{weights}/scale", f"{weights}/flat"]), "alpha")
    inputs = [f"{source}/values", matrix, f"{source}/scale", steps, f"{source}/zero"]
    product = add_node("MatMulIntegerToFloat", inputs, domain=_CONTRIB_DOMAIN)
    has_bias = any(node.input[2:])
    if has_bias:
        add_node("Add", [product, scale(node.input[2], "beta")])
    nodes[-1].output[0] = node.output[0]
    return nodes


def _round_weights(weights: Array, max_weight: int) -> Array:
    """Round to INT8, for a convolution so that the errors of each kernel and each filter add up to nearly 0.

    Inputs of a convolution are mostly positive and alike between neighbours, so plain rounding would shift its outputs
    (Guo et al., "SQuant", ICLR 2022).
    """
    rounded: Array = np.rint(weights)
    is_convolution = weights.ndim > 2
    if is_convolution:
        for axes in (2, 1):  # each kernel, then each filter
            errors = (rounded - weights).reshape(*weights.shape[:axes], -1)
            excess = np.rint(errors.sum(axis=-1, keepdims=True))
            if most := int(np.abs(excess).max()):  # the values nearest to a tie are rounded the other way
                order = np.argsort(-errors * np.sign(excess), axis=-1)[..., :most]
                changes = np.zeros_like(errors)
                np.put_along_axis(changes, order, np.sign(excess) * (np.arange(most) < np.abs(excess)), axis=-1)
                rounded -= changes.reshape(weights.shape)
    return rounded.clip(-max_weight, max_weight).astype(np.int8)


def _replace_nodes(graph: Any, nodes: Sequence[Any]) -> None:
    """Set the nodes of a graph, and drop the FP32 weights that only quantized layers have used."""
    has_subgraphs = any(map(node_subgraphs, nodes))
    used, kept = {value.name for value in (*graph.input, *graph.output)}, []
    for node in reversed(nodes):
        if has_subgraphs or used.intersection(node.output):
            used.update(node.input)
            kept.append(node)
    graph.ClearField("node")
    graph.node.extend(reversed(kept))
    for i in reversed(range(0 if has_subgraphs else len(graph.initializer))):
        if graph.initializer[i].name not in used:
            del graph.initializer[i]
