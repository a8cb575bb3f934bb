"""Serves a WSGI app: one request at a time, in the main thread, and at the pace of any other saved function."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain as flatten
from typing import Any

from ensemble_runtime.programs.functions.apps.interfaces import WsgiApp, encode_headers
from ensemble_runtime.programs.functions.predict.router import ReplacedModelError
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.shm.transform_channel import Command, Continue, Drop, RecordTask, Run
from ensemble_runtime.server.shm.transform_table import TransformTable
from ensemble_runtime.server.workers.transform.apps.runner import AppRunner, Exchange
from ensemble_runtime.server.workers.transform.program import LoadedProgram
from ensemble_runtime.server.workers.transform.session import WorkerSession


class WsgiRunner(AppRunner):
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

    def _run_together(self, tasks: Sequence[RecordTask]) -> int:
        ((number, _, source, _),) = tasks
        if not isinstance(source, tuple):
            return super()._run_together(tasks)
        if not self._claim(number):
            self._session.send_held()
            return 0

        exchange = Exchange(number, HttpRequest(*source))
        error = None
        try:
            with exchange.guard, self._function.route_calls(self._context), self._function.apply_placement():
                self._open_exchange(exchange)
                self._call_app(exchange)
        except (Exception, SystemExit, ReplacedModelError) as raised:  # the user's code may raise anything
            error = raised
        self._close_exchange(exchange, error)
        return 1

    def _call_app(self, exchange: Exchange) -> None:
        write = partial(self._write, exchange)

        def start_response(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
            if exc_info is not None and exchange.framer.has_begun:
                raise exc_info[1]
            exchange.framer.start(status.encode("latin-1"), encode_headers(headers))
            return write

        with self._app.call(exchange.request, start_response) as chunks:
            for chunk in filter(None, chunks):
                write(chunk)
                if exchange.is_dropped:
                    return
            write(b"", has_more=False)

    def _write(self, exchange: Exchange, body: bytes, *, has_more: bool = True) -> None:
        for piece in exchange.split(body, has_more=has_more):
            self._session.send_piece(piece)
            if not piece.is_last:
                self._wait_for_client(exchange)

    def _wait_for_client(self, exchange: Exchange) -> None:
        """Return once the gateway can take a further piece, or never will."""
        for command in self._commands:
            if isinstance(command, Continue | Drop) and command.task == exchange.number:
                if isinstance(command, Drop):
                    self._drop(exchange)
                return
        exchange.is_dropped = True  # the gateway has gone
