"""Makes ONNX graphs of one architecture alike: exporters name tensors as they like, and leave notes of their own.

Keras numbers its layers on from model to model, torch notes the line of the script that an operator comes from, and
scikit-learn's operators hold what they have learned in their attributes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from onnx import TensorProto, helper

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
"""Operators of `ai.onnx.ml`, and how the attributes begin that are weights."""
_FLOATS = {TensorProto.FLOAT, TensorProto.DOUBLE, TensorProto.FLOAT16, TensorProto.BFLOAT16}


def io_names(model: Any) -> list[str]:
    """Names of what a graph takes, and then of what it gives."""
    weights = {tensor.name for tensor in model.graph.initializer}
    taken = [value.name for value in model.graph.input if value.name not in weights]
    return [*taken, *(value.name for value in model.graph.output)]


def learned_attributes(node: Any) -> list[Any]:
    """The attributes of a node that are weights."""
    begin = _LEARNED_ATTRIBUTES.get(node.op_type, ()) if node.domain == "ai.onnx.ml" else ()
    return [attribute for attribute in node.attribute if begin and attribute.name.startswith(begin)]


def remove_learned_attributes(node: Any) -> None:
    """Leave a node without the attributes that are weights."""
    for attribute in learned_attributes(node):
        node.attribute.remove(attribute)


def float_constant(node: Any) -> Any | None:
    """The floating-point tensor of a Constant, if the node is one: torch writes numbers of the code that way."""
    if node.op_type != "Constant" or node.domain not in {"", "ai.onnx"} or len(node.attribute) != 1:
        return None
    (held,) = node.attribute
    if held.name == "value_float":
        return helper.make_tensor("", TensorProto.FLOAT, (), [held.f])
    if held.name == "value_floats":
        return helper.make_tensor("", TensorProto.FLOAT, [len(held.floats)], held.floats)
    return held.t if held.name == "value" and held.t.data_type in _FLOATS else None


def canonicalize_names(model: Any, given: Mapping[str, str]) -> None:
    """Name tensors by where they are first used, put weights into that order, and drop notes.

    Args:
        model: It is changed.
        given: New names of what it takes and gives.
    """
    graph, names = model.graph, dict(given)
    weights = {tensor.name for tensor in graph.initializer}
    for place in reversed(range(len(graph.input))):
        if graph.input[place].name in weights:  # as older exporters list them
            del graph.input[place]
    _rename_node_tensors(graph.node, names)
    for value in (*graph.input, *graph.output, *graph.initializer, *(each.values for each in graph.sparse_initializer)):
        value.name = names.get(value.name, "")
    for place in reversed(range(len(graph.initializer))):
        if not graph.initializer[place].name:  # nothing reads it
            del graph.initializer[place]
    order = {name: place for place, name in enumerate(names.values())}
    graph.initializer.sort(key=lambda tensor: order[tensor.name])
    _clear_metadata([model, graph, *graph.input, *graph.output, *graph.initializer, *model.functions])
    for function in model.functions:
        _clear_metadata(function.node)
    graph.name = "members"
    for part in (graph.value_info, graph.quantization_annotation):
        del part[:]


def _rename_node_tensors(nodes: Iterable[Any], names: dict[str, str]) -> None:
    """Also in the graphs of branches and loops, which read tensors from outside."""

    def of(name: str) -> str:
        return names.setdefault(name, f"place {len(names)}") if name else ""

    for node in nodes:
        _clear_metadata([node])
        node.name = ""
        for own in (node.input, node.output):
            own[:] = list(map(of, own))
        for attribute in node.attribute:
            for inner in [attribute.g] if attribute.HasField("g") else attribute.graphs:
                for value in (*inner.input, *inner.initializer):
                    value.name = of(value.name)
                _rename_node_tensors(inner.node, names)
                for value in inner.output:
                    value.name = of(value.name)
                _clear_metadata([inner, *inner.input, *inner.initializer, *inner.output])
                inner.name = "inner"
                del inner.value_info[:]


def _clear_metadata(parts: Iterable[Any]) -> None:
    for part in parts:
        part.doc_string = ""
        del part.metadata_props[:]
