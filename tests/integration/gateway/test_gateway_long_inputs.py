"""Inputs that take long to write into the arena hold up nobody else."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.gateway.protocol import staging
from ensemble_runtime.gateway.protocol.staging import StagedInputs
from ensemble_runtime.gateway.request import InferenceCall

PATIENCE = 20.0
DOCUMENT = {"inputs": [{"name": "x", "shape": [2, 3], "datatype": "FP32", "data": [[0, 1, 2], [3, 4, 5]]}]}


class Writer:
    """Holds the thread that writes a request's inputs, before or after it has done so."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.taken, self.free = threading.Event(), threading.Event()
        put: Callable[[StagedInputs], None] = StagedInputs.write

        def held(staged: StagedInputs) -> None:
            self.taken.set()
            assert self.free.wait(PATIENCE)
            put(staged)

        monkeypatch.setattr(staging, "_INLINE_COPY_BYTES", 0)
        monkeypatch.setattr(StagedInputs, "write", held)


@pytest.fixture
def served(start: Callable[..., Any]) -> Any:
    return start(tensors=[{"name": "x", "datatype": "FP32", "shape": [3]}])


def test_others_are_answered_while_they_are_written(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    writer, answers = Writer(monkeypatch), []
    asking = threading.Thread(target=lambda: answers.append(served.post_json(DOCUMENT, lane)))
    asking.start()
    assert writer.taken.wait(PATIENCE)
    assert served.get("/v2/health/live").status == 200
    writer.free.set()
    asking.join()
    np.testing.assert_allclose(answers[0].json["outputs"][0]["data"], np.arange(6) + 1)


def test_who_leaves_meanwhile_gives_the_rows_back_once_nobody_writes_there(
    served: Any, lane: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, gone, body = Writer(monkeypatch), threading.Event(), json.dumps(DOCUMENT).encode()
    cancel = InferenceCall.cancel
    monkeypatch.setattr(InferenceCall, "cancel", lambda *arguments: (cancel(*arguments), gone.set()))
    with served.wire() as wire:
        wire.say(served.head(body, lane) + body)
        assert writer.taken.wait(PATIENCE)
    assert gone.wait(PATIENCE)
    assert served.pipeline.in_flight == 1
    writer.free.set()
    assert served.idle()
