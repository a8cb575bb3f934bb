"""Serves an ASGI app: many requests at once, on an event loop in the main thread.

The loop itself reads the gateway's commands. With cells a thread does, because a handler that calls a model blocks the
loop until the cells have responded. Records run in a further thread, which passes them to the loop as requests.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from ensemble_runtime.config.transforms.apps import choose_app_timeout
from ensemble_runtime.programs.functions.apps.interfaces import AsgiApp, Message
from ensemble_runtime.programs.functions.apps.routes import find_asgi_route
from ensemble_runtime.programs.functions.predict.router import ReplacedModelError
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.functions.process.event_loop import run_awaitable
from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.shm.transform_channel import Command, Continue, Drop, Dropped, RecordTask, Responded, Run
from ensemble_runtime.server.shm.transform_table import TransformTable
from ensemble_runtime.server.workers.apps.cell_calls import CallCommand, CallCommands
from ensemble_runtime.server.workers.apps.responses import format_status
from ensemble_runtime.server.workers.apps.runner import AppRunner, Exchange
from ensemble_runtime.server.workers.program import LoadedProgram
from ensemble_runtime.server.workers.session import WorkerSession

_HELD_TASKS = 2**13
"""A handler may only be waiting for another service, so `serving.queueRequests` is the limit that counts."""
_LOAD_SECONDS = 0.1
_BUSY_SHARE = 0.5
_HEAD_DELAY_SECONDS = 0.01
"""The headers wait this long for the body, to share its message. A quiet event stream opens after that."""


class _AsgiExchange(Exchange):
    """Provides `receive` and `send` for one request."""

    def __init__(self, number: int, request: HttpRequest, scope: Message, session: WorkerSession) -> None:
        super().__init__(number, request)
        self.scope = scope
        self._session = session
        self._has_read_body = False
        self._may_continue: asyncio.Future[None] | None = None
        self._head_timer: asyncio.TimerHandle | None = None
        self._ended: asyncio.Event | None = None
        """Few apps wait for it."""

    async def receive(self) -> Message:
        if not self._has_read_body:
            self._has_read_body = True
            return {"type": "http.request", "body": self.request.body, "more_body": False}
        if self.is_open:
            self._ended = self._ended or asyncio.Event()
            await self._ended.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._start_response(message)
            return
        if self._head_timer is not None:
            self._head_timer.cancel()
        body = message.get("body", b"")
        if self.framer.is_exceeded_by(body):
            raise RuntimeError("the body of the app's response is longer than its Content-Length")
        if self._may_continue is not None:  # the headers have gone ahead
            await self._may_continue
        for piece in self.split(body, has_more=message.get("more_body", False)):
            self._send_piece(piece)
            if self._may_continue is not None:
                await self._may_continue

    def _start_response(self, message: Message) -> None:
        if self._head_timer is not None:
            raise RuntimeError("the app has started its response twice")
        self.framer.start(format_status(message["status"]), message.get("headers", ()))
        self.framer.route = find_asgi_route(self.scope, self.request.path)
        self._head_timer = asyncio.get_running_loop().call_later(_HEAD_DELAY_SECONDS, self._send_head)

    def _send_head(self) -> None:
        if self.framer.is_completed_by(b""):  # the guard of the request must end in its own task
            return
        for piece in self.split(b"", has_more=True):
            self._send_piece(piece)

    def _send_piece(self, piece: Responded) -> None:
        self._may_continue = None if piece.is_last else asyncio.get_running_loop().create_future()
        self._session.send_piece(piece)
        if piece.is_last:
            self.wake()

    def wake(self) -> None:
        """Resume the app where it waits for the client, if the state allows that."""
        may_continue, self._may_continue = self._may_continue, None
        if may_continue is not None and not may_continue.done():
            may_continue.set_result(None)
        if self._ended is not None and not self.is_open:
            self._ended.set()


class AsgiRunner(AppRunner):
    """Starts each request as soon as it arrives."""

    _loop: asyncio.AbstractEventLoop
    _stopped: asyncio.Future[None]

    def __init__(
        self,
        app: AsgiApp,
        transform: PredictFunction,
        program: LoadedProgram,
        table: TransformTable,
        session: WorkerSession,
        flush_files: Callable[[], None],
    ) -> None:
        self._app = app
        self._call_commands = CallCommands()
        super().__init__(transform, program, table, session, flush_files, self._call_commands)
        self._has_cells = not program.version.config.is_in_process
        assert transform.options.app is not None
        self._timeout_seconds = choose_app_timeout(program.version.config.serving, transform.options.app, is_sync=False)
        self._incoming = session.receive()
        self._running: dict[int, tuple[_AsgiExchange, asyncio.Task[None]]] = {}
        self._record_thread = ThreadPoolExecutor(1, "records")

    def _publish_pace(self) -> None:
        self._table.held_tasks[self._worker] = _HELD_TASKS
        self._table.task_records[self._worker] = 1

    async def _publish_load(self) -> None:
        """Publish the CPU time of a request while the worker is busy. Otherwise its requests are not a backlog."""
        table = self._table
        while True:
            nanoseconds = table.cpu_nanoseconds[self._worker]
            requests = table.items[self._worker]
            started = time.monotonic_ns()
            await asyncio.sleep(_LOAD_SECONDS)
            self._session.publish_cpu_time()
            nanoseconds = table.cpu_nanoseconds[self._worker] - nanoseconds
            requests = table.items[self._worker] - requests
            is_busy = requests > 0 and nanoseconds > _BUSY_SHARE * (time.monotonic_ns() - started)
            table.task_nanoseconds[self._worker] = nanoseconds // requests if is_busy else 0

    def serve(self) -> None:
        """See `RecordRunner.serve`."""
        self._function.keep_routing_calls(self._context)
        # AnyIO keeps its threads for as long as this one task runs.
        with self._function.apply_placement():
            run_awaitable(self._wait_for_gateway())

    async def _wait_for_gateway(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopped = self._loop.create_future()
        if self._has_cells:
            threading.Thread(target=self._read_in_thread, name="commands", daemon=True).start()
        else:
            self._loop.add_reader(self._session.fileno(), self._read_in_loop)
            os.set_blocking(self._session.fileno(), True)  # uvloop has changed that, but all threads send on it
        publishing = self._loop.create_task(self._publish_load())
        try:
            await self._stopped
        finally:
            publishing.cancel()
            self._loop.remove_reader(self._session.fileno())
            for exchange, _ in self._running.values():
                exchange.is_dropped = True
                exchange.wake()
            await self._finish_handlers()

    async def _finish_handlers(self) -> None:
        """Wait for background tasks at a regular stop, as uvicorn does. They are a part of their request's handler."""
        seconds = self._session.read_graceful_deadline() - time.monotonic()
        if self._running and seconds > 0:
            await asyncio.wait([task for _, task in self._running.values()], timeout=seconds)

    def _stop(self, error: BaseException | None = None) -> None:
        """End `serve`, which raises the error."""
        if self._stopped.done():
            return
        if error is None:
            self._stopped.set_result(None)
        else:
            self._stopped.set_exception(error)

    def _read_in_loop(self) -> None:
        try:
            self._handle_commands(next(self._incoming))
        except (StopIteration, ConnectionError):
            self._stop()

    def _read_in_thread(self) -> None:
        try:
            for commands in self._incoming:
                for command in commands:
                    if isinstance(command, CallCommand):
                        self._call_commands.deliver(command)
                    else:
                        self._loop.call_soon_threadsafe(self._handle_commands, [command])
        except ConnectionError:
            pass
        finally:
            self._call_commands.close()
            self._loop.call_soon_threadsafe(self._stop)

    def _handle_commands(self, commands: Iterable[Command]) -> None:
        for command in commands:
            if isinstance(command, Run):
                for task in command.tasks:
                    self._start(task)
            elif isinstance(command, Continue | Drop) and command.task in self._running:
                self._resume(command)

    def _start(self, task: RecordTask) -> None:
        number, _, source, _ = task
        if isinstance(source, tuple):
            request = HttpRequest(*source)
            exchange = _AsgiExchange(number, request, self._app.build_scope(request), self._session)
            self._running[number] = exchange, self._loop.create_task(self._serve_request(exchange))
        else:  # after the requests before it, because tasks are published in their order
            self._loop.call_soon(self._start_records, task)

    def _resume(self, command: Continue | Drop) -> None:
        exchange, task = self._running[command.task]
        if isinstance(command, Drop) and exchange.is_open:
            exchange.is_dropped = True
            self._session.send(Dropped(exchange.number))
            # As under uvicorn, the handler continues without its client, but not for ever.
            timer = self._loop.call_later(self._timeout_seconds, task.cancel)
            task.add_done_callback(lambda _: timer.cancel())
        exchange.wake()

    def _start_records(self, task: RecordTask) -> None:
        if not self._claim(task[0]):
            self._session.send_held()
            return
        running = self._loop.run_in_executor(self._record_thread, self._run_together, [task])
        running.add_done_callback(self._stop_on_error)

    def _stop_on_error(self, running: asyncio.Future[int]) -> None:
        if running.exception() is not None:
            self._stop(running.exception())

    async def _serve_request(self, exchange: _AsgiExchange) -> None:
        try:
            if self._claim(exchange.number):
                self._close_exchange(exchange, await self._call_app(exchange))
            else:
                self._session.send_held()
        except Exception as error:  # the gateway has gone, or the CUDA context is broken
            self._stop(error)
        finally:
            del self._running[exchange.number]
            exchange.wake()

    async def _call_app(self, exchange: _AsgiExchange) -> BaseException | None:
        """Return the exception of the app, if it raises one."""
        try:
            with exchange.guard:
                self._function.keep_routing_calls(self._context)
                self._open_exchange(exchange)
                await self._app.call(exchange.scope, exchange.receive, exchange.send)
        except (Exception, SystemExit, asyncio.CancelledError, ReplacedModelError) as error:
            return error
        return None
