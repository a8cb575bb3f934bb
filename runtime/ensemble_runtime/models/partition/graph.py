"""An ONNX model as a graph of operators, with its weights and the shapes of its tensors at fixed input shapes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np
import onnx
import onnxruntime
from onnx import helper, numpy_helper

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.onnx.graph import RANDOM_OPS, find_required_nodes, node_inputs, node_subgraphs

Shapes = Mapping[str, tuple[int, ...]]
Weights = Mapping[str, onnx.TensorProto]
"""Initializers by name."""
_SMALL_WEIGHT_BYTES = 4096
"""Weights up to this size stay in the model, because shape inference may need their values."""


@dataclass(frozen=True)
class Tensor:
    """The NumPy dtype name and the shape of a graph input or an operator output, at a fixed batch size."""

    datatype: str
    shape: tuple[int, ...]

    @property
    def bytes(self) -> int:
        return math.prod(self.shape) * np.dtype(self.datatype).itemsize


def resolve_shapes(model: onnx.ModelProto, shapes: Shapes, large: Weights) -> dict[str, Tensor]:
    """Return the datatype and shape of all tensors, omitting non-tensor values.

    Args:
        model: A model without its large weights, whose constants are initializers.
        large: The large weights, needed to run the model if inference is incomplete.

    Raises:
        ModelInvalidError: The shapes do not match the model, or the model cannot be run.
    """
    names = _tensor_names(model)
    known = _infer_shapes(model, shapes)
    found = {name: known[name] for name in names if name in known}
    wanted = [name for name in names if name not in known]
    return found | _shapes_from_run(_with_weights(model, large), found, wanted) if wanted else found


def can_infer_all_shapes(model: onnx.ModelProto, shapes: Shapes) -> bool:
    """Return whether shape inference covers all tensors, so that the large weights are not needed."""
    return _infer_shapes(model, shapes).keys() >= set(_tensor_names(model))


def _tensor_names(model: onnx.ModelProto) -> list[str]:
    """Return the names of a model's inputs and node outputs."""
    names = [tensor.name for tensor in model.graph.input]
    for node in model.graph.node:
        names += [name for name in node.output if name]  # an omitted optional output has an empty name
    return names


def _infer_shapes(model: onnx.ModelProto, shapes: Shapes) -> dict[str, Tensor]:
    try:
        graph = onnx.shape_inference.infer_shapes(
            _with_input_shapes(model, shapes), data_prop=True, strict_mode=False
        ).graph
    except Exception as error:  # inference errors have no common base
        raise ModelInvalidError(f"shapes cannot be inferred: {summarize_error(error)}") from error
    return {x.name: y for x in (*graph.input, *graph.value_info, *graph.output) if (y := _static_info(x)) is not None}


def _strip_large_weights(
    given: onnx.ModelProto, nodes: Iterable[onnx.NodeProto], weights: Weights
) -> tuple[onnx.ModelProto, dict[str, onnx.TensorProto]]:
    """Build a model that has only the names and types of its large weights, and is therefore cheap to copy.

    Args:
        given: The source of everything except nodes and weights.

    Returns:
        The model, and its large weights uncopied, so that several models can share them.
    """
    stripped = onnx.ModelProto(ir_version=given.ir_version)
    stripped.opset_import.extend(given.opset_import)
    stripped.functions.extend(given.functions)
    graph = stripped.graph
    graph.name = given.graph.name
    graph.node.extend(nodes)
    graph.input.extend(x for x in given.graph.input if x.name not in weights)
    graph.output.extend(given.graph.output)
    large = {name: weight for name, weight in weights.items() if weight.ByteSize() > _SMALL_WEIGHT_BYTES}
    graph.initializer.extend(weight for name, weight in weights.items() if name not in large)
    # The original value_info is dropped, since it may contradict the requested shapes.
    graph.value_info.extend(helper.make_tensor_value_info(x.name, x.data_type, list(x.dims)) for x in large.values())
    return stripped, large


def _with_weights(stripped: onnx.ModelProto, large: Weights) -> onnx.ModelProto:
    """Return a copy of a model that includes its large weights."""
    model = onnx.ModelProto()
    model.CopyFrom(stripped)
    del model.graph.value_info[:]
    model.graph.initializer.extend(large.values())
    return model


def _with_input_shapes(model: onnx.ModelProto, shapes: Shapes) -> onnx.ModelProto:
    fixed = onnx.ModelProto()
    fixed.CopyFrom(model)
    for value in fixed.graph.input:
        tensor = value.type.tensor_type
        tensor.shape.Clear()
        for size in shapes[value.name]:
            tensor.shape.dim.add().dim_value = size
    # Symbolic dimensions are meaningless at fixed shapes.
    for value in fixed.graph.output:
        value.type.tensor_type.ClearField("shape")
    return fixed


def _static_info(value: onnx.ValueInfoProto) -> Tensor | None:
    tensor = value.type.tensor_type
    if not tensor.elem_type or not tensor.HasField("shape"):
        return None
    if not all(dim.HasField("dim_value") for dim in tensor.shape.dim):
        return None
    dtype = np.dtype(helper.tensor_dtype_to_np_dtype(tensor.elem_type))
    return Tensor(dtype.name, tuple(dim.dim_value for dim in tensor.shape.dim))


def sample_inputs(model: onnx.ModelProto, inputs: Mapping[str, Tensor], large: Weights) -> dict[str, Array]:
    """Return valid inputs for a model: zeros, unless it rejects them.

    An input such as a sampling rate may select a branch, and only one branch may match the shapes. If zeros fail, the
    integers that the model compares such an input with are tried.
    """
    candidates = list(_candidate_inputs(model, inputs))
    if len(candidates) == 1:
        return candidates[0]
    try:
        return _run_first_valid(_with_weights(model, large), candidates, [x.name for x in model.graph.output])[0]
    except ModelInvalidError:
        return candidates[0]


def _shapes_from_run(model: onnx.ModelProto, known: Mapping[str, Tensor], wanted: list[str]) -> dict[str, Tensor]:
    """Run a model on sample inputs and return the shapes of the `wanted` tensors. Modifies the model."""
    outputs = {x.name for x in model.graph.output}
    model.graph.output.extend(onnx.ValueInfoProto(name=name) for name in wanted if name not in outputs)
    _, results = _run_first_valid(model, list(_candidate_inputs(model, known)), wanted)
    return {
        name: Tensor(x.dtype.name, x.shape)
        for name, x in zip(wanted, results, strict=True)
        if isinstance(x, np.ndarray)
    }


def _run_first_valid(
    model: onnx.ModelProto, candidates: Sequence[dict[str, Array]], wanted: list[str]
) -> tuple[dict[str, Array], Any]:
    """Return the first inputs that the model accepts, and its outputs for them."""
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4
    try:
        session = onnxruntime.InferenceSession(model.SerializeToString(), options, providers=["CPUExecutionProvider"])
        for feeds in candidates[:-1]:
            with suppress(Exception):  # try the next inputs
                return feeds, session.run(wanted, feeds)
        return candidates[-1], session.run(wanted, candidates[-1])
    except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
        raise ModelInvalidError(f"cannot be run by ONNX Runtime: {summarize_error(error)}") from error


def _candidate_inputs(model: onnx.ModelProto, inputs: Mapping[str, Tensor]) -> Iterator[dict[str, Array]]:
    zeros = {x.name: np.zeros(inputs[x.name].shape, inputs[x.name].datatype) for x in model.graph.input}
    yield zeros
    weights = {x.name: x for x in model.graph.initializer if x.ByteSize() <= _SMALL_WEIGHT_BYTES}
    for node in model.graph.node:
        if node.op_type != "Equal":
            continue
        for name, other in (node.input, reversed(node.input)):
            if name in zeros and zeros[name].dtype.kind in "iu" and other in weights:
                value = numpy_helper.to_array(weights[other])
                if value.size == 1:
                    yield zeros | {name: np.full_like(zeros[name], value.item())}


@dataclass(frozen=True)
class Operator:
    """One node of the model. A control-flow node also reads everything that its nested graphs capture."""

    name: str
    op_type: str
    inputs: tuple[str, ...]
    """Distinct input tensors, excluding weights."""
    outputs: tuple[str, ...]
    weights: tuple[str, ...]
    """Distinct initializers that the node reads."""


@dataclass(frozen=True)
class Graph:
    """A model's operators in topological order, at one batch size."""

    stripped: onnx.ModelProto
    """The model without its large weights. Nodes have their operators' names, and constants are initializers."""
    large: Mapping[str, onnx.TensorProto]
    """The large weights, shared by all rewrites of one model."""
    operators: tuple[Operator, ...]
    tensors: Mapping[str, Tensor]
    """Graph inputs and operator outputs."""
    weights: Mapping[str, int]
    """Size in bytes of each initializer."""
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    parts: dict[str, onnx.TensorProto] = field(default_factory=dict, compare=False, repr=False)
    """Cache of weight slices, shared by all rewrites of this graph."""

    @property
    def model(self) -> onnx.ModelProto:
        """The complete model, with a copy of its weights."""
        return _with_weights(self.stripped, self.large)

    @property
    def input_shapes(self) -> Shapes:
        return {name: self.tensors[name].shape for name in self.inputs}

    def weight(self, name: str) -> onnx.TensorProto:
        """Return an initializer without copying it."""
        return self.large.get(name) or self._small[name]

    @cached_property
    def _small(self) -> Mapping[str, onnx.TensorProto]:
        return {x.name: x for x in self.stripped.graph.initializer}

    @cached_property
    def by_name(self) -> Mapping[str, Operator]:
        return {operator.name: operator for operator in self.operators}

    @cached_property
    def nodes(self) -> Mapping[str, onnx.NodeProto]:
        """The model's nodes by the name of their operator."""
        return {node.name: node for node in self.stripped.graph.node}

    @cached_property
    def positions(self) -> Mapping[str, int]:
        """The index of each operator in the topological order."""
        return {operator.name: i for i, operator in enumerate(self.operators)}

    @cached_property
    def readers(self) -> Mapping[str, tuple[str, ...]]:
        """The consumers of each tensor."""
        found: dict[str, list[str]] = {}
        for operator in self.operators:
            for name in operator.inputs:
                found.setdefault(name, []).append(operator.name)
        return {name: tuple(operators) for name, operators in found.items()}

    @cached_property
    def producers(self) -> Mapping[str, str]:
        """The producer of each tensor, except the graph's inputs."""
        return {output: operator.name for operator in self.operators for output in operator.outputs}

    @cached_property
    def predecessors(self) -> Mapping[str, tuple[str, ...]]:
        """The distinct predecessors of each operator."""
        return {
            operator.name: tuple(dict.fromkeys(self.producers[x] for x in operator.inputs if x in self.producers))
            for operator in self.operators
        }


@dataclass(frozen=True)
class OperatorPlacement:
    """The device and execution order of each operator."""

    device: Mapping[str, int]
    """0 or 1, by operator."""
    order: tuple[str, ...] = ()
    """A topological order of all operators, which both devices follow. If empty, the graph's order is used."""


def parse_graph(model: onnx.ModelProto, shapes: Shapes, weights: Iterable[onnx.TensorProto] = ()) -> Graph:
    """Parse a model without copying its weights.

    Shapes come from ONNX shape inference or, where that fails, from running the model once on zeros.

    Args:
        model: An ONNX model with embedded weights.
        shapes: The shape of each input, including the batch dimension.

    Raises:
        ModelInvalidError: The model is invalid, an input has no shape, an intermediate value is not a tensor, or an
            output is a constant.
    """
    stripped, large, sizes = _normalize_model(model, weights)
    if constant := [x.name for x in stripped.graph.output if x.name in sizes]:
        raise ModelInvalidError(f"cannot be partitioned: output '{constant[0]}' is a constant")
    missing = [x.name for x in stripped.graph.input if x.name not in shapes]
    if missing:
        raise ModelInvalidError(f"no shape is given for input {', '.join(missing)}")
    found = resolve_shapes(stripped, shapes, large)
    operators = tuple(_to_operator(node, sizes) for node in stripped.graph.node)
    inputs = tuple(x.name for x in stripped.graph.input)
    names = [*inputs, *(output for operator in operators for output in operator.outputs)]
    unknown = [name for name in names if name not in found]
    if unknown:
        raise ModelInvalidError(f"cannot be partitioned: {unknown[0]} is not a tensor of a known shape")
    return Graph(
        stripped=stripped,
        large=large,
        operators=operators,
        tensors={name: found[name] for name in names},
        weights={name: size for name, size in sizes.items() if any(name in x.weights for x in operators)},
        inputs=inputs,
        outputs=tuple(x.name for x in stripped.graph.output),
    )


def _to_operator(node: onnx.NodeProto, weights: Mapping[str, int]) -> Operator:
    read = tuple(dict.fromkeys(node_inputs(node)))
    return Operator(
        name=node.name,
        op_type=node.op_type,
        inputs=tuple(name for name in read if name not in weights),
        outputs=tuple(name for name in node.output if name),
        weights=tuple(name for name in read if name in weights),
    )


def _weight_bytes(weight: onnx.TensorProto) -> int:
    # ONNX packs sub-byte types, so the raw size is the reliable one.
    if weight.HasField("raw_data"):
        return len(weight.raw_data)
    size: int = numpy_helper.to_array(weight).nbytes
    return size


def _normalize_model(
    model: onnx.ModelProto, further: Iterable[onnx.TensorProto]
) -> tuple[onnx.ModelProto, dict[str, onnx.TensorProto], dict[str, int]]:
    """Return the model with unique node names and no dead nodes, its large weights, and the sizes of all weights.

    Constants become dense initializers, and inputs that name an initializer are removed.
    """
    graph = model.graph
    constants = {node.output[0]: value for node in graph.node if (value := _constant_value(node)) is not None}
    dense = map(_to_dense, graph.sparse_initializer)
    weights = {x.name: x for x in chain(graph.initializer, constants.values(), dense, further)}
    required = find_required_nodes([output.name for output in graph.output], graph.node)
    nodes = [node for node in required if not (node.op_type == "Constant" and node.output[0] in constants)]
    stripped, large = _strip_large_weights(model, nodes, weights)
    for node, name in zip(stripped.graph.node, _unique_names(nodes), strict=True):
        node.name = name
    return stripped, large, {name: _weight_bytes(x) for name, x in weights.items()}


def _constant_value(node: onnx.NodeProto) -> onnx.TensorProto | None:
    if node.op_type != "Constant" or node.domain not in ("", "ai.onnx"):
        return None
    attribute = node.attribute[0]
    value = onnx.helper.get_attribute_value(attribute)
    name = node.output[0]
    match attribute.name:
        case "value":
            weight = onnx.TensorProto()
            weight.CopyFrom(value)
            weight.name = name
            return weight
        case "value_float" | "value_floats":
            return numpy_helper.from_array(np.array(value, np.float32), name)
        case "value_int" | "value_ints":
            return numpy_helper.from_array(np.array(value, np.int64), name)
        case _:
            return None


def _to_dense(sparse: onnx.SparseTensorProto) -> onnx.TensorProto:
    values, places = numpy_helper.to_array(sparse.values), numpy_helper.to_array(sparse.indices)
    dense = np.zeros(tuple(sparse.dims), values.dtype)
    if places.ndim == 1:
        dense.reshape(-1)[places] = values
    else:
        dense[tuple(places.T)] = values
    return numpy_helper.from_array(dense, sparse.values.name)


def _unique_names(nodes: Sequence[onnx.NodeProto]) -> list[str]:
    taken: dict[str, int] = {}
    names = []
    given = {node.name for node in nodes}
    for node in nodes:
        base = name = node.name or node.op_type
        while name in taken or (name != node.name and name in given):
            taken[base] = taken.get(base, 0) + 1
            name = f"{base}_{taken[base]}"
        taken.setdefault(name, 0)
        names.append(name)
    return names


_SHAPE_OPS = {"Shape", "Size"}


def shape_only_operators(graph: Graph) -> set[str]:
    """Return the operators whose outputs depend only on the input shapes."""
    found: set[str] = set()
    for operator in graph.operators:
        before = {graph.producers.get(x) for x in operator.inputs}
        if operator.op_type in _SHAPE_OPS or (before <= found and operator.op_type not in RANDOM_OPS):
            found.add(operator.name)
    return found


_DATA_DEPENDENT_OPS = {"Compress", "NonMaxSuppression", "NonZero", "Unique"}
_SHAPE_INPUTS: dict[str, tuple[int, ...]] = {
    "AffineGrid": (1,),
    "CenterCropPad": (1,),
    "ConstantOfShape": (0,),
    "Expand": (1,),
    "Loop": (0, 1),
    "MaxUnpool": (2,),
    "OneHot": (1,),
    "Pad": (1, 3),
    "Range": (0, 1, 2),
    "Reshape": (1,),
    "Resize": (1, 2, 3),
    "Slice": (1, 2, 3, 4),
    "Split": (1,),
    "Squeeze": (1,),
    "Tile": (1,),
    "TopK": (1,),
    "Unsqueeze": (1,),
    "Upsample": (1,),
}
"""By operator type, the indices of the inputs that determine the output shape."""


def check_static_shapes(graph: Graph) -> None:
    """Reject a graph with data-dependent tensor shapes.

    Shapes that cannot be inferred come from a run on zeros, and would be wrong for other data.

    Raises:
        ModelInvalidError: A shape depends on the data; the message names the operator.
    """
    known = set(_infer_shapes(graph.stripped, graph.input_shapes))
    given = {*graph.weights, *(y for name in shape_only_operators(graph) for y in graph.by_name[name].outputs)}
    for operator in graph.operators:
        node = graph.nodes[operator.name]
        if known.issuperset(operator.outputs) or given.issuperset(operator.outputs):
            continue
        sizes = [node.input[i] for i in _SHAPE_INPUTS.get(node.op_type, ()) if i < len(node.input)]
        if _is_data_dependent(node) or not given.issuperset(filter(None, sizes)):
            raise ModelInvalidError(
                f"cannot be partitioned: the size of {node.op_type} output '{operator.outputs[0]}' depends on the data"
            )


def _is_data_dependent(node: onnx.NodeProto) -> bool:
    return node.op_type in _DATA_DEPENDENT_OPS or any(
        _is_data_dependent(inner) for body in node_subgraphs(node) for inner in body.node
    )
