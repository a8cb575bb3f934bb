"""Changes to ONNX graphs that let them be served as they were exported: batches of any size, plain tensors put out.

Nothing here is taken for right by itself: a changed graph is used only after its answers match the original's.
Imports `onnx`, which processes of ordinary members do without.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper
from onnx.external_data_helper import load_external_data_for_model

from ensemble_runtime.engines.fusion.sums import SumTerms
from ensemble_runtime.storage.external_data import external_data_files, external_data_folder

_BATCH_DIM = "rows"


def read_graph(path: Path) -> Any:
    """The file's graph, without the weights that lie in side files."""
    return onnx.load(str(path), load_external_data=False)


def read_graph_with_weights(path: Path) -> Any:
    """The file's graph with its weights, also those in side files.

    Raises:
        ModelInvalidError: They lie outside of the model's folder.
        Exception: whatever `onnx` raises.
    """
    model = read_graph(path)
    if external_data_files(path):
        load_external_data_for_model(model, str(external_data_folder(path)))
    return model


def remove_zipmaps(model: Any) -> dict[str, tuple[str, ...]]:
    """Put out the tensors that ZipMap makes dictionaries of, under the names that these had.

    scikit-learn's exporters write it for the probabilities of each class.

    Returns:
        The classes in the tensor's order, by the output's name.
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
    """A graph whose constant tensors are initializers, as the weights of other exporters are."""
    model = onnx.load_from_string(content)
    graph = model.graph
    constants = [node for node in graph.node if node.op_type == "Constant" and node.attribute[0].name == "value"]
    for node in constants:
        graph.initializer.add().CopyFrom(node.attribute[0].t)
        graph.initializer[-1].name = node.output[0]
    made = {node.output[0] for node in constants}
    others = [node for node in graph.node if node.output[0] not in made]
    del graph.node[:]
    graph.node.extend(others)
    return model


def cast_graph_io(path: Path, changed: Any, wanted: Mapping[str, np.dtype[Any]]) -> Any:
    """A graph whose inputs and outputs have other types, converted where it computes.

    Args:
        path: The file.
        changed: A graph in its place, or None.
        wanted: Types by the names of inputs and outputs.

    Returns:
        The changed graph as it was given where all types are so already.
    """
    model = _copy_or_read(path, changed)
    graph, any_other = model.graph, False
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
        value.type.tensor_type.elem_type, any_other = kind, True
    return model if any_other else changed


def add_sum_outputs(path: Path, changed: Any, tensors: Sequence[str], terms: Sequence[SumTerms]) -> Any:
    """A graph that also puts out sums of its outputs, which `sum_name` names.

    Args:
        path: The file.
        changed: A graph in its place, or None.
        tensors: The outputs, in the order that the terms count in.
        terms: Of each sum.
    """
    model = _copy_or_read(path, changed)
    graph = model.graph
    for i, own in enumerate(terms):
        alike = next(value for value in graph.output if value.name == tensors[own[0][0]])
        dtype = helper.tensor_dtype_to_np_dtype(alike.type.tensor_type.elem_type)
        parts = []
        for place, share in own:
            parts.append(f"{sum_name(i)}/{place}")
            graph.initializer.append(numpy_helper.from_array(np.array(share, dtype), f"{parts[-1]}/share"))
            graph.node.append(helper.make_node("Mul", [tensors[place], f"{parts[-1]}/share"], parts[-1:]))
        graph.node.append(helper.make_node("Sum", parts, [sum_name(i)]))
        graph.output.add().CopyFrom(alike)
        graph.output[-1].name = sum_name(i)
    return model


def sum_name(place: int) -> str:
    """What a sum of outputs is called."""
    return f"sum/{place}"


def _copy_or_read(path: Path, changed: Any) -> Any:
    return read_graph(path) if changed is None else copy.deepcopy(changed)


def rename_tensor(graph: Any, name: str, other: str) -> None:
    """Call a tensor otherwise wherever nodes make or read it."""
    for node in graph.node:
        for names in (node.input, node.output):
            for place, found in enumerate(names):
                if found == name:
                    names[place] = other
        for attribute in node.attribute:
            for inner in [attribute.g] if attribute.HasField("g") else attribute.graphs:
                rename_tensor(inner, name, other)


def make_batch_dynamic(model: Any, size: int) -> None:
    """Make the first axis variable in a graph that was exported for a number of rows, also where it is reshaped."""
    graph = model.graph
    for value in (*graph.input, *graph.output):
        dims = value.type.tensor_type.shape.dim
        if dims and dims[0].dim_value == size:
            dims[0].dim_param = _BATCH_DIM
    del graph.value_info[:]
    shapes = {node.input[1] for node in graph.node if node.op_type == "Reshape" and len(node.input) > 1}
    for tensor in _constants(graph):
        if tensor.name in shapes and (shape := numpy_helper.to_array(tensor)).size and shape[0] == size:
            # Where another size is worked out already, the first is taken over from what is reshaped.
            freed = [0 if -1 in shape else -1, *shape[1:].tolist()]
            tensor.CopyFrom(helper.make_tensor(tensor.name, tensor.data_type, shape.shape, freed))


def _constants(graph: Any) -> Iterator[Any]:
    """All constants of a graph, under the names that nodes read them by."""
    yield from graph.initializer
    for node in graph.node:
        if node.op_type == "Constant":
            for attribute in node.attribute:
                if attribute.name == "value":
                    attribute.t.name = node.output[0]
                    yield attribute.t


# ONNX graphs that change the case of text: by default they ask for the locale en_US.UTF-8, which few images have.


_DEFAULT_LOCALES = ("", "en_US", "en_US.UTF-8", "en_US.utf8")
_PORTABLE_LOCALE = "C.UTF-8"
"""Every glibc has it, and it knows the same case of all letters."""


def with_portable_locale(path: Path) -> Any:
    """The file's graph with a locale that is there; None where it may stay as it is."""
    from onnx import helper  # here: most members do without

    model, changed = read_graph(path), False
    for node in model.graph.node:
        if node.op_type == "StringNormalizer":
            stated = next((attribute for attribute in node.attribute if attribute.name == "locale"), None)
            if stated is None:
                node.attribute.append(helper.make_attribute("locale", _PORTABLE_LOCALE))
            elif stated.s.decode() in _DEFAULT_LOCALES:
                stated.s = _PORTABLE_LOCALE.encode()
            changed = True
    return model if changed else None
