"""Nets of ONNX operators in any order, whose members differ in their weights."""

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
    """A graph that is put together, with weights for each member."""

    random: np.random.Generator
    opset: int
    nodes: list[Any] = field(default_factory=list)
    weights: dict[str, list[Any]] = field(default_factory=dict)
    dims: dict[str, Dims] = field(default_factory=dict)
    """Of each tensor, behind the axis of the rows."""

    def add(self, kind: str, given: Sequence[str], dims: Dims, outputs: int = 1, **settings: Any) -> str:
        names = [f"t{len(self.nodes)}.{i}" for i in range(outputs)]
        self.nodes.append(helper.make_node(kind, given, names, **settings))
        self.dims |= dict.fromkeys(names, dims)
        return names[0]

    def own(self, *dims: int, low: float = -1) -> str:
        """Weights that differ."""
        name = f"w{len(self.weights)}"
        self.weights[name] = [self.random.uniform(low, 1, dims).astype("f4") for _ in range(MEMBERS)]
        return name

    def same(self, content: Any, kind: str = "i8") -> str:
        """Numbers that members have in common."""
        name = f"w{len(self.weights)}"
        self.weights[name] = [np.array(content, kind)] * MEMBERS
        return name

    def any_axis(self, x: str) -> int:
        """Any but that of the rows, counted from either end."""
        rank = len(self.dims[x]) + 1
        axis = int(self.random.integers(1, rank))
        return axis - rank * int(self.random.integers(2))

    def told(self, kind: str, x: str, dims: Dims, axes: list[int], since: int, **settings: Any) -> str:
        """An operator that takes axes as an attribute, or from some opset on as an input."""
        if self.opset < since:
            return self.add(kind, [x], dims, axes=axes, **settings)
        return self.add(kind, [x, self.same(axes)], dims, **settings)


def matmul(net: Net, x: str) -> str:
    *outer, width = net.dims[x]
    return net.add("MatMul", [x, net.own(width, 5)], (*outer, 5))


def gemm(net: Net, x: str) -> str:
    width = math.prod(net.dims[x])
    flat = net.add("Flatten", [x], (width,), axis=1)
    turned = int(net.random.integers(2))
    shift = [[], [net.own(4)], [net.own(1, 4)], [net.own(1)], [net.same([0.5], "f4")]][net.random.integers(5)]
    factors = {"alpha": 0.5, "beta": 2.0} if net.random.integers(2) else {}
    matrix = net.own(4, width) if turned else net.own(width, 4)
    return net.add("Gemm", [flat, matrix, *shift], (4,), transB=turned, **factors)


def activation(net: Net, x: str) -> str:
    kinds = ["Relu", "Tanh", "Sigmoid", "Erf", "Elu", "Neg", "LeakyRelu", "Softplus", "Abs", "HardSigmoid"]
    return net.add(str(net.random.choice(kinds)), [x], net.dims[x])


def broadcast(net: Net, x: str) -> str:
    """With numbers for all places, for some axes, or one."""
    dims = net.dims[x][net.random.integers(len(net.dims[x]) + 1) :]
    own = net.own(*(size if net.random.integers(2) else 1 for size in dims))
    kind = str(net.random.choice(["Add", "Mul", "Sub", "Max"]))
    return net.add(kind, [x, own] if net.random.integers(2) else [own, x], net.dims[x])


def shortcut(net: Net, x: str) -> str:
    others = [name for name, dims in net.dims.items() if dims == net.dims[x]]
    return net.add("Add", [str(net.random.choice(others)), x], net.dims[x])


def bent(net: Net, x: str) -> str:
    x = net.add("Mul", [x, net.own(1)], net.dims[x])  # ONNX has no slopes that widen what they are for
    return net.add("PRelu", [x, net.own(net.dims[x][0], *[1] * (len(net.dims[x]) - 1))], net.dims[x])


def limited(net: Net, x: str) -> str:
    bounds = [net.same(-0.5, "f4"), net.same(0.5, "f4")]
    return net.add("Clip", [x, *bounds], net.dims[x])


def chosen(net: Net, x: str) -> str:
    kind = "GreaterOrEqual" if net.opset > 11 else "Greater"
    above = net.add(kind, [x, net.own(1)], net.dims[x])
    net.dims.pop(above)  # it holds no numbers
    return net.add("Where", [above, x, net.own(net.dims[x][-1])], net.dims[x])


def softmax(net: Net, x: str) -> str:
    kind = str(net.random.choice(["Softmax", "LogSoftmax"]))
    return net.add(kind, [x], net.dims[x], **({"axis": net.any_axis(x)} if net.random.integers(3) else {}))


def reduced(net: Net, x: str) -> str:
    axis, keep = net.any_axis(x), int(net.random.integers(2) or len(net.dims[x]) == 1)
    place = axis - 1 if axis > 0 else axis + len(net.dims[x])
    dims = (*net.dims[x][:place], *[1] * keep, *net.dims[x][place + 1 :])
    kind = str(net.random.choice(["ReduceMean", "ReduceSum", "ReduceMax", "ReduceL2"]))
    return net.told(kind, x, dims, [axis], 13 if kind == "ReduceSum" else 18, keepdims=keep)


def transposed(net: Net, x: str) -> str:
    """The rows' axis moves, too, and back."""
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
    return net.add("Reshape", [x, net.same(sizes)], cut) if len(cut) < 5 else x


def by_its_shape(net: Net, x: str) -> str:
    """As exporters write a view: the sizes are worked out while it runs."""
    sizes = net.add("Shape", [x], ())
    rows = net.add("Slice", [sizes, net.same([0]), net.same([1])], ())
    sizes = net.add("Concat", [rows, net.same([math.prod(net.dims[x])])], (), axis=0)
    for name in (f"t{len(net.nodes) - i}.0" for i in (1, 2, 3)):
        net.dims.pop(name)
    return net.add("Reshape", [x, sizes], (math.prod(net.dims[x]),))


def one_more_axis(net: Net, x: str) -> str:
    wide = net.told("Unsqueeze", x, (1, *net.dims[x]), [1], 13)
    wide = net.add("Tanh", [wide], net.dims[wide])
    return net.told("Squeeze", wide, net.dims[x], [1], 13)


def joined(net: Net, x: str) -> str:
    others = [name for name, dims in net.dims.items() if dims[1:] == net.dims[x][1:]]
    parts = [x, str(net.random.choice(others))]
    return net.add("Concat", parts, (sum(net.dims[part][0] for part in parts), *net.dims[x][1:]), axis=1)


def halved(net: Net, x: str) -> str:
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
    return net.add("Slice", [x, *map(net.same, ([0], [999], [axis], [2]))], dims)


def picked(net: Net, x: str) -> str:
    axis = net.any_axis(x)
    place = axis - 1 if axis > 0 else axis + len(net.dims[x])
    if len(net.dims[x]) > 1 and net.random.integers(2):
        return net.add("Gather", [x, net.same(0)], (*net.dims[x][:place], *net.dims[x][place + 1 :]), axis=axis)
    dims = (*net.dims[x][:place], 2, *net.dims[x][place + 1 :])
    return net.add("Gather", [x, net.same([0, -1])], dims, axis=axis)


def largest(net: Net, x: str) -> str:
    """Where it is, as a number like others."""
    keep, axis = int(net.random.integers(2) or len(net.dims[x]) == 1), net.any_axis(x)
    place = axis - 1 if axis > 0 else axis + len(net.dims[x])
    dims = (*net.dims[x][:place], *[1] * keep, *net.dims[x][place + 1 :])
    found = net.add("ArgMax", [x], dims, axis=axis, keepdims=keep)
    net.dims.pop(found)
    return net.add("Cast", [found], dims, to=TensorProto.FLOAT)


def widened(net: Net, x: str) -> str:
    wide = net.told("Unsqueeze", x, (1, *net.dims[x]), [1], 13) if len(net.dims[x]) < 3 else x
    if net.dims[wide][0] > 1:
        return x
    dims = 2, *net.dims[wide][1:]
    return net.add("Expand", [wide, net.same(dims)], dims)


def looked_up(net: Net, x: str) -> str:
    """Each member's words for places that it finds itself."""
    places = net.add("ArgMax", [x], net.dims[x][:-1], axis=len(net.dims[x]), keepdims=0)
    net.dims.pop(places)
    return net.add("Gather", [net.own(net.dims[x][-1], 3), places], (*net.dims[x][:-1], 3))


def padded(net: Net, x: str) -> str:
    rank, size = len(net.dims[x]) + 1, net.dims[x][-1]
    sizes = [0] * (rank - 1) + [1] + [0] * (rank - 1) + [2]
    return net.add("Pad", [x, net.same(sizes)], (*net.dims[x][:-1], size + 3))


def summed_products(net: Net, x: str) -> str:
    if net.opset < 12:
        return x
    width = net.dims[x][-1]
    return net.add("Einsum", [x, net.own(width, 4)], (*net.dims[x][:-1], 4), equation="...i,ij->...j")


def attention(net: Net, x: str) -> str:
    *outer, width = net.dims[x]
    if not outer:
        return x
    keys = net.add("MatMul", [x, net.own(width, width)], net.dims[x])
    axes = list(range(len(outer) + 2))
    turned = net.add("Transpose", [keys], (*outer[:-1], width, outer[-1]), perm=[*axes[:-2], axes[-1], axes[-2]])
    return net.add("MatMul", [net.add("MatMul", [x, turned], (*outer, outer[-1])), x], net.dims[x])


def layer_norm(net: Net, x: str) -> str:
    if net.opset < 17:
        return x
    return net.add("LayerNormalization", [x, *(net.own(net.dims[x][-1]) for _ in "ab")], net.dims[x], axis=-1)


def image(net: Net, x: str) -> str:
    """In four axes."""
    dims = (*net.dims[x][:3], *[1] * (3 - len(net.dims[x])))
    return x if dims == net.dims[x] else net.add("Reshape", [x, net.same([-1, *dims])], dims)


def convolution(net: Net, x: str) -> str:
    x = image(net, x)
    channels, *size = net.dims[x]
    groups = channels if net.random.integers(2) else 1
    weights = [net.own(2 * channels, channels // groups, 3, 3), net.own(2 * channels)][: 1 + net.random.integers(2)]
    return net.add("Conv", [x, *weights], (2 * channels, *size), group=groups, pads=[1, 1, 1, 1])


def gated(net: Net, x: str) -> str:
    """One number for all channels of a place."""
    x = image(net, x)
    channels, *size = net.dims[x]
    return net.add("Mul", [net.add("Conv", [x, net.own(1, channels, 1, 1)], (1, *size)), x], net.dims[x])


def turned_convolution(net: Net, x: str) -> str:
    x = image(net, x)
    channels, high, wide = net.dims[x]
    weights = [net.own(channels, 2, 2, 2), net.own(2)]
    return net.add("ConvTranspose", [x, *weights], (2, 2 * high, 2 * wide), strides=[2, 2])


def batch_norm(net: Net, x: str) -> str:
    own = [net.own(net.dims[x][0], low=0.1) for _ in range(4)]
    return net.add("BatchNormalization", [x, *own], net.dims[x])


def instance_norm(net: Net, x: str) -> str:
    x = image(net, x)
    return net.add("InstanceNormalization", [x, *(net.own(net.dims[x][0]) for _ in "ab")], net.dims[x])


def group_norm(net: Net, x: str) -> str:
    x = image(net, x)
    channels = net.dims[x][0]
    if net.opset < 21 or channels % 2:
        return x
    return net.add("GroupNormalization", [x, *(net.own(channels) for _ in "ab")], net.dims[x], num_groups=2)


def turned_to_places(net: Net, x: str) -> str:
    x = image(net, x)
    channels, high, wide = net.dims[x]
    if channels % 4:
        return x
    return net.add("DepthToSpace", [x], (channels // 4, 2 * high, 2 * wide), blocksize=2)


def enlarged(net: Net, x: str) -> str:
    x = image(net, x)
    channels, *size = net.dims[x]
    mode, region = str(net.random.choice(["nearest", "linear"])), net.same([], "f4")
    return net.add("Resize", [x, region, net.same([1, 1, 2, 2], "f4")], (channels, *(2 * n for n in size)), mode=mode)


def pool(net: Net, x: str) -> str:
    x = image(net, x)
    channels, *size = net.dims[x]
    if net.random.integers(2):
        return net.add("GlobalAveragePool", [x], (channels, 1, 1))
    kind = str(net.random.choice(["MaxPool", "AveragePool"]))
    return net.add(kind, [x], (channels, *size), kernel_shape=[3, 3], pads=[1, 1, 1, 1])


OPERATORS: tuple[Callable[[Net, str], str], ...] = (
    matmul, gemm, activation, broadcast, shortcut, bent, limited, chosen, softmax, reduced, transposed, reshaped,
    by_its_shape, one_more_axis, joined, halved, sliced, picked, largest, widened, padded, summed_products, attention,
    layer_norm, convolution, gated, turned_convolution, batch_norm, instance_norm, group_norm, turned_to_places,
    enlarged, pool,
)  # fmt: skip


def graphs_of(net: Net, row: Dims, answer: str) -> list[Any]:
    """A model for each member."""
    return [
        helper.make_model(
            helper.make_graph(
                net.nodes,
                "net",
                [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", *row])],
                [onnx.ValueInfoProto(name=answer, type=helper.make_tensor_type_proto(TensorProto.FLOAT, None))],
                [numpy_helper.from_array(each[i], name) for name, each in net.weights.items()],
            ),
            opset_imports=[helper.make_opsetid("", net.opset)],
            ir_version=8,
        )
        for i in range(MEMBERS)
    ]
