"""A gateway's process: one event loop for batching and both lanes."""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
from importlib import import_module
from typing import Any

import uvloop

from ensemble_runtime.config import Serving
from ensemble_runtime.dispatch.batching import Batcher
from ensemble_runtime.dispatch.port import Pipeline
from ensemble_runtime.gateway.certificate import ServerCertificate
from ensemble_runtime.gateway.clients import ApiKeyStore
from ensemble_runtime.gateway.http.server import serve
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.shm.gateway_tables import SharedCounters
from ensemble_runtime.supervise.listeners import Listeners

_GIL_SWITCH_SECONDS = 1e-4
"""After which the event loop asks a thread for the interpreter, at each step of a request.

It has to ask within the half millisecond after which numpy releases the lock for a moment, in a thread that reads long
JSON: that wakes the event loop, which comes too late each time, and begins to wait anew without ever having asked.
"""


def validate_serving_files(serving: Serving) -> None:
    """Find out now that certificate or keys cannot be read, and not in a process that is started again and again.

    Raises:
        ManifestError: They cannot.
        ModuleNotFoundError: The packages for tracing are not installed.
    """
    if serving.tls is not None:
        ServerCertificate(serving.tls)
    if serving.api_keys is not None:
        ApiKeyStore(serving.api_keys)
    if serving.tracing is not None:
        import_module("opentelemetry.exporter.otlp.proto.http")


def serve_until_stopped(arena: Arena, doorbells: Doorbells, listeners: Listeners, gateway: int) -> int:
    """Serve until SIGTERM, then drain; returns 0. After SIGUSR1 each answer closes its connection.

    Args:
        arena: The ensemble's arena.
        doorbells: One for each process that sleeps.
        listeners: They outlive this process, so that a restart refuses no connection.
        gateway: Which one of the runtime's gateways this is.
    """

    async def main() -> None:
        loop = asyncio.get_running_loop()
        stop, leaving = asyncio.Event(), asyncio.Event()
        loop.add_signal_handler(signal.SIGTERM, stop.set)
        loop.add_signal_handler(signal.SIGUSR1, leaving.set)
        pipeline: Pipeline[Any] = Batcher(arena, doorbells, loop, gateway)
        if arena.config.combination.cascade is not None:
            from ensemble_runtime.dispatch.cascade.pipeline import (
                CascadePipeline,  # here: most ensembles ask all their members
            )

            pipeline = CascadePipeline(pipeline, loop, counts=SharedCounters(arena.gateway_tables.cascade, gateway))
        await serve(pipeline, listeners, stop, leaving, arena.gateway_tables, gateway, loaded=_freeze_gc)

    sys.setswitchinterval(_GIL_SWITCH_SECONDS)
    uvloop.run(main())
    return 0


def _freeze_gc() -> None:
    """Leave what is there to stay out of garbage collection: to go through it keeps every request waiting for 50 ms."""
    gc.collect()
    gc.freeze()
