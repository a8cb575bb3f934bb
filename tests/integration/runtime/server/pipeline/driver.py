"""Runs one ensemble with a test's script in its gateway; started through a fork server, see conftest.py.

It sends pairs to the test: ("refused", (class, exit code, message)) on a startup error, ("told", value) for each
message of the script, and finally ("result", value) or ("raised", traceback).
"""

from __future__ import annotations

import asyncio
import logging
import os
import runpy
import signal
import sys
import traceback
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import uvloop

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.simulated import simulated_outputs
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.leases import UNSENT, RowLease
from ensemble_runtime.server.dispatch.port import CellStatus, InferenceOutcome, RequestOptions
from ensemble_runtime.server.dispatch.transforms.pipeline import TransformDispatcher
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.supervise import supervisor

PATIENCE = 90.0


class Clock:
    """The event loop of the batcher. Once it is frozen, deadlines expire only through `advance`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._frozen_time: float | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    def time(self) -> float:
        return self._loop.time() if self._frozen_time is None else self._frozen_time

    def freeze(self) -> None:
        self._frozen_time = self.time()

    def advance(self, seconds: float) -> None:
        assert self._frozen_time is not None
        self._frozen_time += seconds


@dataclass(frozen=True)
class Answer:
    """The result of one request."""

    outcome: InferenceOutcome
    output: np.ndarray | None
    members: dict[str, np.ndarray]
    disagreement: dict[str, np.ndarray] | None


@dataclass
class Client:
    """A script's interface to the pipeline."""

    batcher: Batcher
    clock: Clock
    outbox: Connection
    life: int
    """Number of gateway starts so far, including this one."""
    files: Path
    sent: int = field(default=0)
    dispatcher: TransformDispatcher | None = None
    """Set if the ensemble has transforms."""
    last_lease: RowLease | None = None

    @property
    def config(self) -> RuntimeConfig:
        return self.batcher.config

    def tell(self, value: Any) -> None:
        self.outbox.send(("told", value))

    def submit(self, values: np.ndarray, **options: Any) -> tuple[RowLease, asyncio.Future[InferenceOutcome]]:
        """Lease, fill and submit; the caller releases."""
        lease = self.last_lease = self.batcher.lease(len(values), [values.shape[1:]])
        np.frombuffer(lease.input(0), values.dtype)[:] = values.reshape(-1)
        future: asyncio.Future[InferenceOutcome] = asyncio.get_running_loop().create_future()
        self.batcher.submit(lease, RequestOptions(**options), future.set_result)
        return lease, future

    async def ask(self, values: np.ndarray, *, individually: bool = True, **options: Any) -> Answer:
        """Run one request from lease to release."""
        lease, future = self.submit(values, individually=individually, **options)
        try:
            outcome = await asyncio.wait_for(future, PATIENCE)
            if not outcome.answered:
                return Answer(outcome, None, {}, None)
            used = [m.name for m in self.config.members if not m.shadow and m.name not in outcome.missing]
            return Answer(
                outcome,
                lease.output(0).copy(),
                {name: lease.member_output(name, 0).copy() for name in used if individually},
                {k: v.copy() for k, v in lease.disagreement().items()} if options.get("disagreement") else None,
            )
        finally:
            self.batcher.release(lease)

    def rows(self, count: int) -> np.ndarray:
        """Return rows that differ from those of all other requests."""
        self.sent += 1
        return (1000.0 * (self.sent % 5000) + np.arange(count)[:, None] + np.zeros(4)).astype("f4")

    def expected(self, values: np.ndarray, without: tuple[str, ...] = ()) -> np.ndarray:
        """Return the mean of the simulated members' outputs."""
        columns = [i for i, m in enumerate(self.config.members) if not m.shadow and m.name not in without]
        return np.mean([simulated_outputs([values], self.config.outputs, c)[0] for c in columns], axis=0)

    async def ask_and_check(self, rows: int, **options: Any) -> Answer:
        """Send a request and assert that its outputs are correct."""
        values = self.rows(rows)
        answer = await self.ask(values, **options)
        assert answer.outcome.answered, answer.outcome
        without = tuple(answer.outcome.missing)
        np.testing.assert_allclose(answer.output, self.expected(values, without), rtol=1e-6)
        for name, output in answer.members.items():
            column = [m.name for m in self.config.members].index(name)
            np.testing.assert_allclose(output, simulated_outputs([values], self.config.outputs, column)[0], rtol=1e-6)
        return answer

    async def until(self, condition: Callable[[], Any]) -> Any:
        """Wait until a condition returns a true value, and return that value."""
        limit = asyncio.get_running_loop().time() + PATIENCE
        while not (value := condition()):
            assert asyncio.get_running_loop().time() < limit, f"not within {PATIENCE} s; {self.batcher.health()}"
            await asyncio.sleep(0.002)
        return value

    async def advance_after(self, member: str, seconds: float, request: Coroutine[Any, Any, Answer]) -> Answer:
        """Run a request on a frozen clock, and advance that by `seconds` when `member` has computed its rows."""
        self.clock.freeze()
        self.last_lease = None
        task = asyncio.create_task(request)
        lease = await self.until(lambda: self.last_lease)
        index = [each.name for each in self.config.members].index(member)
        await self.until(lambda: task.done() or (lease.generation != UNSENT and lease.find_results()[index]))
        self.clock.advance(seconds)
        return await task

    async def settled(self) -> None:
        """Wait until nothing is in the pipeline."""
        await self.until(lambda: self.batcher.in_flight == 0)

    def cells(self, member: str) -> list[CellStatus]:
        return [cell for cell in self.batcher.health().cells if cell.member == member]

    def pid(self, role: str) -> int:
        """The pid of a service, or of the first cell of a member; 0 if it has none now."""
        health = self.batcher.health()
        if role in ("supervisor", "gateway", "combiner", "forge"):
            return health.processes.get(role, 0)
        return self.cells(role)[0].pid

    def kill(self, role: str, number: int = signal.SIGKILL) -> int:
        """Send a signal; returns the pid that got it."""
        pid = self.pid(role)
        assert pid, f"{role} does not run"
        os.kill(pid, number)
        return pid

    async def back(self, role: str, pid: int) -> None:
        """Wait until a role's process has been replaced and the ensemble is ready."""
        await self.until(lambda: self.pid(role) not in (0, pid) and self.batcher.health().ready)


def main(config: str, files: str, script_file: str, script: str, arguments: tuple[Any, ...], outbox: Connection) -> int:
    """Run the ensemble; returns its exit code."""
    os.setsid()  # the session identifies this ensemble's processes
    folder = Path(files)
    os.dup2(os.open(folder / "log.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    logging.basicConfig(level=logging.INFO, stream=sys.stderr, force=True)
    parent = os.getpid()

    def gateway(arena: Arena, doorbells: Doorbells, listeners: object, number: int) -> int:
        with (folder / "lives").open("a") as lives:
            lives.write("I")
        return uvloop.run(serve(arena, doorbells))

    async def serve(arena: Arena, doorbells: Doorbells) -> int:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, stop.set)
        clock = Clock(loop)
        client = Client(Batcher(arena, doorbells, clock), clock, outbox, len((folder / "lives").read_text()), folder)
        if arena.config.transforms:
            client.dispatcher = TransformDispatcher(arena, doorbells.transforms[0], loop)
        try:
            # A restarted gateway may find cells that are restarting too.
            await client.until(lambda: all(cell.state == "Ready" for cell in client.batcher.health().cells))
            await client.until(lambda: client.batcher.health().ready)
            function = runpy.run_path(script_file)[script]
            outbox.send(("result", await function(client, *arguments)))
        except Exception:
            outbox.send(("raised", traceback.format_exc()))
        if not stop.is_set():
            os.kill(parent, signal.SIGTERM)
        await stop.wait()
        return 0

    try:
        return supervisor.run(RuntimeConfig.model_validate_json(config), folder / "cache", gateway)
    except EnsembleError as error:
        outbox.send(("refused", (type(error).__name__, error.exit_code, str(error))))
        return error.exit_code


if __name__ == "<driver>":
    for name, value in constants.items():  # noqa: F821  # given by run_path
        pytest.MonkeyPatch().setattr(name, value)
    sys.exit(main(*job))  # noqa: F821  # given by run_path
