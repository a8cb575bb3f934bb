"""The event loop of a process whose saved function is async.

As under an ASGI server, a task that a call leaves behind continues while the process waits for its next record.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Collection
from typing import Any, cast
from weakref import WeakSet

_CANCEL_SECONDS = 1.0

_loops: dict[int, asyncio.AbstractEventLoop] = {}
"""By pid, because a fork must not use its parent's. Locks and queues belong to one loop, so all records share it."""
_ignored_tasks = WeakSet[asyncio.Task[Any]]()


def run_awaitable(awaitable: Awaitable[Any]) -> Any:
    """Return the result of a call of an async function."""
    pid = os.getpid()
    if pid not in _loops:
        _loops[pid] = asyncio.new_event_loop()
    loop = _loops[pid]
    if loop.is_running():  # in the main thread, which serves an ASGI app
        return asyncio.run_coroutine_threadsafe(cast(Any, awaitable), loop).result()
    return loop.run_until_complete(awaitable)


def use_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Make a loop that of this process, before any call has been async."""
    _loops[os.getpid()] = loop


def ignore_tasks() -> None:
    """Never wait for the tasks that exist now. Those of an app's lifespan last as long as the app."""
    _ignored_tasks.update(asyncio.all_tasks(_loops[os.getpid()]))


def _find_idle_loop() -> asyncio.AbstractEventLoop | None:
    loop = _loops.get(os.getpid()) if _loops else None
    return None if loop is None or loop.is_running() else loop


def run_until_readable(connection: socket.socket) -> None:
    """Run the background tasks until a socket has data. Return at once if no call has been async."""
    loop = _find_idle_loop()
    if loop is None:
        return
    loop.add_reader(connection.fileno(), loop.stop)
    try:
        loop.run_forever()
    finally:
        loop.remove_reader(connection.fileno())


def wait_for_tasks(seconds: float, ignored: Collection[object] = ()) -> set[asyncio.Task[Any]]:
    """Run the background tasks, and those that they start, for a limited time. Return the unfinished ones."""
    loop = _find_idle_loop()
    if loop is None:
        return set()
    deadline = loop.time() + seconds
    while (pending := asyncio.all_tasks(loop).difference(ignored, _ignored_tasks)) and loop.time() < deadline:
        loop.run_until_complete(asyncio.wait(pending, timeout=deadline - loop.time()))
    return pending


def finish_tasks(seconds: float) -> int:
    """Wait for the background tasks, and then cancel the others, as `asyncio.run` does. Return their number."""
    unfinished = wait_for_tasks(seconds)
    for task in unfinished:
        task.cancel()
    wait_for_tasks(_CANCEL_SECONDS)
    return len(unfinished)
