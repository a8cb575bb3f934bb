"""Canonicalizes ONNX graphs, so that models of one architecture differ only in their weights.

Keras numbers its layers across models, torch records the source location of each operator, and scikit-learn's
operators store their learned parameters in attributes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from onnx import TensorProto, helper

from ensemble_runtime.backends.onnx.graph import read_graph

_MAX_SHAPE_ELEMENTS = 64
"""Integer tensors up to this size are shapes and axes, not weights."""
_TREE_ATTRIBUTES = (
    "base_values",
    "class_ids",
    "class_nodeids",
    "class_treeids",
    "class_weights",
    "leaf_",
    "nodes_",
    "target_",
)
_SVM_ATTRIBUTES = (
    "coefficients",
    "kernel_params",
    "n_supports",
    "prob_",
    "rho",
    "support_vectors",
    "vectors_per_class",
)
_LEARNED_ATTRIBUTES: Mapping[str, tuple[str, ...]] = {
    "Imputer": ("imputed_value",),
    "LinearClassifier": ("coefficients", "intercepts"),
    "LinearRegressor": ("coefficients", "intercepts"),
    "SVMClassifier": _SVM_ATTRIBUTES,
    "SVMRegressor": _SVM_ATTRIBUTES,
    "Scaler": ("offset", "scale"),
    "TreeEnsemble": ("membership_values", "tree_roots", *_TREE_ATTRIBUTES),
    "TreeEnsembleClassifier": _TREE_ATTRIBUTES,
    "TreeEnsembleRegressor": _TREE_ATTRIBUTES,
}
"""The prefixes of the attributes that hold weights, for each operator of `ai.onnx.ml`."""
_FLOATS = {TensorProto.FLOAT, TensorProto.DOUBLE, TensorProto.FLOAT16, TensorProto.BFLOAT16}


def architecture_parts(path: Path) -> Iterator[bytes]:
    """Yield the canonical graph for hashing, with each weight replaced by its type and shape."""
    model = read_graph(path)
    for tensor in model.graph.initializer:
        is_integer = tensor.data_type in (TensorProto.INT64, TensorProto.INT32)
        if is_integer and sum(tensor.dims or [1]) <= _MAX_SHAPE_ELEMENTS and not tensor.external_data:
            continue
        shape = TensorProto(name=tensor.name, data_type=tensor.data_type, dims=tensor.dims)
        tensor.CopyFrom(shape)
    canonicalize_names(model, {name: f"end {index}" for index, name in enumerate(io_names(model))})
    for node in model.graph.node:
        remove_learned_attributes(node)
        if (constant := float_constant(node)) is not None:
            shape = TensorProto(data_type=constant.data_type, dims=constant.dims)
            node.attribute[0].CopyFrom(helper.make_attribute("value", shape))
    for value in (*model.graph.input, *model.graph.output):
        for dim in value.type.tensor_type.shape.dim:
            dim.ClearField("dim_param")
    parts = [model.graph, *sorted(model.opset_import, key=lambda each: each.domain), *model.functions]
    yield from (part.SerializeToString(deterministic=True) for part in parts)


def io_names(model: Any) -> list[str]:
    """Return the names of a graph's inputs, followed by those of its outputs."""
    weights = {tensor.name for tensor in model.graph.initializer}
    inputs = [value.name for value in model.graph.input if value.name not in weights]
    return [*inputs, *(value.name for value in model.graph.output)]


def learned_attributes(node: Any) -> list[Any]:
    """Return the attributes of a node that hold weights."""
    prefixes = _LEARNED_ATTRIBUTES.get(node.op_type, ()) if node.domain == "ai.onnx.ml" else ()
    return [attribute for attribute in node.attribute if prefixes and attribute.name.startswith(prefixes)]


def remove_learned_attributes(node: Any) -> None:
    """Remove the attributes of a node that hold weights."""
    for attribute in learned_attributes(node):
        node.attribute.remove(attribute)


def float_constant(node: Any) -> Any | None:
    """Return the tensor of a floating-point Constant node, or None. torch exports float literals as such nodes."""
    if node.op_type != "Constant" or node.domain not in {"", "ai.onnx"} or len(node.attribute) != 1:
        return None
    (constant,) = node.attribute
    if constant.name == "value_float":
        return helper.make_tensor("", TensorProto.FLOAT, (), [constant.f])
    if constant.name == "value_floats":
        return helper.make_tensor("", TensorProto.FLOAT, [len(constant.floats)], constant.floats)
    return constant.t if constant.name == "value" and constant.t.data_type in _FLOATS else None


def canonicalize_names(model: Any, io_renames: Mapping[str, str]) -> None:
    """Rename tensors in order of first use, sort the weights in that order, and remove metadata.

    Args:
        model: The model, which is modified in place.
        io_renames: The new names of its inputs and outputs.
    """
    graph, names = model.graph, dict(io_renames)
    weights = {tensor.name for tensor in graph.initializer}
    for index in reversed(range(len(graph.input))):
        if graph.input[index].name in weights:  # older exporters list weights as inputs
            del graph.input[index]
    _rename_node_tensors(graph.node, names)
    for value in (*graph.input, *graph.output, *graph.initializer, *(each.values for each in graph.sparse_initializer)):
        value.name = names.get(value.name, "")
    for index in reversed(range(len(graph.initializer))):
        if not graph.initializer[index].name:  # an unused weight
            del graph.initializer[index]
    order = {name: index for index, name in enumerate(names.values())}
    graph.initializer.sort(key=lambda tensor: order[tensor.name])
    _clear_metadata([model, graph, *graph.input, *graph.output, *graph.initializer, *model.functions])
    for function in model.functions:
        _clear_metadata(function.node)
    graph.name = "members"
    for part in (graph.value_info, graph.quantization_annotation):
        del part[:]


def _rename_node_tensors(nodes: Iterable[Any], names: dict[str, str]) -> None:
    """Rename the tensors of nodes, including those in subgraphs, which may read tensors of the outer graph."""

    def canonical_name(name: str) -> str:
        return names.setdefault(name, f"place {len(names)}") if name else ""

    for node in nodes:
        _clear_metadata([node])
        node.name = ""
        for tensor_names in (node.input, node.output):
            tensor_names[:] = list(map(canonical_name, tensor_names))
        for attribute in node.attribute:
            for subgraph in [attribute.g] if attribute.HasField("g") else attribute.graphs:
                for value in (*subgraph.input, *subgraph.initializer):
                    value.name = canonical_name(value.name)
                _rename_node_tensors(subgraph.node, names)
                for value in subgraph.output:
                    value.name = canonical_name(value.name)
                _clear_metadata([subgraph, *subgraph.input, *subgraph.initializer, *subgraph.output])
                subgraph.name = "inner"
                del subgraph.value_info[:]


def _clear_metadata(parts: Iterable[Any]) -> None:
    for part in parts:
        part.doc_string = ""
        del part.metadata_props[:]
