"""The engine that converts decision trees to ONNX, and runs them in ONNX Runtime."""

from __future__ import annotations

import numpy as np
import onnxruntime
from onnx import helper, numpy_helper

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.onnx.provider import session_options
from ensemble_runtime.models.backends.trees.model import Transform
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.trees.nodes import (
    HAS_KERNEL,
    LARGE_FOREST_NODES,
    MIN_CACHED_BYTES,
    Nodes,
    TreeEngine,
    match_categories,
)


class OnnxTreeEngine(TreeEngine):
    """Walks each tree for each row. It needs no numba, and can use several threads."""

    priority = 10

    def compile(self, nodes: Nodes, target: ModelTarget) -> Transform | None:
        is_outpaced = HAS_KERNEL in target.scratch and thread_count(target.device) == 1
        if is_outpaced and len(nodes.tree) > LARGE_FOREST_NODES:
            return None
        options = session_options(target.device)
        graph = _read_or_convert(nodes, target)
        session = onnxruntime.InferenceSession(graph, options, providers=["CPUExecutionProvider"])
        tables, to_code = nodes.tables, nodes.forest.to_code

        def add_up(matrix: Array) -> Array:
            if tables:
                matrix = np.hstack((matrix, *(~matches.T for matches in match_categories(tables, to_code, matrix))))
            scores: Array = session.run(None, {"features": matrix})[0]
            return scores

        return add_up


def _read_or_convert(nodes: Nodes, target: ModelTarget) -> bytes:
    """Return the forest's graph from the engine cache, or convert and store it."""
    if target.file_bytes < MIN_CACHED_BYTES:
        return convert_to_onnx(nodes)
    name = f"trees as ONNX, on {nodes.width} columns of {nodes.dtype}"
    cached = target.artifacts.read(name)
    if cached is not None:
        return bytes(cached)
    graph = convert_to_onnx(nodes)
    target.artifacts.write(name, graph)
    return graph


def convert_to_onnx(nodes: Nodes) -> bytes:
    """Return a graph that sums the leaves' scores. After the features, it takes 0 for each categorical match."""
    own = np.arange(len(nodes.tree))  # ONNX numbers the nodes of each tree from 0
    first, splits, scores = nodes.roots[nodes.tree], ~nodes.is_leaf, len(nodes.forest.base)
    is_kept = nodes.is_leaf[:, None] & (nodes.value != 0)
    is_kept[:, 0] = nodes.is_leaf
    leaves, offsets = np.nonzero(is_kept)
    thresholds = np.where(nodes.feature < nodes.width, nodes.threshold, 0).astype(nodes.dtype)
    attributes = {
        "nodes_treeids": nodes.tree,
        "nodes_nodeids": own - first,
        "nodes_featureids": splits * nodes.feature,
        "nodes_truenodeids": splits * (nodes.left - first),
        "nodes_falsenodeids": splits * (nodes.right - first),
        "nodes_missing_value_tracks_true": splits * nodes.missing_left.astype(int),
        "target_treeids": nodes.tree[leaves],
        "target_nodeids": (own - first)[leaves],
        "target_ids": np.array([tree.target for tree in nodes.forest.trees])[nodes.tree[leaves]] + offsets,
    }
    node = helper.make_node("TreeEnsembleRegressor", ["features"], ["scores"], domain="ai.onnx.ml", n_targets=scores)
    for name, values in attributes.items():  # `make_attribute` would inspect each value
        node.attribute.add(name=name, type="INTS", ints=values.tolist())
    node.attribute.add(name="nodes_modes", type="STRINGS", strings=np.where(splits, b"BRANCH_LEQ", b"LEAF").tolist())
    for name, values in (("nodes_values", thresholds), ("target_weights", nodes.value[is_kept])):
        if nodes.dtype == np.float32:
            node.attribute.add(name=name, type="FLOATS", floats=values.tolist())
        else:
            node.attribute.add(name=f"{name}_as_tensor", type="TENSOR", t=numpy_helper.from_array(values))
    features = helper.make_tensor_value_info("features", helper.np_dtype_to_tensor_dtype(nodes.dtype), [None, None])
    output = helper.make_tensor_value_info("scores", helper.np_dtype_to_tensor_dtype(np.dtype("f4")), [None, scores])
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("ai.onnx.ml", 3)]
    model = helper.make_model(
        helper.make_graph([node], "trees", [features], [output]), opset_imports=opsets, ir_version=8
    )
    return bytes(model.SerializeToString())
