"""Fusion engines for ONNX members, which compute a whole group in one ONNX Runtime call.

This module imports `onnx`, which the processes of unfused members do not need.
"""

from __future__ import annotations

import logging
import math
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
from onnx import TensorProto, compose, helper, inliner, numpy_helper

from ensemble_runtime.config import DeviceKind
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.onnx.graph import (
    RANDOM_OPS,
    canonicalize_names,
    find_required_nodes,
    float_constant,
    io_names,
    learned_attributes,
    node_inputs,
    node_subgraphs,
    read_graph_with_weights,
    remove_learned_attributes,
    remove_zipmaps,
    rename_tensor,
)
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.devices.resources import available_memory
from ensemble_runtime.models.engines.base import Engine, UnstackableError
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.fusion.onnx_builder import (
    GraphBuilder,
    MemberTensor,
    MemberWeights,
    NodeContext,
    SharedTensor,
    StaticInfo,
    Value,
    infer_static_info,
)
from ensemble_runtime.models.engines.fusion.onnx_rules import RULES

logger = logging.getLogger(__name__)

_MEMORY_FACTOR = 3
"""The free memory required, as a multiple of the weights. Creating a session holds more than two copies."""
_MIN_EXTERNAL_BYTES = 2**16
"""Smaller tensors stay in the graph. They include shapes and axes, which ONNX Runtime needs for shape inference."""

TensorNames = Sequence[Sequence[str]]
"""For each member, the names of its inputs or outputs in the manifest's order."""


class ExternalWeights:
    """Holds large initializers outside their graphs, since a serialized graph is limited to 2 GB.

    The weights then exist once, however often a graph is copied or merged, until ONNX Runtime takes them over.
    """

    def __init__(self) -> None:
        self.contents: dict[str, Array] = {}
        """The raw bytes, by the external-data location that the graphs refer to."""

    def read(self, path: Path) -> Any:
        """Read a graph and take over its large weights; see `read_graph_with_weights` for errors."""
        model = read_graph_with_weights(path)
        for tensor in model.graph.initializer:
            content = np.frombuffer(tensor.raw_data, np.uint8)
            # The sizes differ for packed sub-byte types.
            if content.nbytes >= _MIN_EXTERNAL_BYTES and content.nbytes == _tensor_bytes(tensor):
                tensor.ClearField("raw_data")
                self._externalize(tensor, content)
        stripped = type(model)()
        stripped.CopyFrom(model)  # a protobuf message frees its memory only when it is destroyed
        return stripped

    def array(self, tensor: Any) -> Array:
        if tensor.data_location != TensorProto.EXTERNAL:
            small: Array = numpy_helper.to_array(tensor)
            return small
        dtype = np.dtype(helper.tensor_dtype_to_np_dtype(tensor.data_type))
        large: Array = self.contents[tensor.external_data[0].value].view(dtype).reshape(tuple(tensor.dims))
        return large

    def write(self, tensor: Any, name: str, content: Array) -> None:
        """Set the name and value of an initializer."""
        if content.nbytes < _MIN_EXTERNAL_BYTES:
            tensor.CopyFrom(numpy_helper.from_array(content, name))
            return
        tensor.name, tensor.data_type = name, helper.np_dtype_to_tensor_dtype(content.dtype)
        tensor.dims.extend(content.shape)
        self._externalize(tensor, np.ascontiguousarray(content).reshape(-1).view(np.uint8))

    def _externalize(self, tensor: Any, content: Array) -> None:
        name = f"weights/{len(self.contents)}"
        self.contents[name] = content
        tensor.data_location = TensorProto.EXTERNAL
        for key, value in (("location", name), ("offset", "0"), ("length", str(content.nbytes))):
            tensor.external_data.add(key=key, value=value)


def _tensor_bytes(tensor: Any) -> int:
    size = int(helper.tensor_dtype_to_np_dtype(tensor.data_type).itemsize)
    return size * math.prod(map(int, tensor.dims))


class _OnnxFusionEngine(Engine[FusionGroup, Model]):
    """Creates one session from the members' graphs."""

    propagates_out_of_memory = True

    def applies(self, target: FusionGroup) -> bool:
        models = [model for model in target.models if isinstance(model, OnnxModel) and model.has_plain_io]
        # The fused graph is built from the files, so it would return to FP32 without a warning.
        loses_precision = target.device.kind is DeviceKind.GPU and any(model.is_converted for model in models)
        return len(models) == len(target.models) and not loses_precision

    def build(self, target: FusionGroup) -> Model | None:
        if (needed := _MEMORY_FACTOR * target.file_bytes) > (free := available_memory()):
            logger.info("engine '%s' needs %d MiB of memory, but only %d are free", self.name, needed >> 20, free >> 20)
            return None
        models = [model for model in target.models if isinstance(model, OnnxModel)]
        input_names = [model.input_names for model in models]
        graph, weights, output_names = self._join(target, input_names, [model.output_names for model in models])
        fused_names = [f"{i}/{name}" for i, names in enumerate(output_names) for name in names]
        inputs, outputs = target.inputs, target.fused_outputs
        member = target.members[0].model_copy(
            update={
                "inputs": {spec.name: f"0/{name}" for spec, name in zip(inputs, input_names[0], strict=True)},
                "outputs": {spec.name: name for spec, name in zip(outputs, fused_names, strict=True)},
            }
        )
        path = target.paths[0]
        return OnnxModel(member, path, inputs, outputs, target.device, changed=graph, weights=weights.contents)

    @abstractmethod
    def _join(
        self, group: FusionGroup, inputs: TensorNames, outputs: TensorNames
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        """Read the graphs, and return the fused one, its large weights, and its output names without member prefix."""


class MergedOnnxEngine(_OnnxFusionEngine):
    """Puts the members' graphs into one, in which they share only the inputs."""

    priority = 20

    def _join(
        self, group: FusionGroup, inputs: TensorNames, outputs: TensorNames
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        weights = ExternalWeights()
        return merge_graphs([weights.read(path) for path in group.paths], inputs), weights, outputs


class StackedOnnxEngine(_OnnxFusionEngine):
    """Stacks the members' weights, so that each operator computes for all of them."""

    priority = 10

    def applies(self, target: FusionGroup) -> bool:
        return super().applies(target) and target.can_gain_from_stacking

    def _join(
        self, group: FusionGroup, inputs: TensorNames, outputs: TensorNames
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        weights, stacked_weights = ExternalWeights(), ExternalWeights()
        graphs = [weights.read(path) for path in group.paths]
        for names in (inputs, outputs):
            pairs = zip(map(io_names, graphs), names, strict=True)
            if len({tuple(map(declared.index, used)) for declared, used in pairs}) > 1:
                raise UnstackableError("the members order their inputs or outputs differently")
        rows = {name: spec.shape for name, spec in zip(inputs[0], group.inputs, strict=True)}
        graph = stack_graphs(graphs, rows, outputs[0], weights.array, stacked_weights.write)
        return graph, stacked_weights, [outputs[0]] * len(graphs)


def merge_graphs(graphs: Sequence[Any], inputs: TensorNames) -> Any:
    """Return one graph that contains all, with tensor names prefixed by the member: `0/`, `1/`, ...

    Args:
        graphs: Models with the same opsets, which are modified in place.
        inputs: The input names of each. Inputs at the same position become one, named as in the first graph.

    Raises:
        ValueError: The graphs use different opsets.
    """
    shared = [f"0/{name}" for name in inputs[0]]
    merged: Any = None
    for i, (model, names) in enumerate(zip(graphs, inputs, strict=True)):
        remove_zipmaps(model)
        weights = {tensor.name for tensor in model.graph.initializer}
        real_inputs = [value for value in model.graph.input if value.name not in weights]
        del model.graph.input[:]
        model.graph.input.extend(real_inputs)
        prefixed = compose.add_prefix(model, f"{i}/")
        graph = prefixed.graph
        if merged is None:
            merged = prefixed
            continue
        if _opsets(prefixed) != _opsets(merged):
            raise ValueError("members use different operator sets")
        for name, common in zip(names, shared, strict=True):
            rename_tensor(graph, f"{i}/{name}", common)
        for part in ("node", "initializer", "sparse_initializer", "value_info", "output"):
            getattr(merged.graph, part).extend(getattr(graph, part))
        merged.functions.extend(prefixed.functions)
    return merged


def _opsets(model: Any) -> set[tuple[str, int]]:
    return {(opset.domain, opset.version) for opset in model.opset_import}


_OPSETS = range(11, 26)
"""The opsets of the default domain that the rules support."""
_ONNX_DOMAINS = {"", "ai.onnx"}


def stack_graphs(
    graphs: Sequence[Any],
    rows: Mapping[str, Sequence[int]],
    wanted: Collection[str],
    read: Callable[[Any], Array] = numpy_helper.to_array,
    write: Callable[[Any, str, Array], None] | None = None,
) -> Any:
    """Return one stacked graph. Its tensors have the first graph's names, prefixed by the member: `0/`, `1/`, ...

    Each node computes for all members. A node without a stacking rule is replicated for each member.

    Args:
        graphs: Models of one architecture, which are modified in place.
        rows: The row shape of each input, with -1 for dynamic dimensions. All members share the inputs.
        wanted: The names of the required outputs.
        read: Returns the value of an initializer of the graphs.
        write: Sets the name and value of an initializer of the result; see `ExternalWeights`.

    Raises:
        UnstackableError: The graphs differ in more than their weights, or no node can be stacked.
    """
    for model in graphs:
        remove_zipmaps(model)
    if graphs[0].functions:  # older torch exports wrap submodules in functions
        graphs = list(map(inliner.inline_local_functions, graphs))
    first = graphs[0]
    opsets = {each.domain if each.domain != "ai.onnx" else "": each.version for each in first.opset_import}
    if opsets.get("") not in _OPSETS:
        raise UnstackableError(f"opset {opsets.get('')}")
    io_order = io_names(first)
    for model in graphs:
        per_member = io_names(model)
        if len(per_member) != len(io_order):
            raise UnstackableError("the graphs differ in their number of inputs or outputs")
        canonicalize_names(model, dict(zip(per_member, io_order, strict=True)))
    _promote_differing_constants(graphs)
    if any(_structure(model) != _structure(first) for model in graphs[1:]):
        raise UnstackableError("the graphs differ in more than their weights")
    builder = GraphBuilder(len(graphs), opsets[""])
    values = _read_initializers(graphs, builder, read)
    graph_inputs = [value for value in first.graph.input if value.name not in values]
    known = {
        name: value.content
        for name, value in values.items()
        if isinstance(value, SharedTensor) and value.content is not None
    }
    static_info = infer_static_info(first.graph, opsets, rows, known)
    values |= {
        value.name: SharedTensor(f"0/{value.name}", static_info.get(value.name, StaticInfo()).dims)
        for value in graph_inputs
    }
    nodes = find_required_nodes(wanted, first.graph.node)
    nodes_by_output = {
        tuple(each[0].output): each for each in zip(*(model.graph.node for model in graphs), strict=True)
    }
    unstack = [
        node.op_type
        for node in nodes
        if not _stack_node(builder, nodes_by_output[tuple(node.output)], values, static_info)
    ]
    if len(unstack) == sum(not isinstance(values[node.output[0]], SharedTensor) for node in nodes):
        raise UnstackableError("none of the operators can be fused")
    if unstack:
        logger.info("fused members keep separate nodes for %s", ", ".join(sorted(set(unstack))))
    output_values = {value.name: values[value.name] for value in first.graph.output if value.name in wanted}
    return _build_model(builder, first, graph_inputs, output_values, write or _write_tensor)


def _promote_differing_constants(graphs: Sequence[Any]) -> None:
    """Turn Constant nodes that differ between members, such as the mean of the training data, into initializers."""
    columns = list(enumerate(zip(*(model.graph.node for model in graphs), strict=False)))
    for index, nodes in reversed(columns):
        constants = [float_constant(node) for node in nodes]
        if None in constants or all(tensor == constants[0] for tensor in constants):
            continue
        for model, node, tensor in zip(graphs, nodes, constants, strict=True):
            weight = model.graph.initializer.add()
            weight.CopyFrom(tensor)
            weight.name = node.output[0]
            del model.graph.node[index]


def _structure(model: Any) -> tuple[Any, ...]:
    graph = model.graph
    if graph.sparse_initializer:
        raise UnstackableError("sparse weights")
    names = [[value.name for value in values] for values in (graph.input, graph.output)]
    weights = [(tensor.name, tensor.data_type, tuple(tensor.dims)) for tensor in graph.initializer]
    nodes = [_without_learned(node) for node in graph.node]
    opsets = {(each.domain, each.version) for each in model.opset_import}
    return names, weights, opsets, [node.SerializeToString(deterministic=True) for node in nodes]


def _without_learned(node: Any) -> Any:
    if not learned_attributes(node):
        return node
    result = deepcopy(node)
    remove_learned_attributes(result)
    return result


def _read_initializers(graphs: Sequence[Any], builder: GraphBuilder, read: Callable[[Any], Array]) -> dict[str, Value]:
    """Return the graphs' initializers as shared constants or per-member weights.

    Weights stay per-member even if they are equal, because profiling uses copies of a member to predict real groups.
    """
    result: dict[str, Value] = {}
    factors = {name for node in graphs[0].graph.node if node.op_type == "Resize" for name in node.input[1:]}
    for tensors in zip(*(model.graph.initializer for model in graphs), strict=True):
        each = tuple(map(read, tensors))
        is_integer = each[0].dtype.kind == "b" or each[0].dtype in {np.dtype("i4"), np.dtype("i8")}
        is_parameter = each[0].size <= 1 or is_integer or tensors[0].name in factors
        if is_parameter and all(np.array_equal(each[0], other) for other in each[1:]):
            result[tensors[0].name] = SharedTensor(builder.constant(each[0]), each[0].shape, each[0])
        else:
            result[tensors[0].name] = MemberWeights(each)
    return result


def _stack_node(
    builder: GraphBuilder, nodes: Sequence[Any], values: dict[str, Value], static_info: Mapping[str, StaticInfo]
) -> bool:
    """Add the nodes that compute one node of every member, and record the outputs. Return False if it is replicated."""
    node = nodes[0]
    produced = [static_info.get(name, StaticInfo()) for name in node.output]
    contents = [info.content for info in produced if info.content is not None]
    read = {name: values[name] for name in node_inputs(node) if name in values}
    result: Sequence[Value]
    if learned_attributes(node):
        values |= zip(node.output, _replicate_node(builder, nodes, read, produced), strict=True)
        return False
    if len(contents) == len(produced):
        result = [SharedTensor(builder.constant(content), content.shape, content) for content in contents]
    elif node.op_type not in RANDOM_OPS and all(isinstance(value, SharedTensor) for value in read.values()):
        names = {name: value.name for name, value in read.items() if isinstance(value, SharedTensor)}
        result = [
            SharedTensor(name, info.dims) for name, info in zip(_copy_node(builder, node, names), produced, strict=True)
        ]
    else:
        try:
            if node.domain not in _ONNX_DOMAINS or node.op_type not in RULES:
                raise UnstackableError(node.op_type)
            operands = tuple(values[name] if name else None for name in node.input)
            attributes = {x.name: helper.get_attribute_value(x) for x in node.attribute}
            context = NodeContext(node, attributes, operands, tuple(info.dims for info in produced))
            result = RULES[node.op_type](builder, context)
        except UnstackableError as error:
            logger.debug("fused members keep separate nodes for %s: %s", node.op_type, error)
            values |= zip(node.output, _replicate_node(builder, nodes, read, produced), strict=True)
            return False
    values |= zip(node.output, result, strict=False)
    return True


def _replicate_node(
    builder: GraphBuilder, nodes: Sequence[Any], read: Mapping[str, Value], produced: Sequence[StaticInfo]
) -> list[Value]:
    """Add a separate copy of the node for each member."""
    per_member = {name: builder.unstack(value) for name, value in read.items()}
    each = [
        _copy_node(builder, node, {name: names[i] for name, names in per_member.items()})
        for i, node in enumerate(nodes)
    ]
    return [MemberTensor(names, info.dims) for names, info in zip(zip(*each, strict=True), produced, strict=True)]


def _copy_node(builder: GraphBuilder, node: Any, names: Mapping[str, str]) -> list[str]:
    """Add a copy of a node with renamed inputs, including those that its subgraphs read."""
    produced = builder.copy_node(node, [names.get(name, name) for name in node.input])
    for subgraph in node_subgraphs(builder.nodes[-1]):
        for name, other in names.items():
            rename_tensor(subgraph, name, other)
    return produced


def _build_model(
    builder: GraphBuilder,
    first: Any,
    graph_inputs: Sequence[Any],
    output_values: Mapping[str, Value],
    write: Callable[[Any, str, Array], None],
) -> Any:
    """Assemble the model, without unused nodes and weights."""
    outputs = []
    for value in first.graph.output:
        for i, name in enumerate(builder.unstack(output_values[value.name]) if value.name in output_values else ()):
            outputs.append(_renamed(value, f"{i}/{value.name}"))
            builder.nodes.append(helper.make_node("Identity", [name], [outputs[-1].name]))
    nodes = find_required_nodes([value.name for value in outputs], builder.nodes)
    read = {name for node in nodes for name in node_inputs(node)}
    graph = helper.make_graph(nodes, "folds", [_renamed(value, f"0/{value.name}") for value in graph_inputs], outputs)
    model = helper.make_model(graph, opset_imports=first.opset_import, ir_version=first.ir_version)
    for name, content in builder.initializers.items():
        if name in read:
            write(model.graph.initializer.add(), name, content())
    return model


def _write_tensor(tensor: Any, name: str, content: Array) -> None:
    """Fill a tensor like `numpy_helper.from_array`, but with one copy fewer."""
    if content.dtype.kind not in "iufb":
        tensor.CopyFrom(numpy_helper.from_array(content, name))
        return
    tensor.name, tensor.data_type = name, helper.np_dtype_to_tensor_dtype(content.dtype)
    tensor.dims.extend(content.shape)
    tensor.raw_data = content.tobytes()


def _renamed(value: Any, name: str) -> Any:
    result = deepcopy(value)
    result.name = name
    return result
