"""ONNX's backend test cases for LSTM, GRU and RNN, split and executed on two devices."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import Device
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import OperatorPlacement, parse_graph
from ensemble_runtime.models.partition.rewrite import split_recurrent, splittable_operators
from support.partitions import backend_cases, with_weights

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("steps", [0, 1])
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("case", backend_cases(), ids=lambda case: case.name)
@pytest.mark.rotate(18)
def test_backend_case(two_devices: tuple[Device, Device], case: Any, first: int, steps: int) -> None:
    for inputs, outputs in case.data_sets:
        model, feeds = with_weights(case.model, inputs)
        graph = parse_graph(model, {name: value.shape for name, value in feeds.items()})
        assert len(splittable_operators(graph)) == 1
        changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), steps))
        device = {x.name: (first + i) % 2 for i, x in enumerate(changed.operators)}
        with closing(PartitionExecutor(changed, OperatorPlacement(device), two_devices)) as both:
            found = both.compute([feeds[name] for name in changed.inputs])
        for expected, actual in zip(outputs, found, strict=True):
            np.testing.assert_allclose(actual, expected, rtol=case.rtol, atol=case.atol)
