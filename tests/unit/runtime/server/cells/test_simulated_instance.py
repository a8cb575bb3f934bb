"""A simulated device overlaps transfers and computation."""

from __future__ import annotations

import math
import os
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, Device, DeviceKind, TensorSpec
from ensemble_runtime.models.backends.simulated import SimulatedFusedModel, SimulatedModel
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter
from ensemble_runtime.server.cells.instances import SimulatedInstance

X = TensorSpec(name="x", datatype=Datatype.FP32, shape=(2,))
Y = TensorSpec(name="y", datatype=Datatype.FP32, shape=(1,))
HOURS = 3600.0


def instance(**stages: dict[str, dict[int, float]]) -> tuple[SimulatedInstance, np.ndarray]:
    """Return an instance with a cell for each member in `seconds`."""
    device = Device(name="s", kind=DeviceKind.SIMULATED, type="sim", memory_bytes=1, **stages)
    rows, answers = np.arange(16, dtype=np.float32).reshape(8, 2), np.zeros((8, 1), np.float32)
    adapters = {
        cell: BatchAdapter(name, SimulatedModel(device, name, [Y], cell), [rows], [answers], [Y])
        for cell, name in enumerate(stages["seconds"])
    }
    return SimulatedInstance(adapters), answers


def ends(found: SimulatedInstance, cells: list[int]) -> list[float]:
    """Start single-row batches together; return their end times relative to the first."""
    batches: list[Any] = [found.begin(cell, slice(0, 1)) for cell in cells]
    return [batch.end - batches[0].end for batch in batches]


@pytest.mark.parametrize(
    ("up", "compute", "down", "apart"), [(1, 2, 1, 2), (3, 2, 1, 3), (0, 2, 4, 4), (1, 1, 1, 1), (0, 2, 0, 2)]
)
def test_slowest_stage_sets_the_pace(up: float, compute: float, down: float, apart: float) -> None:
    stated = {"upload_seconds": up, "seconds": compute, "download_seconds": down}
    found, _ = instance(**{stage: {"m": {1: hours * HOURS}} for stage, hours in stated.items()})
    assert ends(found, [0, 0, 0]) == pytest.approx([0, apart * HOURS, 2 * apart * HOURS], abs=60)


def test_members_of_a_device_share_its_stages() -> None:
    found, _ = instance(seconds={"a": {1: 2 * HOURS}, "b": {1: HOURS}}, upload_seconds={"b": {1: HOURS}})
    assert ends(found, [0, 1, 0]) == pytest.approx([0, HOURS, 3 * HOURS], abs=60)


def test_worker_wakes_by_the_end_of_a_batch() -> None:
    """No doorbell rings for it, whether the wait starts before or after the batch ends."""
    found, _ = instance(seconds={"m": {1: 0.01}})
    silent = os.eventfd(0)
    batch = found.begin(0, slice(0, 1))
    while not batch.done():
        found.sleep(silent, math.inf)
    found.begin(0, slice(0, 1)).result()
    found.sleep(silent, math.inf)
    os.close(silent)


def test_outputs_are_written_when_batch_time_elapses() -> None:
    found, answers = instance(seconds={"m": {1: 0.01}}, upload_seconds={"m": {1: 0.01}})
    batch = found.begin(0, [1, 3])
    assert not answers.any()
    assert batch.result() is None and batch.done()
    np.testing.assert_array_equal(answers[:, 0], [0, 2.5, 0, 6.5, 0, 0, 0, 0])


def test_fused_group_uploads_rows_once() -> None:
    stated = {"upload_seconds": 4 * HOURS, "seconds": HOURS, "download_seconds": HOURS}
    device = Device(
        name="s", kind=DeviceKind.SIMULATED, type="sim", memory_bytes=1,
        **{stage: {name: {1: seconds} for name in "abc"} for stage, seconds in stated.items()},
    )  # fmt: skip
    fold = SimulatedFusedModel([SimulatedModel(device, name, [Y], column) for column, name in enumerate("abc")])
    rows, answers = np.ones((8, 2), np.float32), [np.zeros((8, 1), np.float32) for _ in "abc"]
    found = SimulatedInstance({0: BatchAdapter("a, b, c", fold, [rows], answers, [Y] * 3)})
    assert ends(found, [0, 0]) == pytest.approx([0, 4 * HOURS], abs=60)
    assert fold.seconds(1) == [4 * HOURS, 3 * HOURS, 3 * HOURS]
    assert [answer[0, 0] for answer in fold.answers([rows])] == [1, 2, 3]
