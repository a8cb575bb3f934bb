"""Serves a WSGI app as gunicorn's workers do: in the main thread, or in a pool of threads.

A request holds its thread until its response is closed, because `close` may do further work after the last byte.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import chain as flatten
from queue import SimpleQueue
from typing import Any

from ensemble_runtime.programs.functions.apps.interfaces import WsgiApp, encode_headers
from ensemble_runtime.programs.functions.apps.routes import find_wsgi_route
from ensemble_runtime.programs.functions.predict.router import ReplacedModelError
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.shm.transform_channel import Closed, Command, Continue, Drop, RecordTask, Run
from ensemble_runtime.server.shm.transform_table import TransformTable
from ensemble_runtime.server.workers.apps.cell_calls import CallCommand, CallCommands
from ensemble_runtime.server.workers.apps.runner import AppRunner, Exchange
from ensemble_runtime.server.workers.program import LoadedProgram
from ensemble_runtime.server.workers.session import WorkerSession

WaitForClient = Callable[[], bool]
"""Returns True once the gateway can take a further piece of a response, and False if it never will."""


class _WsgiBase(AppRunner):
    """Runs one request in the calling thread."""

    _app: WsgiApp

    def _serve_request(self, exchange: Exchange, wait: WaitForClient, routing: AbstractContextManager[Any]) -> None:
        """The calls of the models reach their members within `routing`."""
        error = None
        try:
            with exchange.guard, routing, self._function.apply_placement():
                self._open_exchange(exchange)
                self._call_app(exchange, wait)
        except (Exception, SystemExit, ReplacedModelError) as raised:  # the user's code may raise anything
            error = raised
        self._close_exchange(exchange, error)

    def _call_app(self, exchange: Exchange, wait: WaitForClient) -> None:
        environ = self._app.build_environ(exchange.request)
        write = partial(self._write, exchange, wait)

        def start_response(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
            if exc_info is not None and exchange.framer.has_begun:
                raise exc_info[1]
            exchange.framer.start(status.encode("latin-1"), encode_headers(headers))
            exchange.framer.route = find_wsgi_route(environ)
            return write

        with self._app.call(environ, start_response) as chunks:
            for chunk in filter(None, chunks):
                if exchange.framer.is_complete:  # after HEAD, or beyond Content-Length, a stream may never end
                    return
                write(chunk)
                if exchange.is_dropped:
                    return
            write(b"", has_more=False)

    def _write(self, exchange: Exchange, wait: WaitForClient, body: bytes, *, has_more: bool = True) -> None:
        for piece in exchange.split(body, has_more=has_more):
            self._session.send_piece(piece)
            if not piece.is_last and not wait():
                exchange.is_dropped = True


class WsgiRunner(_WsgiBase):
    """Reads further commands only between two requests, or while it waits for the gateway within one."""

    def __init__(
        self,
        app: WsgiApp,
        transform: PredictFunction,
        program: LoadedProgram,
        table: TransformTable,
        session: WorkerSession,
        flush_files: Callable[[], None],
    ) -> None:
        self._app = app
        self._incoming = flatten.from_iterable(session.receive())
        self._deferred: deque[Run] = deque()
        """The tasks that have arrived during a request."""
        super().__init__(transform, program, table, session, flush_files, self._read_other_commands())
        table.wsgi_threads[session.worker] = 1

    def _read_other_commands(self) -> Iterator[Command]:
        for command in self._incoming:
            if isinstance(command, Run):
                self._deferred.append(command)
            else:
                yield command

    def _read_runs(self) -> Iterator[Run]:
        for command in self._incoming:
            if isinstance(command, Run):  # a `Drop` comes too late for a request that has ended
                yield command
            while self._deferred:
                yield self._deferred.popleft()
            self._session.send_held()

    def _run_together(self, tasks: Sequence[RecordTask]) -> int:
        ((number, _, source, _),) = tasks
        if not isinstance(source, tuple):
            return super()._run_together(tasks)
        if not self._claim(number):
            self._session.send_held()
            return 0
        exchange = Exchange(number, HttpRequest(*source))
        self._serve_request(exchange, partial(self._wait_for_client, number), self._function.route_calls(self._context))
        self._session.hold(Closed(number))  # it travels with the next response, if a further request is here
        return 1

    def _wait_for_client(self, number: int) -> bool:
        for command in self._commands:
            if isinstance(command, Continue | Drop) and command.task == number:
                return isinstance(command, Continue)
        return False  # the gateway has gone


class ThreadedWsgiRunner(_WsgiBase):
    """The main thread only reads commands. It holds one task for each thread, so that none waits behind another."""

    def __init__(
        self,
        app: WsgiApp,
        transform: PredictFunction,
        program: LoadedProgram,
        table: TransformTable,
        session: WorkerSession,
        flush_files: Callable[[], None],
    ) -> None:
        self._app = app
        self._call_commands = CallCommands()
        super().__init__(transform, program, table, session, flush_files, self._call_commands)
        table.wsgi_threads[session.worker] = app.threads
        self._threads = ThreadPoolExecutor(app.threads, "request")
        self._record_thread = ThreadPoolExecutor(1, "records")
        self._client_signals: dict[int, SimpleQueue[bool]] = {}
        """By running request: the results for its `WaitForClient`."""
        self._error: BaseException | None = None

    def _publish_pace(self) -> None:
        self._table.held_tasks[self._worker] = self._app.threads
        self._table.task_records[self._worker] = 1

    def serve(self) -> None:
        """See `RecordRunner.serve`. The requests that still run then end with the program; see `Lifetime`."""
        self._function.keep_routing_calls(self._context)
        try:
            for command in flatten.from_iterable(self._session.receive()):
                self._handle_command(command)
        finally:
            self._call_commands.close()
            for signals in list(self._client_signals.values()):
                signals.put(False)
        if self._error is not None:
            raise self._error

    def _handle_command(self, command: Command) -> None:
        if isinstance(command, Run):
            for task in command.tasks:
                self._start(task)
        elif isinstance(command, CallCommand):
            self._call_commands.deliver(command)
        elif isinstance(command, Continue | Drop) and (signals := self._client_signals.get(command.task)):
            signals.put(isinstance(command, Continue))

    def _start(self, task: RecordTask) -> None:
        number, _, source, _ = task
        if not self._claim(number):
            self._session.send_held()
            return
        running: Future[Any]
        if isinstance(source, tuple):
            self._function.keep_routing_calls(self._context)
            self._client_signals[number] = SimpleQueue()
            running = self._threads.submit(self._serve_in_thread, Exchange(number, HttpRequest(*source)))
        else:
            running = self._record_thread.submit(self._run_together, [task])
        running.add_done_callback(self._stop_on_error)

    def _serve_in_thread(self, exchange: Exchange) -> None:
        self._serve_request(exchange, self._client_signals[exchange.number].get, nullcontext())
        del self._client_signals[exchange.number]
        self._session.send(Closed(exchange.number))

    def _stop_on_error(self, running: Future[Any]) -> None:
        """End `serve` if the gateway has gone, or the CUDA context is broken."""
        if running.exception() is not None:
            self._error = running.exception()
            self._session.stop_receiving()
