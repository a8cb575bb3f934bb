"""Writing large inputs to the arena does not block other requests."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.gateway.protocol import staging
from ensemble_runtime.server.gateway.protocol.staging import StagedInputs
from ensemble_runtime.server.gateway.request import InferenceCall

TIMEOUT = 20.0
DOCUMENT = {"inputs": [{"name": "x", "shape": [2, 3], "datatype": "FP32", "data": [[0, 1, 2], [3, 4, 5]]}]}


class StagingGate:
    """Blocks the thread that writes staged inputs until the test releases it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered, self.release = threading.Event(), threading.Event()
        write: Callable[[StagedInputs], None] = StagedInputs.write

        def held(staged: StagedInputs) -> None:
            self.entered.set()
            assert self.release.wait(TIMEOUT)
            write(staged)

        monkeypatch.setattr(staging, "INLINE_COPY_BYTES", 0)
        monkeypatch.setattr(StagedInputs, "write", held)


@pytest.fixture
def served(start: Callable[..., Any]) -> Any:
    return start(tensors=[{"name": "x", "datatype": "FP32", "shape": [3]}])


def test_staging_does_not_block_other_requests(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    gate, responses = StagingGate(monkeypatch), []
    thread = threading.Thread(target=lambda: responses.append(served.post_json(DOCUMENT, lane)))
    thread.start()
    assert gate.entered.wait(TIMEOUT)
    assert served.get("/v2/health/live").status == 200
    gate.release.set()
    thread.join()
    np.testing.assert_allclose(responses[0].json["outputs"][0]["data"], np.arange(6) + 1)


def test_disconnect_frees_rows_after_staging_ends(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    gate, gone, body = StagingGate(monkeypatch), threading.Event(), json.dumps(DOCUMENT).encode()
    cancel = InferenceCall.cancel
    monkeypatch.setattr(InferenceCall, "cancel", lambda *arguments: (cancel(*arguments), gone.set()))
    with served.wire() as wire:
        wire.send(served.head(body, lane) + body)
        assert gate.entered.wait(TIMEOUT)
    assert gone.wait(TIMEOUT)
    assert served.pipeline.in_flight == 1
    gate.release.set()
    assert served.idle()
