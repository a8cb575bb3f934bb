"""Texts that a graph of ONNX knows: encoders of categories, as exporters of scikit-learn write them, refuse others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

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
