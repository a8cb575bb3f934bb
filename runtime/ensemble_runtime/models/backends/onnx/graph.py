"""Reads, rewrites and canonicalizes ONNX graphs.

This module imports `onnx`, which a server avoids unless a model needs a rewrite.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper
from onnx.external_data_helper import _get_all_tensors, uses_external_data

from ensemble_runtime.config import Precision
from ensemble_runtime.data.storage.external_data import external_data_files, external_data_folder
from ensemble_runtime.models.backends.base import SumTerms

RANDOM_OPS = {"Bernoulli", "Multinomial", "RandomNormal", "RandomNormalLike", "RandomUniform", "RandomUniformLike"}
_BATCH_DIM = "rows"
_DEFAULT_LOCALES = ("", "en_US", "en_US.UTF-8", "en_US.utf8")
_PORTABLE_LOCALE = "C.UTF-8"
"""This locale is in every glibc and has the same case mapping."""


def read_graph(path: Path) -> Any:
    """Read a model without its external data."""
    return onnx.load(str(path), load_external_data=False)


def read_graph_with_weights(path: Path) -> Any:
    """Read a model including its external data.

    Raises:
        ModelInvalidError: The external data is outside the model's folder.
        Exception: Any error of `onnx`.
    """
    model = read_graph(path)
    # onnx's own loader rejects hard and symbolic links, which model stores use. The digest covers these files.
    files = {name: external_data_folder(path) / name for name in external_data_files(path)}
    if not files:
        return model
    for tensor in filter(uses_external_data, _get_all_tensors(model)):
        place = {entry.key: entry.value for entry in tensor.external_data}
        with files[place["location"]].open("rb") as file:
            file.seek(int(place.get("offset", 0)))
            tensor.raw_data = file.read(int(place.get("length", 0)) or -1)
        tensor.data_location = TensorProto.DEFAULT
        del tensor.external_data[:]
    return model


def remove_zipmaps(model: Any) -> dict[str, tuple[str, ...]]:
    """Replace ZipMap outputs, which scikit-learn exporters use for probabilities, with tensors of the same name.

    Returns:
        The class names in column order, by output name.
    """
    graph, classes = model.graph, {}
    outputs = {value.name: value for value in graph.output}
    for node in [node for node in graph.node if node.op_type == "ZipMap" and node.output[0] in outputs]:
        name = node.output[0]
        labels = [helper.get_attribute_value(attribute) for attribute in node.attribute]
        classes[name] = tuple(x.decode() if isinstance(x, bytes) else str(x) for x in next(filter(None, labels), ()))
        outputs[name].CopyFrom(helper.make_tensor_value_info(name, TensorProto.FLOAT, [None, None]))
        node.CopyFrom(helper.make_node("Identity", [node.input[0]], [name]))
    return classes


def constants_to_initializers(content: bytes) -> Any:
    """Parse a model and convert its Constant nodes to initializers, where other exporters store weights."""
    model = onnx.load_from_string(content)
    graph = model.graph
    constants = [node for node in graph.node if node.op_type == "Constant" and node.attribute[0].name == "value"]
    for node in constants:
        graph.initializer.add().CopyFrom(node.attribute[0].t)
        graph.initializer[-1].name = node.output[0]
    constant_names = {node.output[0] for node in constants}
    others = [node for node in graph.node if node.output[0] not in constant_names]
    del graph.node[:]
    graph.node.extend(others)
    return model


def cast_graph_io(path: Path, changed: Any, wanted: Mapping[str, np.dtype[Any]]) -> Any:
    """Add Cast nodes so that a graph's inputs and outputs have the wanted types.

    Args:
        changed: An already rewritten graph to use instead of the file, or None.
        wanted: Types by input or output name.

    Returns:
        The new graph, or `changed` itself if no cast is needed.
    """
    model = copy_or_read(path, changed)
    graph, has_casts = model.graph, False
    for value in (*graph.input, *graph.output):
        own, is_input = value.type.tensor_type.elem_type, value in graph.input
        kind = helper.np_dtype_to_tensor_dtype(wanted[value.name]) if value.name in wanted else own
        if kind == own:
            continue
        inner = f"{value.name}:converted"
        rename_tensor(graph, value.name, inner)
        ends = ([value.name], [inner]) if is_input else ([inner], [value.name])
        cast = helper.make_node("Cast", *ends, to=own if is_input else kind)
        graph.node.insert(0 if is_input else len(graph.node), cast)
        value.type.tensor_type.elem_type, has_casts = kind, True
    return model if has_casts else changed


def add_sum_outputs(path: Path, changed: Any, tensors: Sequence[str], terms: Sequence[SumTerms]) -> Any:
    """Return a graph with additional outputs, named by `sum_name`, that are weighted sums of existing outputs.

    Args:
        changed: An already rewritten graph to use instead of the file, or None.
        tensors: The output names that the terms index.
    """
    model = copy_or_read(path, changed)
    graph = model.graph
    for i, own in enumerate(terms):
        template = next(value for value in graph.output if value.name == tensors[own[0][0]])
        dtype = helper.tensor_dtype_to_np_dtype(template.type.tensor_type.elem_type)
        parts = []
        for index, weight in own:
            parts.append(f"{sum_name(i)}/{index}")
            graph.initializer.append(numpy_helper.from_array(np.array(weight, dtype), f"{parts[-1]}/share"))
            graph.node.append(helper.make_node("Mul", [tensors[index], f"{parts[-1]}/share"], parts[-1:]))
        graph.node.append(helper.make_node("Sum", parts, [sum_name(i)]))
        graph.output.add().CopyFrom(template)
        graph.output[-1].name = sum_name(i)
    return model


def sum_name(index: int) -> str:
    """Return the output name of a sum."""
    return f"sum/{index}"


def copy_or_read(path: Path, changed: Any) -> Any:
    """Return a copy of an already rewritten graph, or else the graph in the file."""
    return read_graph(path) if changed is None else copy.deepcopy(changed)


def node_subgraphs(node: Any) -> list[Any]:
    """Return a node's nested graphs: the branches of an If, or the body of a Loop or Scan."""
    return [graph for x in node.attribute for graph in ([x.g] if x.HasField("g") else x.graphs)]


def walk_nodes(model: Any) -> Iterator[Any]:
    """Yield every node of a model, including those of nested graphs and functions."""
    graphs = [model.graph, *model.functions]
    while graphs:
        for node in graphs.pop().node:
            graphs += node_subgraphs(node)
            yield node


def node_inputs(node: onnx.NodeProto) -> Iterator[str]:
    """Yield the names that a node reads from the enclosing graph, including those that its nested graphs capture."""
    yield from (name for name in node.input if name)
    for body in node_subgraphs(node):
        inner = {x.name for x in (*body.input, *body.initializer)} | {y for x in body.node for y in x.output}
        yield from (name for x in body.node for name in node_inputs(x) if name not in inner)
        yield from (x.name for x in body.output if x.name not in inner)


def find_required_nodes(wanted: Iterable[str], nodes: Sequence[Any]) -> list[Any]:
    """Return the nodes that the named tensors depend on."""
    needed, result = set(wanted), []
    for node in reversed(nodes):
        if not needed.isdisjoint(node.output):
            result.append(node)
            needed.update(node_inputs(node))
    return result[::-1]


def find_lowest_precision(path: Path) -> Precision:
    """Return the lowest precision inside a model. Its inputs and outputs may be FP32 all the same."""
    model = read_graph(path)
    if any(node.op_type.endswith("QuantizeLinear") or "DynamicQuantize" in node.op_type for node in walk_nodes(model)):
        return Precision.INT8
    has_fp16_weights = any(tensor.data_type == onnx.TensorProto.FLOAT16 for tensor in model.graph.initializer)
    return Precision.FP16 if has_fp16_weights else Precision.FP32


def get_attribute(node: Any, name: str, default: Any = None) -> Any:
    """Return the value of a node's attribute, or the default."""
    return next((helper.get_attribute_value(x) for x in node.attribute if x.name == name), default)


def rename_tensor(graph: Any, name: str, other: str) -> None:
    """Rename a tensor in all node inputs and outputs, including subgraphs."""
    for node in graph.node:
        for names in (node.input, node.output):
            for index, found in enumerate(names):
                if found == name:
                    names[index] = other
        for inner in node_subgraphs(node):
            rename_tensor(inner, name, other)


def make_batch_dynamic(model: Any, size: int) -> None:
    """Make the first axis dynamic in a graph exported with batch size `size`, including in Reshape constants."""
    graph = model.graph
    for value in (*graph.input, *graph.output):
        dims = value.type.tensor_type.shape.dim
        if dims and dims[0].dim_value == size:
            dims[0].dim_param = _BATCH_DIM
    del graph.value_info[:]
    shapes = {node.input[1] for node in graph.node if node.op_type == "Reshape" and len(node.input) > 1}
    for tensor in _constants(graph):
        if tensor.name in shapes and (shape := numpy_helper.to_array(tensor)).size and shape[0] == size:
            # If the shape already has a -1, use 0, which copies the input's dimension.
            dynamic = [0 if -1 in shape else -1, *shape[1:].tolist()]
            tensor.CopyFrom(helper.make_tensor(tensor.name, tensor.data_type, shape.shape, dynamic))


def _constants(graph: Any) -> Iterator[Any]:
    """Yield all constants of a graph, named as nodes refer to them."""
    yield from graph.initializer
    for node in graph.node:
        if node.op_type == "Constant":
            for attribute in node.attribute:
                if attribute.name == "value":
                    attribute.t.name = node.output[0]
                    yield attribute.t


def with_portable_locale(path: Path) -> Any:
    """Return the graph with StringNormalizer set to a portable locale, or None if it has no such node.

    The default locale, en_US.UTF-8, is missing from most container images.
    """
    model, changed = read_graph(path), False
    for node in model.graph.node:
        if node.op_type == "StringNormalizer":
            locale = next((attribute for attribute in node.attribute if attribute.name == "locale"), None)
            if locale is None:
                node.attribute.append(helper.make_attribute("locale", _PORTABLE_LOCALE))
            elif locale.s.decode() in _DEFAULT_LOCALES:
                locale.s = _PORTABLE_LOCALE.encode()
            changed = True
    return model if changed else None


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

    Models of one architecture then differ only in their weights. Keras numbers its layers across models, and torch
    records the source location of each operator.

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
        for subgraph in node_subgraphs(node):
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
