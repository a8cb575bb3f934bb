"""A gateway in front of a no-op pipeline, for measuring the gateway alone."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import uvloop
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.dispatch.port import COMPLETE, Health, InferenceOutcome, RequestOptions
from ensemble_runtime.server.gateway.server import serve
from ensemble_runtime.server.supervise.listeners import Listeners

ROWS = 4096
AREA_ROWS = 65_536
"""Larger than the CPU cache, like an arena under load."""
COLUMNS = 784
CLASSES = 10


class InstantLease:
    """A lease of the single input, whose outputs are zeros."""

    __slots__ = ("_data", "rows")

    def __init__(self, data: memoryview, rows: int) -> None:
        self._data = data
        self.rows = rows

    def input(self, index: int) -> memoryview:
        """Return the input rows."""
        return self._data[: self.rows * COLUMNS * 4]

    def output(self, index: int) -> NDArray[Any]:
        """Return the combined output."""
        return OUTPUTS[: self.rows]

    def member_output(self, member: str, index: int) -> NDArray[Any]:
        """Return a member's output."""
        return OUTPUTS[: self.rows]

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        """Return no signals."""
        return {}


class InstantPipeline:
    """Completes each request in the next event loop iteration."""

    def __init__(self, config: RuntimeConfig) -> None:
        self.config = config
        self.max_rows = ROWS
        self.in_flight = 0
        self._loop = asyncio.get_running_loop()
        self._data = memoryview(bytearray(AREA_ROWS * COLUMNS * 4))
        self._next = 0

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> InstantLease:
        """Hand out consecutive rows, even if they are still in use."""
        self.in_flight += 1
        first = self._next if self._next + rows <= AREA_ROWS else 0
        self._next = first + rows
        return InstantLease(self._data[first * COLUMNS * 4 :], rows)

    def submit(self, lease: InstantLease, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        """Complete the request without computing anything."""
        self._loop.call_soon(done, COMPLETE)

    def cancel(self, lease: InstantLease) -> None:
        """End a canceled request."""
        self.in_flight -= 1

    def release(self, lease: InstantLease) -> None:
        """End a completed request."""
        self.in_flight -= 1

    def health(self) -> Health:
        """Report readiness."""
        return Health(True, "", (), {"gateway": os.getpid()}, {})


OUTPUTS = np.zeros((ROWS, CLASSES), np.float32)


def config() -> RuntimeConfig:
    """Return a configuration with one member that never runs."""
    model = {"uri": "file://./none.onnx", "format": "ONNX"}
    return RuntimeConfig.model_validate(
        {
            "name": "tiny",
            "members": [{"name": "none", "model": model}],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
            "cells": [{"device": "cpu", "member": "none", "batchSize": 1}],
        }
    )


async def main(port: int) -> None:
    """Serve until killed."""
    await serve(InstantPipeline(config()), Listeners(socket.create_server(("127.0.0.1", port))), asyncio.Event())


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1])))
