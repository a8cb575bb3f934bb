"""The baseline of gpu.py: one synchronous process for each member, at its best batch size.

Usage: `python -m benchmarks.gpu.gpu_baseline WORK PORT`. Requests are batched dynamically, and members read their rows
from shared memory, so the processes get the work that a good server would give them. GET returns the batch sizes.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import mmap
import multiprocessing
import sys
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import cast

import numpy as np
import uvloop
from numpy.typing import NDArray

from benchmarks.gpu.gpu_cases import Work, read
from benchmarks.gpu.gpu_http import Messages

IN_FLIGHT = 2
"""The members compute one batch while the next is ready."""
SCAN = 0.2
"""Seconds for which each batch size is timed."""


@dataclass
class Batch:
    """A shared-memory slot for the rows of a batch and each member's outputs."""

    rows: NDArray[np.generic]
    outputs: NDArray[np.float32]
    """Indexed by member."""
    requests: list[tuple[asyncio.Transport, int]] = field(default_factory=list)
    """The connection and the row count of each request."""
    awaited: int = 0


def main(work: Work, port: int) -> None:
    """Start the members, find their batch sizes, serve."""
    if work.device == "cpu":
        importlib.import_module(
            "benchmarks.gpu.gpu_members"
        )  # imports torch once for all members; CUDA would not survive the fork
    largest = max(work.case.sizes)
    batches = [_batch(work, largest) for _ in range(IN_FLIGHT)]
    pipes = [_start(work, member, batches) for member in range(len(work.files))]
    for pipe in pipes:
        pipe.recv()
    sizes = _best_sizes(work, pipes)
    uvloop.run(_serve(work, pipes, sizes, batches, port))


def _batch(work: Work, rows: int) -> Batch:
    case = work.case
    x = np.frombuffer(mmap.mmap(-1, work.synthetic_rows(1).nbytes * rows), case.datatype).reshape(rows, *case.shape)
    x[:] = work.synthetic_rows(rows)
    shape = (len(work.files), rows, case.classes)
    return Batch(x, np.frombuffer(mmap.mmap(-1, 4 * int(np.prod(shape))), np.float32).reshape(shape))


def _start(work: Work, member: int, batches: Sequence[Batch]) -> Connection:
    fork = multiprocessing.get_context("fork")
    ours, theirs = fork.Pipe()
    fork.Process(target=_member, args=(work, member, batches, theirs), daemon=True).start()
    return ours


def _member(work: Work, member: int, batches: Sequence[Batch], pipe: Connection) -> None:
    """Run batches on command: receive (slot, rows, batch size), and send back the slot and the time."""
    import torch

    from benchmarks.gpu.gpu_members import load

    model = load(work.files[member], work.device)
    pipe.send(None)
    with torch.inference_mode():
        while True:
            slot, rows, size = pipe.recv()
            begin, batch = time.perf_counter(), batches[slot]
            for first in range(0, rows, size):
                part = slice(first, min(first + size, rows))
                x = torch.from_numpy(batch.rows[part]).to(work.device)
                batch.outputs[member, part] = model(x).cpu().numpy()
            pipe.send((slot, time.perf_counter() - begin))


def _best_sizes(work: Work, pipes: Sequence[Connection]) -> list[int]:
    """Return each member's batch size with the highest throughput, measured once for each architecture."""
    best: dict[str, int] = {}
    for pipe, architecture in zip(pipes, work.case.members, strict=True):
        if architecture not in best:
            rates = {size: _rate(pipe, size) for size in work.case.sizes}
            best[architecture] = max(rates, key=rates.__getitem__)
    return [best[architecture] for architecture in work.case.members]


def _rate(pipe: Connection, size: int) -> float:
    times: list[float] = []
    for _ in range(2):  # the first runs of a size select kernels and allocate memory
        pipe.send((0, size, size))
        pipe.recv()
    while sum(times) < SCAN:
        pipe.send((0, size, size))
        times.append(pipe.recv()[1])
    return size / float(np.median(times))


class Dispatcher:
    """Batches requests, and sends each batch to all members."""

    def __init__(self, work: Work, pipes: Sequence[Connection], sizes: Sequence[int], batches: Sequence[Batch]) -> None:
        self._work, self._pipes, self._sizes, self._batches = work, pipes, sizes, batches
        self._free = list(range(len(batches)))
        self._waiting: deque[tuple[asyncio.Transport, NDArray[np.generic]]] = deque()
        for pipe in pipes:
            asyncio.get_running_loop().add_reader(pipe.fileno(), self._computed, pipe)

    def submit(self, transport: asyncio.Transport, body: bytes) -> None:
        """Queue a request."""
        self._waiting.append((transport, self._work.from_bytes(body)))
        self._begin()

    def _begin(self) -> None:
        while self._free and self._waiting:
            slot = self._free.pop()
            batch, filled = self._batches[slot], 0
            while self._waiting and filled + len(self._waiting[0][1]) <= max(self._sizes):
                transport, rows = self._waiting.popleft()
                batch.rows[filled : filled + len(rows)] = rows
                batch.requests.append((transport, len(rows)))
                filled += len(rows)
            batch.awaited = len(self._pipes)
            for pipe, size in zip(self._pipes, self._sizes, strict=True):
                pipe.send((slot, filled, size))

    def _computed(self, pipe: Connection) -> None:
        slot, _ = pipe.recv()
        batch = self._batches[slot]
        batch.awaited -= 1
        if batch.awaited:
            return
        first = 0
        outputs = batch.outputs[:, : sum(rows for _, rows in batch.requests)].mean(0)
        for transport, rows in batch.requests:
            if not transport.is_closing():  # clients disconnect at the end of a run
                transport.write(_response(outputs[first : first + rows].tobytes()))
            first += rows
        batch.requests.clear()
        self._free.append(slot)
        self._begin()


class Front(asyncio.Protocol):
    """A client's connection."""

    def __init__(self, dispatcher: Dispatcher, sizes: bytes) -> None:
        self._dispatcher, self._sizes = dispatcher, sizes
        self._messages = Messages()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass

    def data_received(self, data: bytes) -> None:
        """Handle each complete request."""
        for headers, body in self._messages.feed(data):
            if headers.startswith(b"GET "):
                self._transport.write(_response(self._sizes))
            else:
                self._dispatcher.submit(self._transport, body)


def _response(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


async def _serve(
    work: Work, pipes: Sequence[Connection], sizes: Sequence[int], batches: Sequence[Batch], port: int
) -> None:
    dispatcher, sizes_json = Dispatcher(work, pipes, sizes, batches), json.dumps(sizes).encode()
    server = await asyncio.get_running_loop().create_server(lambda: Front(dispatcher, sizes_json), "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    main(read(sys.argv[1]), int(sys.argv[2]))
