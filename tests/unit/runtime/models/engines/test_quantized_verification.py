"""An INT8 engine is compared with an emulation of its graph, at the scale of all synthetic rows."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.models.engines.registry import _MemberBenchmark

LOGITS = np.float32([[0.1, -0.1], [3, -3], [-2, 2], [1, -1]])


def verify(distort) -> str | None:
    emulation = SimpleNamespace(predict=lambda inputs: [inputs[0]])
    engine = SimpleNamespace(predict=lambda inputs: [distort(inputs[0])], emulate=lambda: emulation)
    benchmark = _MemberBenchmark(
        emulation,
        [TensorSpec(name="x", datatype=Datatype.FP32, shape=(2,))],
        shapes=[(1, 1), (3, 1)],
        sizes=[1],
        tolerance=0.01,
        make_rows=lambda count, *_: [LOGITS[:count].copy()],
    )
    return benchmark.verify(engine, None)


def test_noise_on_a_row_near_zero_is_accepted() -> None:
    assert verify(lambda logits: logits + 0.3) is None


@pytest.mark.parametrize("distort", [np.zeros_like, np.negative, np.flipud])
def test_wrong_outputs_are_rejected(distort) -> None:
    assert "differ" in verify(distort)
