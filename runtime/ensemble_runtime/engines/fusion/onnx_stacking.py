"""The ONNX members of a fold as one graph whose weights have one more axis: a node computes for all of them.

A node that no rule is known for is there once for each member, between others that are there once for all.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
from onnx import helper, inliner, numpy_helper

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.onnx.architecture import (
    canonicalize_names,
    float_constant,
    io_names,
    learned_attributes,
    remove_learned_attributes,
)
from ensemble_runtime.backends.onnx.graph import remove_zipmaps, rename_tensor
from ensemble_runtime.engines.fusion.group import UnstackableError
from ensemble_runtime.engines.fusion.onnx_builder import (
    RANDOM_OPS,
    GraphBuilder,
    MemberTensor,
    MemberWeights,
    NodeContext,
    SharedTensor,
    StackingRule,
    StaticInfo,
    Value,
    infer_static_info,
    node_attributes,
)
from ensemble_runtime.engines.fusion.onnx_rules import AXIS_RULES, LAYER_RULES

logger = logging.getLogger(__name__)

_OPSETS = range(11, 26)
"""Of ONNX's own operators: those whose differences the rules know."""
_ONNX_DOMAINS = {"", "ai.onnx"}
_RULES: Mapping[str, StackingRule] = {**AXIS_RULES, **LAYER_RULES}


def stack_graphs(
    graphs: Sequence[Any],
    rows: Mapping[str, Sequence[int]],
    wanted: Collection[str],
    read: Callable[[Any], Array] = numpy_helper.to_array,
    write: Callable[[Any, str, Array], None] | None = None,
) -> Any:
    """One graph of several, whose tensors are called as before behind their place: `0/`, `1/` and so on.

    Args:
        graphs: Of one architecture; they are changed. What they take and give is called as in the first one.
        rows: The shape of a row of each input, which all members share; -1 varies.
        wanted: Names of the outputs that are asked for.
        read: Gives the content of a tensor of the graphs.
        write: Gives a tensor of the new one its name and content; see `weights_apart`.

    Raises:
        UnstackableError: they differ in more than weights, or there is no node that can compute for all.
    """
    for model in graphs:
        remove_zipmaps(model)
    if graphs[0].functions:  # older exports of torch name parts of the net so
        graphs = list(map(inliner.inline_local_functions, graphs))
    first = graphs[0]
    opsets = {each.domain if each.domain != "ai.onnx" else "": each.version for each in first.opset_import}
    if opsets.get("") not in _OPSETS:
        raise UnstackableError(f"opset {opsets.get('')}")
    called = io_names(first)
    for model in graphs:
        own = io_names(model)
        if len(own) != len(called):
            raise UnstackableError("graphs that take or give more than others")
        canonicalize_names(model, dict(zip(own, called, strict=True)))
    _promote_differing_constants(graphs)
    if any(_structure(model) != _structure(first) for model in graphs[1:]):
        raise UnstackableError("graphs that differ in more than weights")
    whole = GraphBuilder(len(graphs), opsets[""])
    values = _read_initializers(graphs, whole, read)
    taken = [value for value in first.graph.input if value.name not in values]
    known = {
        name: value.content
        for name, value in values.items()
        if isinstance(value, SharedTensor) and value.content is not None
    }
    facts = infer_static_info(first.graph, opsets, rows, known)
    values |= {value.name: SharedTensor(f"0/{value.name}", _tensor_info(facts, value.name).dims) for value in taken}
    nodes = _required_nodes(wanted, first.graph.node)
    alike = {tuple(each[0].output): each for each in zip(*(model.graph.node for model in graphs), strict=True)}
    apart = [node.op_type for node in nodes if not _stack_node(whole, alike[tuple(node.output)], values, facts)]
    if len(apart) == sum(not isinstance(values[node.output[0]], SharedTensor) for node in nodes):
        raise UnstackableError("none of its operators can be common")
    if apart:
        logger.info("folds have nodes of their own for %s", ", ".join(sorted(set(apart))))
    answers = {value.name: values[value.name] for value in first.graph.output if value.name in wanted}
    return _build_model(whole, first, taken, answers, write or _write_tensor)


def _promote_differing_constants(graphs: Sequence[Any]) -> None:
    """Those that members hold as constants of their own, such as the mean of what each was trained with."""
    places = list(enumerate(zip(*(model.graph.node for model in graphs), strict=False)))
    for place, nodes in reversed(places):
        held = [float_constant(node) for node in nodes]
        if None in held or all(tensor == held[0] for tensor in held):
            continue
        for model, node, tensor in zip(graphs, nodes, held, strict=True):
            weight = model.graph.initializer.add()
            weight.CopyFrom(tensor)
            weight.name = node.output[0]
            del model.graph.node[place]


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
    found = type(node)()
    found.CopyFrom(node)
    remove_learned_attributes(found)
    return found


def _read_initializers(graphs: Sequence[Any], whole: GraphBuilder, read: Callable[[Any], Array]) -> dict[str, Value]:
    """The graphs' initializers.

    Weights are each member's own even if they are equal: what copies of a member cost is to hold for others.
    """
    found: dict[str, Value] = {}
    factors = {name for node in graphs[0].graph.node if node.op_type == "Resize" for name in node.input[1:]}
    for tensors in zip(*(model.graph.initializer for model in graphs), strict=True):
        each = tuple(map(read, tensors))
        whole_numbers = each[0].dtype.kind == "b" or each[0].dtype in {np.dtype("i4"), np.dtype("i8")}
        setting = each[0].size <= 1 or whole_numbers or tensors[0].name in factors
        if setting and all(np.array_equal(each[0], other) for other in each[1:]):
            found[tensors[0].name] = SharedTensor(whole.constant(each[0]), each[0].shape, each[0])
        else:
            found[tensors[0].name] = MemberWeights(each)
    return found


def _tensor_info(facts: Mapping[str, StaticInfo], name: str) -> StaticInfo:
    return facts.get(name, StaticInfo())


def _stack_node(
    whole: GraphBuilder, nodes: Sequence[Any], values: dict[str, Value], facts: Mapping[str, StaticInfo]
) -> bool:
    """Add what a node of each member computes to the values; whether one does for all of them."""
    node = nodes[0]
    made = [_tensor_info(facts, name) for name in node.output]
    contents = [fact.content for fact in made]
    read = {name: values[name] for name in _input_names(node) if name in values}
    found: Sequence[Value]
    if learned_attributes(node):
        values |= zip(node.output, _replicate_node(whole, nodes, read, made), strict=True)
        return False
    if all(content is not None for content in contents):
        found = [
            SharedTensor(whole.constant(content), content.shape, content) for content in contents if content is not None
        ]
    elif node.op_type not in RANDOM_OPS and all(isinstance(value, SharedTensor) for value in read.values()):
        names = {name: value.name for name, value in read.items() if isinstance(value, SharedTensor)}
        found = [SharedTensor(name, fact.dims) for name, fact in zip(_copy_node(whole, node, names), made, strict=True)]
    else:
        try:
            if node.domain not in _ONNX_DOMAINS or node.op_type not in _RULES:
                raise UnstackableError(node.op_type)
            given = tuple(values[name] if name else None for name in node.input)
            found = _RULES[node.op_type](
                whole, NodeContext(node, node_attributes(node), given, tuple(fact.dims for fact in made))
            )
        except UnstackableError as error:
            logger.debug("folds have nodes of their own for %s: %s", node.op_type, error)
            values |= zip(node.output, _replicate_node(whole, nodes, read, made), strict=True)
            return False
    values |= zip(node.output, found, strict=False)
    return True


def _replicate_node(
    whole: GraphBuilder, nodes: Sequence[Any], read: Mapping[str, Value], made: Sequence[StaticInfo]
) -> list[Value]:
    """Each member's node."""
    own = {name: whole.apart(value) for name, value in read.items()}
    each = [_copy_node(whole, node, {name: names[i] for name, names in own.items()}) for i, node in enumerate(nodes)]
    return [MemberTensor(names, fact.dims) for names, fact in zip(zip(*each, strict=True), made, strict=True)]


def _copy_node(whole: GraphBuilder, node: Any, names: Mapping[str, str]) -> list[str]:
    """A node on tensors of other names, also where its inner graphs read them."""
    made = whole.again(node, [names.get(name, name) for name in node.input])
    for attribute in whole.nodes[-1].attribute:
        for inner in [attribute.g] if attribute.HasField("g") else attribute.graphs:
            for name, other in names.items():
                rename_tensor(inner, name, other)
    return made


def _input_names(node: Any) -> set[str]:
    """Names of tensors that a node reads; inner graphs also name their own."""
    names = {name for name in node.input if name}
    for attribute in node.attribute:
        for inner in [attribute.g] if attribute.HasField("g") else attribute.graphs:
            names |= {name for each in inner.node for name in _input_names(each)}
    return names


def _build_model(
    whole: GraphBuilder,
    first: Any,
    taken: Sequence[Any],
    answers: Mapping[str, Value],
    write: Callable[[Any, str, Array], None],
) -> Any:
    """The model, without what nothing reads."""
    outputs = []
    for value in first.graph.output:
        for i, name in enumerate(whole.apart(answers[value.name]) if value.name in answers else ()):
            outputs.append(_renamed(value, f"{i}/{value.name}"))
            whole.nodes.append(helper.make_node("Identity", [name], [outputs[-1].name]))
    nodes = _required_nodes([value.name for value in outputs], whole.nodes)
    read = {name for node in nodes for name in _input_names(node)}
    graph = helper.make_graph(nodes, "folds", [_renamed(value, f"0/{value.name}") for value in taken], outputs)
    model = helper.make_model(graph, opset_imports=first.opset_import, ir_version=first.ir_version)
    for name, content in whole.initializers.items():
        if name in read:
            write(model.graph.initializer.add(), name, content())
    return model


def _write_tensor(tensor: Any, name: str, content: Array) -> None:
    """As `numpy_helper.from_array`, which would copy the weights once more."""
    if content.dtype.kind not in "iufb":
        tensor.CopyFrom(numpy_helper.from_array(content, name))
        return
    tensor.name, tensor.data_type = name, helper.np_dtype_to_tensor_dtype(content.dtype)
    tensor.dims.extend(content.shape)
    tensor.raw_data = content.tobytes()


def _required_nodes(wanted: Collection[str], nodes: Sequence[Any]) -> list[Any]:
    """The nodes that tensors of these names need."""
    needed, found = set(wanted), []
    for node in reversed(nodes):
        if not needed.isdisjoint(node.output):
            found.append(node)
            needed |= _input_names(node)
    return found[::-1]


def _renamed(value: Any, name: str) -> Any:
    found = type(value)()
    found.CopyFrom(value)
    found.name = name
    return found
