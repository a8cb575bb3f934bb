"""How torch is asked for a CUDA graph, where there is no CUDA: each call has to fit what torch defines."""

from __future__ import annotations

import gc
import inspect
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from ensemble_runtime.engines.cuda.torch_graphs import TorchStream

GRAPH = inspect.signature(torch.cuda.graph)


class Capture:
    """What torch does, as far as the host sees it."""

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


def test_nothing_is_given_back_while_a_graph_is_captured(monkeypatch: pytest.MonkeyPatch) -> None:
    """Objects that refer to each other go whenever Python looks for them, with memory that CUDA then may not free."""
    capture = Capture(monkeypatch)
    stream = TorchStream(SimpleNamespace(handle=1))

    def compute() -> None:
        if capture.capturing:
            capture.captured.append("collects" if gc.isenabled() else "keeps")

    run = stream.capture(compute)
    assert gc.isenabled()
    run()
    assert capture.captured == ["keeps", "replayed"]


def test_a_model_that_cannot_be_captured_leaves_python_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    capture = Capture(monkeypatch)

    def compute() -> None:
        if capture.capturing:
            raise RuntimeError("operation not permitted when stream is capturing")

    with pytest.raises(RuntimeError, match="not permitted"):
        TorchStream(SimpleNamespace(handle=1)).capture(compute)
    assert gc.isenabled() and not torch.backends.cudnn.benchmark
