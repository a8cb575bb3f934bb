"""The base class of the runners of WSGI and ASGI apps."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.functions.project.entry import guard_call
from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.programs.transforms.worker_interface import RunContext
from ensemble_runtime.server.shm.transform_channel import Command, RecordSettings, Responded
from ensemble_runtime.server.shm.transform_table import TransformTable
from ensemble_runtime.server.workers.apps.cell_calls import AppCellMembers, CallCommands
from ensemble_runtime.server.workers.apps.responses import ResponseFramer
from ensemble_runtime.server.workers.cell_members import CellMembers
from ensemble_runtime.server.workers.gpu import check_context
from ensemble_runtime.server.workers.program import LoadedProgram
from ensemble_runtime.server.workers.record_runner import RecordRunner
from ensemble_runtime.server.workers.session import WorkerSession

logger = logging.getLogger(__name__)

_MAX_LOGGED_PATH_BYTES = 200


class Exchange:
    """One request, and the state of its response."""

    def __init__(self, number: int, request: HttpRequest) -> None:
        self.number = number
        self.request = request
        self.framer = ResponseFramer(number, request)
        self.is_dropped = False
        """Whether the gateway takes no further piece."""
        self.guard = ExitStack()
        """It ends before the last piece is sent, so that a file which `save` has left out fails the response."""

    @property
    def is_open(self) -> bool:
        """Whether the client waits for more."""
        return not self.is_dropped and not self.framer.is_complete

    def split(self, body: bytes, *, has_more: bool) -> Iterator[Responded]:
        """Yield the pieces for the next bytes of the body, for as long as the client waits for them."""
        if not self.is_open:
            return
        if not has_more or self.framer.is_completed_by(body):
            self.guard.close()
        for piece in self.framer.split(body, has_more=has_more):
            yield piece
            if self.is_dropped:
                return


class AppRunner(RecordRunner):
    """Runs the HTTP requests and the records of a web app."""

    _cell_members_class = AppCellMembers

    def __init__(
        self,
        transform: PredictFunction,
        program: LoadedProgram,
        table: TransformTable,
        session: WorkerSession,
        flush_files: Callable[[], None],
        commands: Iterator[Command],
    ) -> None:
        """`commands` yields those that concern the calls of cells."""
        super().__init__(transform, program, table, session, flush_files, commands)
        self._function = transform
        self._context = RunContext(frozenset(), self._members, session.read_config)
        if isinstance(self._members, CellMembers):
            self._members.max_rows = sys.maxsize  # the gateway takes as many as fit
            self._members.reads_members = True
            self._members.overlaps_calls = isinstance(commands, CallCommands)

    def _begin(self, tasks: Sequence[Any], count: int, settings: RecordSettings) -> None:
        self._members.begin()

    def _open_exchange(self, exchange: Exchange) -> None:
        self._table.items[self._worker] += 1
        self._members.begin()
        exchange.guard.enter_context(guard_call())

    def _close_exchange(self, exchange: Exchange, error: BaseException | None) -> None:
        """End a request whose app has returned or raised.

        Raises:
            DeviceUnavailableError: The request has broken the CUDA context.
        """
        if error is None and exchange.is_open:
            error = RuntimeError("the app has returned before the end of its response")
        if error is not None:
            self._table.errors[self._worker] += 1
            path = exchange.request.path[:_MAX_LOGGED_PATH_BYTES]
            logger.error("the app has failed on %s %r", exchange.request.method, path, exc_info=error)
        if exchange.is_open:
            self._session.send(exchange.framer.fail())
        if self._flush_files is not None:
            self._flush_files()
        if self._has_gpu:
            check_context()
