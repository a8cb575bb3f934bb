"""Reads what a model file reveals about the meaning of its outputs: the last operators, and the metadata.

The functions take parsed graphs, so this module imports no model library.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

from ensemble_runtime.config.model_description import LastOperator, ModelEvidence

_Value = TypeVar("_Value")

_OPERATORS = {
    "softmax": LastOperator.SOFTMAX,
    "logsoftmax": LastOperator.LOG_SOFTMAX,
    "sigmoid": LastOperator.SIGMOID,
    "argmax": LastOperator.ARGMAX,
    **dict.fromkeys(("treeensembleclassifier", "linearclassifier", "svmclassifier"), LastOperator.CLASSIFIER),
    **dict.fromkeys(("treeensembleregressor", "linearregressor", "svmregressor"), LastOperator.REGRESSOR),
    **dict.fromkeys(("gemm", "matmul", "linear", "addmm", "conv", "convtranspose", "convolution"), LastOperator.LINEAR),
    **dict.fromkeys(("conv1d", "conv2d", "conv3d"), LastOperator.LINEAR),
}
"""ONNX and ATen operators, by their names in lower case without underscores."""
_TRANSPARENT = frozenset({
    "identity", "cast", "to", "detach", "clone", "contiguous", "reshape", "view", "flatten", "squeeze", "unsqueeze",
    "transpose", "permute", "slice", "select", "gather", "split", "zipmap", "normalizer",
})  # fmt: skip
"""Operators that keep the meaning of their first input."""


def _find_last_operator(value: _Value, producer: Callable[[_Value], tuple[str, _Value] | None]) -> LastOperator | None:
    """Walk back from an output; `producer` returns the operator that computes a value, and its first input."""
    for _ in range(32):  # a damaged graph may contain a cycle
        if (found := producer(value)) is None:
            return None
        name, value = found[0].lower().replace("_", ""), found[1]
        if name not in _TRANSPARENT:
            return _OPERATORS.get(name)
    return None


def read_onnx_evidence(model: Any) -> ModelEvidence:
    """Return the evidence in an `onnx.ModelProto`."""
    nodes = {name: node for node in model.graph.node if node.input for name in node.output}
    weights = {tensor.name for tensor in model.graph.initializer}

    def producer(name: str) -> tuple[str, str] | None:
        if (node := nodes.get(name)) is None:
            return None
        if node.op_type == "Add":  # the bias of a linear layer
            others = [nodes[x] for x in node.input if x in nodes]
            is_bias = not weights.isdisjoint(node.input) and [x.op_type for x in others] == ["MatMul"]
            return ("MatMul" if is_bias else "Add"), name
        if node.op_type.endswith("Regressor") and any(x.s == b"LOGISTIC" for x in node.attribute):
            return "Sigmoid", name
        return node.op_type, node.input[0]

    operators = tuple(_find_last_operator(output.name, producer) for output in model.graph.output)
    return ModelEvidence(operators=operators, metadata={entry.key: entry.value for entry in model.metadata_props})


def read_export_evidence(program: Mapping[str, Any]) -> ModelEvidence:
    """Return the evidence in the JSON graph module of a torch.export archive."""

    def tensor_name(argument: Mapping[str, Any]) -> str:
        return str(argument.get("as_tensor", {}).get("name", ""))

    nodes = {}
    for node in program["graph"]["nodes"]:
        for output in node["outputs"]:
            if node["inputs"] and "." in node["target"] and tensor_name(output):
                operator = node["target"].split(".")[-2]  # as in torch.ops.aten.softmax.int
                first_input = tensor_name(node["inputs"][0]["arg"])
                nodes[tensor_name(output)] = (operator, first_input)
    outputs = (spec["user_output"]["arg"] for spec in program["signature"]["output_specs"] if "user_output" in spec)
    return ModelEvidence(operators=tuple(_find_last_operator(tensor_name(x), nodes.get) for x in outputs))


def read_script_evidence(module: Any) -> ModelEvidence:
    """Return the evidence in a TorchScript module."""

    def flatten(value: Any) -> Iterator[Any]:
        kind, inputs = value.node().kind(), list(value.node().inputs())
        if kind == "prim::DictConstruct":
            yield from inputs[1::2]
        else:
            yield from inputs if kind in ("prim::TupleConstruct", "prim::ListConstruct") else [value]

    def producer(value: Any) -> tuple[str, Any] | None:
        inputs = list(value.node().inputs())
        return (value.node().kind().partition("::")[2], inputs[0]) if inputs else None

    graph = module.inlined_graph  # owns the values
    return ModelEvidence(operators=tuple(_find_last_operator(x, producer) for y in graph.outputs() for x in flatten(y)))
