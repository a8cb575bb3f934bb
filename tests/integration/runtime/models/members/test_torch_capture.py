"""CUDA graph capture with a fake `torch.cuda`, whose calls are checked against torch's signatures."""

from __future__ import annotations

import gc
import inspect
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from ensemble_runtime.models.engines.cuda.torch_graphs import TorchStream

GRAPH = inspect.signature(torch.cuda.graph)


class Capture:
    """Fakes the host side of a capture."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.captured: list[str] = []
        self.capturing = False
        cuda = {
            "ExternalStream": lambda handle: SimpleNamespace(handle=handle),
            "graph_pool_handle": lambda: (0, 1),
            "synchronize": self.synchronize,
            "set_sync_debug_mode": lambda mode: None,
            "stream": lambda stream: nullcontext(),
            "CUDAGraph": lambda: SimpleNamespace(replay=lambda: self.captured.append("replayed")),
            "graph": self.graph,
        }
        for name, stub in cuda.items():
            assert hasattr(torch.cuda, name)
            monkeypatch.setattr(torch.cuda, name, stub)

    def synchronize(self) -> None:
        assert not self.capturing, "operation not permitted when stream is capturing"

    @contextmanager
    def graph(self, *given: Any, **named: Any) -> Iterator[None]:
        GRAPH.bind(*given, **named)
        self.capturing = True
        yield
        self.capturing = False


def test_garbage_collection_is_disabled_during_capture(monkeypatch: pytest.MonkeyPatch) -> None:
    """A collection could free device memory, which CUDA forbids during a capture."""
    capture = Capture(monkeypatch)
    stream = TorchStream(SimpleNamespace(handle=1))

    def compute() -> None:
        if capture.capturing:
            capture.captured.append("collects" if gc.isenabled() else "keeps")

    run = stream.capture(compute)
    assert gc.isenabled()
    run()
    assert capture.captured == ["keeps", "replayed"]


def test_failed_capture_restores_global_state(monkeypatch: pytest.MonkeyPatch) -> None:
    capture = Capture(monkeypatch)

    def compute() -> None:
        if capture.capturing:
            raise RuntimeError("operation not permitted when stream is capturing")

    with pytest.raises(RuntimeError, match="not permitted"):
        TorchStream(SimpleNamespace(handle=1)).capture(compute)
    assert gc.isenabled() and not torch.backends.cudnn.benchmark
