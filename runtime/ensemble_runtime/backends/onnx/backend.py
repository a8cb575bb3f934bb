"""The names of classes that exporters of scikit-learn and its like write into a graph of ONNX."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

_FLOAT = 1  # of onnx.TensorProto.DataType


def _class_names(graph: Any) -> dict[str, tuple[str, ...]]:
    """What the columns of an output stand for, by the output's name.

    Dictionaries (ZipMap) tell it of their own; scores in a tensor have the classes of the graph's one classifier, or
    those among which the place of the highest score chooses.
    """
    found = {node.output[0]: names for node in graph.node if node.op_type == "ZipMap" for names in _node_labels(node)}
    classifiers = {names for node in graph.node if node.op_type.endswith("Classifier") for names in _node_labels(node)}
    classifiers |= set(_argmax_labels(graph))
    if len(classifiers) == 1:
        (names,) = classifiers
        for value in graph.output:
            shape = value.type.tensor_type.shape.dim
            if value.type.tensor_type.elem_type == _FLOAT and len(shape) == 2 and shape[1].dim_value == len(names):
                found.setdefault(value.name, names)
    return found


def _argmax_labels(graph: Any) -> Iterator[tuple[str, ...]]:
    """Labels of which a graph puts out the one at the place of the highest score, as nets of scikit-learn do."""
    places = {output for node in graph.node if node.op_type == "ArgMax" for output in node.output}
    tensors = {tensor.name: tensor for tensor in graph.initializer}
    for node in graph.node:
        if node.op_type == "ArrayFeatureExtractor" and node.input[0] in tensors and node.input[1] in places:
            labels = tensors[node.input[0]]
            texts = (x.decode(errors="replace") for x in labels.string_data)
            yield tuple(texts) or tuple(map(str, labels.int32_data or labels.int64_data))


def _node_labels(node: Any) -> Iterator[tuple[str, ...]]:
    for attribute in node.attribute:
        if attribute.name.startswith("classlabels") and (attribute.ints or attribute.strings):
            yield tuple(x.decode(errors="replace") for x in attribute.strings) or tuple(map(str, attribute.ints))


# Texts that a graph of ONNX knows: encoders of categories, as exporters of scikit-learn write them, refuse others.


_STRING = 8  # of onnx.TensorProto.DataType
_VECTORIZERS = ("TfIdfVectorizer", "CountVectorizer")
"""What takes any words, and puts out numbers."""


def _example_texts(graph: Any) -> dict[str, tuple[str, ...]]:
    """A text for each place of a row, by the name of its input; nothing of those that take any text."""
    return {
        value.name: found
        for value in graph.input
        if value.type.tensor_type.elem_type == _STRING and (found := tuple(_encoder_categories(graph, value.name)))
    }


def _encoder_categories(graph: Any, name: str) -> Iterator[str]:
    """A category of each encoder that reads an input, in the graph's order, which is that of the columns."""
    reached = {name}
    for node in graph.node:
        if reached.isdisjoint(node.input) or node.op_type in _VECTORIZERS:
            continue
        if known := [text for attribute in node.attribute for text in _categories(attribute) if text]:
            yield known[0].decode(errors="replace")
        else:
            reached.update(node.output)


def _categories(attribute: Any) -> list[bytes]:
    if attribute.name in ("cats_strings", "keys_strings"):
        return list(attribute.strings)
    return list(attribute.t.string_data) if attribute.name == "keys_tensor" else []
