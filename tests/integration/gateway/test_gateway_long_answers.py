"""Answers that are long to write, as text, hold up nobody else."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.gateway.protocol.encoder import ResponseEncoder

PATIENCE = 20.0
ROWS, COLUMNS = 8, 4096
VALUES = np.random.default_rng(0).random((ROWS, COLUMNS), np.float32)
TENSOR = {"name": "x", "shape": [ROWS, COLUMNS], "datatype": "FP32", "parameters": {"binary_data_size": VALUES.nbytes}}


class Pen:
    """Holds the encoder before it writes an answer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.taken, self.free = threading.Event(), threading.Event()
        encode: Callable[..., Any] = ResponseEncoder.encode

        def held(*arguments: Any) -> Any:
            self.taken.set()
            assert self.free.wait(PATIENCE)
            return encode(*arguments)

        monkeypatch.setattr(ResponseEncoder, "encode", held)


@pytest.fixture
def served(start: Callable[..., Any]) -> Any:
    return start(tensors=[{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}])


@pytest.mark.parametrize("asked", [{}, {"classification": 1024 * 2}], ids=["numbers", "classes"])
def test_others_are_answered_while_one_is_written(
    served: Any, lane: str, asked: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    pen, answers = Pen(monkeypatch), []
    document = {"inputs": [TENSOR], "outputs": [{"name": "y", "parameters": asked}]}
    asking = threading.Thread(target=lambda: answers.append(served.post_binary(document, VALUES.tobytes(), lane)))
    asking.start()
    assert pen.taken.wait(PATIENCE)
    assert served.get("/v2/health/live").status == 200
    pen.free.set()
    asking.join()
    (output,) = answers[0].json["outputs"]
    if asked:
        assert output["shape"] == [ROWS, 2048] and output["data"][0].split(":")[1] == str(VALUES[0].argmax())
    else:
        np.testing.assert_allclose(output["data"], (VALUES + 1).ravel(), rtol=1e-6)


def test_who_leaves_meanwhile_gives_the_rows_back(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pen = Pen(monkeypatch)
    body = json.dumps({"inputs": [TENSOR]}).encode()
    with served.wire() as wire:
        head = served.head(body + VALUES.tobytes(), lane, Inference_Header_Content_Length=len(body))
        wire.say(head + body + VALUES.tobytes())
        assert pen.taken.wait(PATIENCE)
    assert served.pipeline.in_flight == 1
    pen.free.set()
    assert served.idle()
