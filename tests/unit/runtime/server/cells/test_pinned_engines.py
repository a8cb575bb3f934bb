"""A pinned engine that a cell does not use is reported."""

from __future__ import annotations

import pytest

from ensemble_runtime.config import DeviceKind, Member
from ensemble_runtime.server.cells.pinned_engines import list_unused_pins

GRAPHS, EAGER, OPENVINO = "onnx.stream.cuda-graph", "onnx.stream.eager", "onnx.cpu.openvino"


@pytest.mark.parametrize(
    ("pins", "selected", "other_kinds", "unused"),
    [
        pytest.param([GRAPHS], [], set(), [GRAPHS], id="reference"),
        pytest.param([GRAPHS], [GRAPHS], set(), [], id="used"),
        pytest.param(["*.cuda-graph"], [GRAPHS], set(), [], id="pattern"),
        pytest.param([GRAPHS, EAGER], [EAGER], set(), [], id="alternative"),
        pytest.param([GRAPHS, "onnx.gpu.float16"], [GRAPHS], set(), ["onnx.gpu.float16"], id="one of two kinds"),
        pytest.param([GRAPHS, OPENVINO], [], {DeviceKind.GPU}, [OPENVINO], id="for the cells on GPUs"),
    ],
)
def test_unused_pins_are_listed(pins, selected, other_kinds, unused):
    model = {"uri": "file:///m.onnx", "format": "ONNX", "sha256": "0" * 64}
    member = Member(name="m", model=model, engines={"pin": pins})
    assert list_unused_pins(member, selected, other_kinds) == unused
