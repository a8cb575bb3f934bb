"""Samples for the agreement metrics make a fused group copy its members' outputs, so their rate is bounded by bytes."""

from __future__ import annotations

import pytest

from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.shm.codes import INDIVIDUAL, READY
from support.stepped_pipeline import SteppedLoop, arena_of, make_config

REQUESTS = 6


@pytest.mark.parametrize(("values", "samples"), [(4, 6), (2**20, 3)], ids=["small", "large"])
def test_large_outputs_are_sampled_less_often(values: int, samples: int) -> None:
    config = make_config(
        members=["a", "b"],
        cells=[("s0", "a", 1), ("s0", "b", 1)],
        folds=[["a", "b"]],
        outputs=[{"name": "y", "datatype": "FP32", "shape": [values], "kind": "Regression"}],
        combination={"rule": "Mean"},
        serving={"queueRows": REQUESTS},
    )
    with arena_of(config) as (arena, doorbells):
        for cell in range(len(config.cells)):
            arena.state[cell] = READY
        loop = SteppedLoop()
        batcher = Batcher(arena, doorbells, loop)
        for _ in range(REQUESTS):
            batcher.submit(batcher.lease(1, [config.inputs[0].shape]), RequestOptions(), lambda outcome: None)
            loop.advance(0.3)
        assert ((arena.requests.flags & INDIVIDUAL) != 0).sum() == samples
