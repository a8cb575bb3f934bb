"""Models, placements and batches shared by the partition tests on CPUs, real GPUs and the fake GPU."""

from __future__ import annotations

import importlib
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import onnx
from onnx import numpy_helper
from onnx.backend.test.case import node as node_cases

from ensemble_runtime.config import Partition
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement
from ensemble_runtime.models.partition.planning import CostModel, PartitionPlan, choose_plan, measure_variants


def spread(graph: Graph, seed: int) -> OperatorPlacement:
    """Place each operator on a random device."""
    rng = random.Random(seed)
    return OperatorPlacement({x.name: rng.randrange(2) for x in graph.operators})


def batches(count: int, rows: tuple[int, ...], *shape: int) -> Iterator[np.ndarray]:
    """Yield batches with different values, cycling through the sizes in `rows`."""
    rng = np.random.default_rng(7)
    for i in range(count):
        yield rng.normal(size=(rows[i % len(rows)], *shape)).astype(np.float32)


BUILDS = {
    "stacked": lambda models, kind: models.stacked(kind, 24, 3, 12),
    "both directions": lambda models, kind: models.stacked(kind, 24, 2, 12, both=True),
    "encoder and decoder": lambda models, kind: models.encoder_decoder(kind, 24, 2, 12),
    "branches": lambda models, kind: models.branches(kind, 24, 3, 12),
    "odd": lambda models, kind: models.stacked(kind, 9, 3, 12),
}


def backend_cases() -> list[Any]:
    # Importing a module registers its cases; `collect_testcases` would generate those of all operators.
    for module in ("gru", "lstm", "rnn"):
        importlib.import_module(f"onnx.backend.test.case.node.{module}")
    recurrent = ("LSTM", "GRU", "RNN")
    found = [x for x in node_cases._NodeTestCases if x.model.graph.node[0].op_type in recurrent]
    assert len(found) >= 14
    return found


def with_weights(model: onnx.ModelProto, inputs: list[Any]) -> tuple[onnx.ModelProto, dict[str, Any]]:
    """Return the case's model with its weights as initializers, and the remaining inputs."""
    given = {x.name: value for x, value in zip(model.graph.input, inputs, strict=True)}
    node = model.graph.node[0]
    weights = {name for i, name in enumerate(node.input) if i in (1, 2, 3, 7) and name}
    changed = onnx.ModelProto()
    changed.CopyFrom(model)
    kept = [x for x in changed.graph.input if x.name not in weights]
    del changed.graph.input[:]
    changed.graph.input.extend(kept)
    changed.graph.initializer.extend(numpy_helper.from_array(given[name], name) for name in sorted(weights))
    return changed, {name: value for name, value in given.items() if name not in weights}


def plan_partition(graph: Graph, wanted: Partition, costs: CostModel, *, chart: bool = True) -> PartitionPlan:
    """Measure a graph and find its best placement; see `measure_variants` and `choose_plan`."""
    return choose_plan(measure_variants(graph, costs), wanted, costs, chart=chart)
