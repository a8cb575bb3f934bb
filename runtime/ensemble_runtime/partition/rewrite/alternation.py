"""Layers alternate between two devices, so that both have work at once."""

from __future__ import annotations

from ensemble_runtime.partition.graph.operator_graph import Graph, Placement
from ensemble_runtime.partition.rewrite.recurrent import RECURRENT


def alternate_layers(graph: Graph) -> Placement:
    """Every other recurrent layer on the second device, and what follows a layer on the device of that layer.

    All chunks of a layer, which share recurrent weights, are on one device; directions and branches count as layers.
    """
    layers: dict[tuple[str, ...], int] = {}
    device: dict[str, int] = {}
    for operator in graph.operators:
        if operator.op_type in RECURRENT:
            device[operator.name] = layers.setdefault(tuple(graph.nodes[operator.name].input[2:3]), len(layers)) % 2
        else:
            device[operator.name] = next((device[x] for x in graph.predecessors[operator.name]), 0)
    return Placement(device)
