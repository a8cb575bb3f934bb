"""Random networks of ONNX operators, whose members differ only in their weights."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

MEMBERS = 3
Dims = tuple[int, ...]


@dataclass
class Net:
    """A graph under construction, with weights for each member."""

    random: np.random.Generator
    opset: int
    nodes: list[Any] = field(default_factory=list)
    weights: dict[str, list[Any]] = field(default_factory=dict)
    dims: dict[str, Dims] = field(default_factory=dict)
    """The shape of each tensor, without the batch axis."""

    def add(self, kind: str, given: Sequence[str], dims: Dims, outputs: int = 1, **settings: Any) -> str:
        names = [f"t{len(self.nodes)}.{i}" for i in range(outputs)]
        self.nodes.append(helper.make_node(kind, given, names, **settings))
        self.dims |= dict.fromkeys(names, dims)
        return names[0]

    def member_weights(self, *dims: int, low: float = -1) -> str:
        """Add weights that differ between members."""
        name = f"w{len(self.weights)}"
        self.weights[name] = [self.random.uniform(low, 1, dims).astype("f4") for _ in range(MEMBERS)]
        return name

    def constant(self, content: Any, kind: str = "i8") -> str:
        """Add a constant that the members share."""
        name = f"w{len(self.weights)}"
        self.weights[name] = [np.array(content, kind)] * MEMBERS
        return name

    def any_axis(self, x: str) -> int:
        """Return a random non-batch axis, counted from either end."""
        rank = len(self.dims[x]) + 1
        axis = int(self.random.integers(1, rank))
        return axis - rank * int(self.random.integers(2))

    def add_with_axes(self, kind: str, x: str, dims: Dims, axes: list[int], since: int, **settings: Any) -> str:
        """Add an operator whose axes are an attribute before opset `since`, and an input from then on."""
        if self.opset < since:
            return self.add(kind, [x], dims, axes=axes, **settings)
        return self.add(kind, [x, self.constant(axes)], dims, **settings)


def matmul(net: Net, x: str) -> str:
    *outer, width = net.dims[x]
    return net.add("MatMul", [x, net.member_weights(width, 5)], (*outer, 5))


def gemm(net: Net, x: str) -> str:
    width = math.prod(net.dims[x])
    flat = net.add("Flatten", [x], (width,), axis=1)
    turned = int(net.random.integers(2))
    shift = [
        [],
        [net.member_weights(4)],
        [net.member_weights(1, 4)],
        [net.member_weights(1)],
        [net.constant([0.5], "f4")],
    ][net.random.integers(5)]
    factors = {"alpha": 0.5, "beta": 2.0} if net.random.integers(2) else {}
    matrix = net.member_weights(4, width) if turned else net.member_weights(width, 4)
    return net.add("Gemm", [flat, matrix, *shift], (4,), transB=turned, **factors)


def activation(net: Net, x: str) -> str:
    kinds = ["Relu", "Tanh", "Sigmoid", "Erf", "Elu", "Neg", "LeakyRelu", "Softplus", "Abs", "HardSigmoid"]
    return net.add(str(net.random.choice(kinds)), [x], net.dims[x])


def broadcast(net: Net, x: str) -> str:
    """Add an elementwise operator whose weights broadcast along random axes."""
    dims = net.dims[x][net.random.integers(len(net.dims[x]) + 1) :]
    member_weights = net.member_weights(*(size if net.random.integers(2) else 1 for size in dims))
    kind = str(net.random.choice(["Add", "Mul", "Sub", "Max"]))
    return net.add(kind, [x, member_weights] if net.random.integers(2) else [member_weights, x], net.dims[x])


def shortcut(net: Net, x: str) -> str:
    others = [name for name, dims in net.dims.items() if dims == net.dims[x]]
    return net.add("Add", [str(net.random.choice(others)), x], net.dims[x])


def prelu(net: Net, x: str) -> str:
    x = net.add("Mul", [x, net.member_weights(1)], net.dims[x])  # PRelu's slopes may not broadcast its input
    return net.add("PRelu", [x, net.member_weights(net.dims[x][0], *[1] * (len(net.dims[x]) - 1))], net.dims[x])


def clip(net: Net, x: str) -> str:
    bounds = [net.constant(-0.5, "f4"), net.constant(0.5, "f4")]
    return net.add("Clip", [x, *bounds], net.dims[x])


def where(net: Net, x: str) -> str:
    kind = "GreaterOrEqual" if net.opset > 11 else "Greater"
    above = net.add(kind, [x, net.member_weights(1)], net.dims[x])
    net.dims.pop(above)  # it is boolean
    return net.add("Where", [above, x, net.member_weights(net.dims[x][-1])], net.dims[x])


def softmax(net: Net, x: str) -> str:
    kind = str(net.random.choice(["Softmax", "LogSoftmax"]))
    return net.add(kind, [x], net.dims[x], **({"axis": net.any_axis(x)} if net.random.integers(3) else {}))


def reduced(net: Net, x: str) -> str:
    axis, keep = net.any_axis(x), int(net.random.integers(2) or len(net.dims[x]) == 1)
    place = axis - 1 if axis > 0 else axis + len(net.dims[x])
    dims = (*net.dims[x][:place], *[1] * keep, *net.dims[x][place + 1 :])
    kind = str(net.random.choice(["ReduceMean", "ReduceSum", "ReduceMax", "ReduceL2"]))
    return net.add_with_axes(kind, x, dims, [axis], 13 if kind == "ReduceSum" else 18, keepdims=keep)


def transposed(net: Net, x: str) -> str:
    """Permute all axes, including the batch axis, and move that back to the front."""
    order = [int(axis) for axis in net.random.permutation(len(net.dims[x]) + 1)]
    moved = net.add("Transpose", [x], (), perm=order)
    net.dims.pop(moved)
    behind = [int(axis) for axis in net.random.permutation(len(net.dims[x])) + 1]
    back = [order.index(axis) for axis in (0, *behind)]
    return net.add("Transpose", [moved], tuple(net.dims[x][axis - 1] for axis in behind), perm=back)


def reshaped(net: Net, x: str) -> str:
    dims = net.dims[x]
    cut = (dims[0] * math.prod(dims[1:2]), *dims[2:]) if net.random.integers(2) else (*dims[:-1], 1, dims[-1])
    sizes = [[-1, *cut], [0, *cut], [0, -1, *cut[1:]]][net.random.integers(3)]
    return net.add("Reshape", [x, net.constant(sizes)], cut) if len(cut) < 5 else x


def dynamic_reshape(net: Net, x: str) -> str:
    """Flatten with a shape that is computed at run time, as exporters do."""
    sizes = net.add("Shape", [x], ())
    rows = net.add("Slice", [sizes, net.constant([0]), net.constant([1])], ())
    sizes = net.add("Concat", [rows, net.constant([math.prod(net.dims[x])])], (), axis=0)
    for name in (f"t{len(net.nodes) - i}.0" for i in (1, 2, 3)):
        net.dims.pop(name)
    return net.add("Reshape", [x, sizes], (math.prod(net.dims[x]),))


def unsqueeze_and_squeeze(net: Net, x: str) -> str:
    wide = net.add_with_axes("Unsqueeze", x, (1, *net.dims[x]), [1], 13)
    wide = net.add("Tanh", [wide], net.dims[wide])
    return net.add_with_axes("Squeeze", wide, net.dims[x], [1], 13)


def concat(net: Net, x: str) -> str:
    others = [name for name, dims in net.dims.items() if dims[1:] == net.dims[x][1:]]
    parts = [x, str(net.random.choice(others))]
    return net.add("Concat", parts, (sum(net.dims[part][0] for part in parts), *net.dims[x][1:]), axis=1)


def split(net: Net, x: str) -> str:
    size = net.dims[x][0]
    if size < 2 or size % 2:
        return x
    options = {"num_outputs": 2} if net.opset >= 18 else {}
    first = net.add("Split", [x], (size // 2, *net.dims[x][1:]), 2, axis=1, **options)
    return net.add("Sub", [first, first.replace(".0", ".1")], net.dims[first])


def sliced(net: Net, x: str) -> str:
    axis = net.any_axis(x)
    place = axis - 1 if axis > 0 else axis + len(net.dims[x])
    dims = (*net.dims[x][:place], math.ceil(net.dims[x][place] / 2), *net.dims[x][place + 1 :])
    return net.add("Slice", [x, *map(net.constant, ([0], [999], [axis], [2]))], dims)


def gather(net: Net, x: str) -> str:
    axis = net.any_axis(x)
    place = axis - 1 if axis > 0 else axis + len(net.dims[x])
    if len(net.dims[x]) > 1 and net.random.integers(2):
        return net.add("Gather", [x, net.constant(0)], (*net.dims[x][:place], *net.dims[x][place + 1 :]), axis=axis)
    dims = (*net.dims[x][:place], 2, *net.dims[x][place + 1 :])
    return net.add("Gather", [x, net.constant([0, -1])], dims, axis=axis)


def argmax(net: Net, x: str) -> str:
    """Add an ArgMax, cast to float."""
    keep, axis = int(net.random.integers(2) or len(net.dims[x]) == 1), net.any_axis(x)
    place = axis - 1 if axis > 0 else axis + len(net.dims[x])
    dims = (*net.dims[x][:place], *[1] * keep, *net.dims[x][place + 1 :])
    found = net.add("ArgMax", [x], dims, axis=axis, keepdims=keep)
    net.dims.pop(found)
    return net.add("Cast", [found], dims, to=TensorProto.FLOAT)


def expand(net: Net, x: str) -> str:
    wide = net.add_with_axes("Unsqueeze", x, (1, *net.dims[x]), [1], 13) if len(net.dims[x]) < 3 else x
    if net.dims[wide][0] > 1:
        return x
    dims = 2, *net.dims[wide][1:]
    return net.add("Expand", [wide, net.constant(dims)], dims)


def looked_up(net: Net, x: str) -> str:
    """Look up per-member embeddings with per-member indices."""
    places = net.add("ArgMax", [x], net.dims[x][:-1], axis=len(net.dims[x]), keepdims=0)
    net.dims.pop(places)
    return net.add("Gather", [net.member_weights(net.dims[x][-1], 3), places], (*net.dims[x][:-1], 3))


def padded(net: Net, x: str) -> str:
    rank, size = len(net.dims[x]) + 1, net.dims[x][-1]
    sizes = [0] * (rank - 1) + [1] + [0] * (rank - 1) + [2]
    return net.add("Pad", [x, net.constant(sizes)], (*net.dims[x][:-1], size + 3))


def einsum(net: Net, x: str) -> str:
    if net.opset < 12:
        return x
    width = net.dims[x][-1]
    return net.add("Einsum", [x, net.member_weights(width, 4)], (*net.dims[x][:-1], 4), equation="...i,ij->...j")


def attention(net: Net, x: str) -> str:
    *outer, width = net.dims[x]
    if not outer:
        return x
    keys = net.add("MatMul", [x, net.member_weights(width, width)], net.dims[x])
    axes = list(range(len(outer) + 2))
    turned = net.add("Transpose", [keys], (*outer[:-1], width, outer[-1]), perm=[*axes[:-2], axes[-1], axes[-2]])
    return net.add("MatMul", [net.add("MatMul", [x, turned], (*outer, outer[-1])), x], net.dims[x])


def layer_norm(net: Net, x: str) -> str:
    if net.opset < 17:
        return x
    return net.add(
        "LayerNormalization", [x, *(net.member_weights(net.dims[x][-1]) for _ in "ab")], net.dims[x], axis=-1
    )


def image(net: Net, x: str) -> str:
    """Reshape to rank 4."""
    dims = (*net.dims[x][:3], *[1] * (3 - len(net.dims[x])))
    return x if dims == net.dims[x] else net.add("Reshape", [x, net.constant([-1, *dims])], dims)


def convolution(net: Net, x: str) -> str:
    x = image(net, x)
    channels, *size = net.dims[x]
    groups = channels if net.random.integers(2) else 1
    weights = [net.member_weights(2 * channels, channels // groups, 3, 3), net.member_weights(2 * channels)][
        : 1 + net.random.integers(2)
    ]
    return net.add("Conv", [x, *weights], (2 * channels, *size), group=groups, pads=[1, 1, 1, 1])


def gated(net: Net, x: str) -> str:
    """Multiply all channels by one gate per position."""
    x = image(net, x)
    channels, *size = net.dims[x]
    return net.add("Mul", [net.add("Conv", [x, net.member_weights(1, channels, 1, 1)], (1, *size)), x], net.dims[x])


def transposed_convolution(net: Net, x: str) -> str:
    x = image(net, x)
    channels, high, wide = net.dims[x]
    weights = [net.member_weights(channels, 2, 2, 2), net.member_weights(2)]
    return net.add("ConvTranspose", [x, *weights], (2, 2 * high, 2 * wide), strides=[2, 2])


def batch_norm(net: Net, x: str) -> str:
    member_weights = [net.member_weights(net.dims[x][0], low=0.1) for _ in range(4)]
    return net.add("BatchNormalization", [x, *member_weights], net.dims[x])


def instance_norm(net: Net, x: str) -> str:
    x = image(net, x)
    return net.add("InstanceNormalization", [x, *(net.member_weights(net.dims[x][0]) for _ in "ab")], net.dims[x])


def group_norm(net: Net, x: str) -> str:
    x = image(net, x)
    channels = net.dims[x][0]
    if net.opset < 21 or channels % 2:
        return x
    return net.add("GroupNormalization", [x, *(net.member_weights(channels) for _ in "ab")], net.dims[x], num_groups=2)


def depth_to_space(net: Net, x: str) -> str:
    x = image(net, x)
    channels, high, wide = net.dims[x]
    if channels % 4:
        return x
    return net.add("DepthToSpace", [x], (channels // 4, 2 * high, 2 * wide), blocksize=2)


def resize(net: Net, x: str) -> str:
    x = image(net, x)
    channels, *size = net.dims[x]
    mode, region = str(net.random.choice(["nearest", "linear"])), net.constant([], "f4")
    return net.add(
        "Resize", [x, region, net.constant([1, 1, 2, 2], "f4")], (channels, *(2 * n for n in size)), mode=mode
    )


def pool(net: Net, x: str) -> str:
    x = image(net, x)
    channels, *size = net.dims[x]
    if net.random.integers(2):
        return net.add("GlobalAveragePool", [x], (channels, 1, 1))
    kind = str(net.random.choice(["MaxPool", "AveragePool"]))
    return net.add(kind, [x], (channels, *size), kernel_shape=[3, 3], pads=[1, 1, 1, 1])


OPERATORS: tuple[Callable[[Net, str], str], ...] = (
    matmul, gemm, activation, broadcast, shortcut, prelu, clip, where, softmax, reduced, transposed, reshaped,
    dynamic_reshape, unsqueeze_and_squeeze, concat, split, sliced, gather, argmax, expand, padded, einsum, attention,
    layer_norm, convolution, gated, transposed_convolution, batch_norm, instance_norm, group_norm, depth_to_space,
    resize, pool,
)  # fmt: skip


def graphs_of(net: Net, row: Dims, output: str) -> list[Any]:
    """Return one model for each member."""
    return [
        helper.make_model(
            helper.make_graph(
                net.nodes,
                "net",
                [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", *row])],
                [onnx.ValueInfoProto(name=output, type=helper.make_tensor_type_proto(TensorProto.FLOAT, None))],
                [numpy_helper.from_array(each[i], name) for name, each in net.weights.items()],
            ),
            opset_imports=[helper.make_opsetid("", net.opset)],
            ir_version=8,
        )
        for i in range(MEMBERS)
    ]
