"""Merges ONNX graphs so that the layers that they have in common exist once.

Each weight is named by the digest of its content, and each node by the digest of its operator, opset, attributes and
inputs. Tensors of the same name therefore have the same value in every graph, whatever their exporters called them.
That holds only for deterministic operators, so a graph with any other is rejected.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import IO, Any

from onnx import GraphProto, ModelProto, TensorProto, helper, inliner

from ensemble_runtime.models.backends.onnx.graph import (
    RANDOM_OPS,
    find_required_nodes,
    node_inputs,
    node_subgraphs,
    rename_tensor,
    walk_nodes,
)

_MAX_GRAPH_BYTES = 2**31 - 2**24
"""protobuf is limited to 2 GiB."""
_KNOWN_DOMAINS = {"", "ai.onnx.ml", "com.microsoft"}
_TRAINING_MODE_INPUT = 2
_MIN_IR_VERSION = 4
"""Earlier versions require every weight to be an input too."""
_BATCH_DIM = "rows"


class UnshareableError(Exception):
    """A member cannot be computed as a part of a merged graph."""


@dataclass(frozen=True, slots=True)
class DigestGraph:
    """The part of an ONNX model that computes some outputs, with digests as the names of its nodes and tensors."""

    inputs: Sequence[Any]
    """They have the names of the manifest's tensors."""
    outputs: Sequence[Any]
    nodes: Sequence[Any]
    """In topological order."""
    weights: Mapping[str, Any]
    opsets: Mapping[str, int]
    ir_version: int


def name_by_digest(model: Any, inputs: Mapping[str, str], outputs: Sequence[str]) -> DigestGraph:
    """Rename the nodes and tensors of a model by their digests.

    Args:
        model: A model with its weights, whose inputs and outputs are batch-first. It is modified in place.
        inputs: The manifest's name of each of its inputs.
        outputs: The names of the required outputs.

    Raises:
        UnshareableError: The model has sparse weights, or an operator that is not known to be deterministic.
    """
    if model.functions:
        model = inliner.inline_local_functions(model)
    _check_shareable(model)
    graph = model.graph
    opsets = {_get_domain(opset): opset.version for opset in model.opset_import}
    names = {"": "", **inputs}
    digests = {}
    graph_inputs = [_declare_batch(value, inputs[value.name]) for value in graph.input if value.name in inputs]
    for value in graph_inputs:
        # A single input needs no name, so that the profiles of a model apply to all ensembles.
        digests[value.name] = _hash(value.name if len(inputs) > 1 else "", _describe_type(value))

    weights = {}
    for tensor in graph.initializer:
        names[tensor.name] = digest = _hash_weight(tensor)
        tensor.name = digest
        weights[digest] = tensor

    nodes = _rename_nodes(find_required_nodes(outputs, graph.node), names, digests, opsets)
    used = {name for node in nodes for name in node_inputs(node)} | {names[name] for name in outputs}
    declared = {value.name: value for value in graph.output}
    return DigestGraph(
        inputs=graph_inputs,
        outputs=[_declare_batch(declared[name], names[name]) for name in outputs],
        nodes=nodes,
        weights={name: tensor for name, tensor in weights.items() if name in used},
        opsets=opsets,
        ir_version=model.ir_version,
    )


def _rename_nodes(
    nodes: Sequence[Any], names: dict[str, str], input_digests: Mapping[str, str], opsets: Mapping[str, int]
) -> list[Any]:
    """Rename nodes, and return the distinct ones. `names` has the new name of each tensor, and gains their outputs."""
    distinct: dict[str, Any] = {}
    for node in nodes:
        if node.op_type == "Identity":  # torch exports equal weights as one, and its aliases
            names[node.output[0]] = names[node.input[0]]
            continue
        _rename_inputs(node, names)
        node.name = _hash_node(node, [input_digests.get(name, name) for name in node.input], opsets)
        for index, name in enumerate(node.output):
            if name:
                node.output[index] = names[name] = f"{node.name}_{index}"
        distinct.setdefault(node.name, node)
    return list(distinct.values())


def _check_shareable(model: Any) -> None:
    if model.graph.sparse_initializer:
        raise UnshareableError("it has sparse weights")
    for node in walk_nodes(model):
        may_drop_out = node.op_type.endswith("Dropout") and any(node.input[_TRAINING_MODE_INPUT:])
        if may_drop_out or node.op_type in (*RANDOM_OPS, "Sampling"):
            raise UnshareableError(f"it has the random operator {node.op_type}")
        if _get_domain(node) not in _KNOWN_DOMAINS:
            raise UnshareableError(f"it has the custom operator {node.op_type}, which may be random")


def _get_domain(part: Any) -> str:
    return "" if part.domain == "ai.onnx" else str(part.domain)


def _hash(*parts: object) -> str:
    digest = hashlib.sha256()
    for part in parts:
        content = part if isinstance(part, bytes) else repr(part).encode()
        digest.update(len(content).to_bytes(8))
        digest.update(content)
    return digest.hexdigest()[:32]


def _hash_weight(tensor: Any) -> str:
    if tensor.HasField("raw_data"):
        return _hash(tensor.data_type, list(tensor.dims), tensor.raw_data)
    nameless = TensorProto()
    nameless.CopyFrom(tensor)
    nameless.ClearField("name")
    return _hash(nameless.SerializeToString(deterministic=True))


def _hash_node(node: Any, inputs: Sequence[str], opsets: Mapping[str, int]) -> str:
    attributes = []
    for attribute in sorted(node.attribute, key=lambda attribute: attribute.name):
        content = _hash_weight(attribute.t) if attribute.HasField("t") else attribute.SerializeToString()
        attributes += [attribute.name, content]
    domain = _get_domain(node)
    present_outputs = list(map(bool, node.output))  # their number determines the result of Split
    return _hash(domain, opsets.get(domain), node.op_type, inputs, present_outputs, *attributes)


def _rename_inputs(node: Any, names: Mapping[str, str]) -> None:
    """Rename what a node reads, including the tensors that its subgraphs capture."""
    read = list(dict.fromkeys(node_inputs(node)))
    for subgraph in node_subgraphs(node):
        # In two steps, because the new name of one input may be the old name of another.
        for name in read:
            rename_tensor(subgraph, name, _hash(name))
        for name in read:
            rename_tensor(subgraph, _hash(name), names[name])
    node.input[:] = [names[name] for name in node.input]


def _describe_type(value: Any) -> tuple[int, int]:
    """Return the element type and the rank."""
    return value.type.tensor_type.elem_type, len(value.type.tensor_type.shape.dim)


def _declare_batch(value: Any, name: str) -> Any:
    """Return a renamed declaration in which only the batch axis has a name. Other names may clash between graphs."""
    declaration = helper.make_value_info(name, value.type)
    for axis, dim in enumerate(declaration.type.tensor_type.shape.dim):
        if axis == 0:
            dim.dim_param = _BATCH_DIM
        else:
            dim.ClearField("dim_param")
    return declaration


class MergedGraph:
    """Writes an ONNX model to which graphs are added one at a time, so that it is never in memory as a whole.

    It writes many partial models. protobuf parses their concatenation as one, with the lists of all of them.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._names: set[str] = set()
        self._input_types: dict[str, tuple[int, int]] = {}
        self._opsets: dict[str, int] = {}
        self._ir_version = _MIN_IR_VERSION

    def add(self, graph: DigestGraph, output_names: Sequence[str]) -> None:
        """Add the nodes and weights that are new, and the graph's outputs under unique names.

        Raises:
            UnshareableError: The graph has other inputs or opsets than the earlier ones, or the model is too large.
        """
        self._ir_version = max(self._ir_version, graph.ir_version)
        part = ModelProto(ir_version=self._ir_version, graph=GraphProto(name="shared"))
        self._add_inputs(graph, part)
        self._add_opsets(graph, part)
        part.graph.node.extend(node for node in graph.nodes if node.name not in self._names)
        for value, name in zip(graph.outputs, output_names, strict=True):
            part.graph.node.append(helper.make_node("Identity", [value.name], [name]))
            part.graph.output.append(helper.make_value_info(name, value.type))
        self._file.write(part.SerializeToString())

        for name, tensor in graph.weights.items():
            if name not in self._names:
                self._file.write(ModelProto(graph=GraphProto(initializer=[tensor])).SerializeToString())
        self._names.update(graph.weights, (node.name for node in graph.nodes))
        self._file.flush()
        if self._file.tell() > _MAX_GRAPH_BYTES:
            raise UnshareableError("with it, the merged graph exceeds 2 GB")

    def _add_inputs(self, graph: DigestGraph, part: Any) -> None:
        types = {value.name: _describe_type(value) for value in graph.inputs}
        if not self._input_types:
            self._input_types = types
            part.graph.input.extend(graph.inputs)
        elif types != self._input_types:
            raise UnshareableError("its inputs have other types than those of the first member")

    def _add_opsets(self, graph: DigestGraph, part: Any) -> None:
        for domain, version in graph.opsets.items():
            if domain not in self._opsets:
                self._opsets[domain] = version
                part.opset_import.add(domain=domain, version=version)
            elif version != self._opsets[domain]:
                raise UnshareableError(f"it has opset {version}, and an earlier member has {self._opsets[domain]}")
