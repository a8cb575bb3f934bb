"""Encoding a large response does not block other requests."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.gateway.protocol.encoder import ResponseEncoder

TIMEOUT = 20.0
ROWS, COLUMNS = 8, 4096
VALUES = np.random.default_rng(0).random((ROWS, COLUMNS), np.float32)
TENSOR = {"name": "x", "shape": [ROWS, COLUMNS], "datatype": "FP32", "parameters": {"binary_data_size": VALUES.nbytes}}


class EncoderGate:
    """Blocks the encoder until the test releases it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered, self.release = threading.Event(), threading.Event()
        encode: Callable[..., Any] = ResponseEncoder.encode

        def held(*arguments: Any) -> Any:
            self.entered.set()
            assert self.release.wait(TIMEOUT)
            return encode(*arguments)

        monkeypatch.setattr(ResponseEncoder, "encode", held)


@pytest.fixture
def served(start: Callable[..., Any]) -> Any:
    return start(tensors=[{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}])


@pytest.mark.parametrize("requested", [{}, {"classification": 1024 * 2}], ids=["numbers", "classes"])
def test_encoding_does_not_block_other_requests(
    served: Any, lane: str, requested: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    gate, responses = EncoderGate(monkeypatch), []
    document = {"inputs": [TENSOR], "outputs": [{"name": "y", "parameters": requested}]}
    thread = threading.Thread(target=lambda: responses.append(served.post_binary(document, VALUES.tobytes(), lane)))
    thread.start()
    assert gate.entered.wait(TIMEOUT)
    assert served.get("/v2/health/live").status == 200
    gate.release.set()
    thread.join()
    (output,) = responses[0].json["outputs"]
    if requested:
        assert output["shape"] == [ROWS, 2048] and output["data"][0].split(":")[1] == str(VALUES[0].argmax())
    else:
        np.testing.assert_allclose(output["data"], (VALUES + 1).ravel(), rtol=1e-6)


def test_disconnect_during_encoding_frees_rows(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = EncoderGate(monkeypatch)
    body = json.dumps({"inputs": [TENSOR]}).encode()
    with served.wire() as wire:
        head = served.head(body + VALUES.tobytes(), lane, Inference_Header_Content_Length=len(body))
        wire.send(head + body + VALUES.tobytes())
        assert gate.entered.wait(TIMEOUT)
    assert served.pipeline.in_flight == 1
    gate.release.set()
    assert served.idle()
