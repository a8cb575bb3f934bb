"""Observes whether the user's code writes or sends anything.

Audit events show new files, connections and processes, in all `related_threads`. They do not show a write to a file or
a connection that is already open, so a profile function also sees the calls of the running thread and of new ones.
A compiled library can do all of this unnoticed.
"""

from __future__ import annotations

import io
import os
import re
import socket
import sqlite3
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any

from ensemble_runtime.programs.verification.clock import use_profile_function
from ensemblectl.saving.packing.audit import (
    is_import_frame,
    is_library_housekeeping,
    is_logging_call,
    list_calling_frames,
    receive_audit_events,
)
from ensemblectl.saving.running.related_threads import SUBMITTING_METHODS, SUBMITTING_MODULES, RelatedThreads

WRITE_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_TRUNC | os.O_EXCL
_SENDS = "sends data over a socket"
_USES_DATABASE = "writes to a database"
_STARTS_PROCESS = "starts a process"
_EFFECTS = {
    "os.posix_spawn": _STARTS_PROCESS,
    "os.spawn": _STARTS_PROCESS,
    "os.system": _STARTS_PROCESS,
    "subprocess.Popen": _STARTS_PROCESS,
    "socket.connect": _SENDS,
    "socket.sendmsg": _SENDS,
    "socket.sendto": _SENDS,
    "http.client.send": _SENDS,
    "smtplib.send": _SENDS,
    "syslog.syslog": "writes to the system log",
}
_WRITING_METHODS = frozenset(("send", "sendall", "write", "writelines"))
_DATABASE_METHODS = frozenset(("execute", "executemany", "executescript", "produce"))
# fmt: off
_COMPILED_CLIENTS = (
    "MySQLdb", "asyncpg", "cimpl", "confluent_kafka", "grpc", "oracledb", "psycopg", "psycopg2", "pyodbc",
)
"""Their sockets are not Python's, so any call of them counts."""
# fmt: on


class SideEffectWatch:
    """Finds the first side effect of some calls."""

    def __init__(self) -> None:
        self.effect: str | None = None
        """A phrase such as "starts a process"."""
        self.only_logs = False
        """Whether the effect is a write to a log, and there is no other."""
        self._threads = RelatedThreads()
        self._temporary: set[Path] = set()
        """The files and folders from `tempfile`."""
        self._written: set[Path] = set()
        self._logs: set[Path] = set()
        self._changes_before = 0
        """The rows that a SQLite connection had changed before its present statement."""

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Set `effect` if the block has one, even if it fails. A file that it removes again is none."""
        try:
            with (
                self._threads.cover_call(),
                receive_audit_events(self._handle_event),
                use_profile_function(self._handle_call),
            ):
                yield
        finally:
            left = sorted(filter(self.is_lasting_file, self._written))
            self._written = set()
            if left and self.effect is None:
                others = [path for path in left if path not in self._logs]
                self.effect = f"writes the file {(others or left)[0].name}"
                self.only_logs = not others

    def is_lasting_file(self, path: Path) -> bool:
        """Return whether a path is a regular file, and not a temporary one of the observed code."""
        return os.path.isfile(path) and not self.is_temporary(path)  # noqa: PTH113 - unlike `Path`, it accepts any text

    def is_temporary(self, path: Path) -> bool:
        """Return whether the observed code has got a path, or a folder above it, from `tempfile`."""
        return not self._temporary.isdisjoint((path, *path.parents))

    def _is_caused_by_call(self) -> bool:
        return self._threads.is_related() and not _is_housekeeping()

    def _report(self, effect: str) -> None:
        if self.effect is None and self._is_caused_by_call():
            self.effect = effect

    def _add_written(self, name: Any) -> None:
        is_path = isinstance(name, str | bytes | os.PathLike)
        if not is_path or not self._is_caused_by_call():
            return
        path = _to_path(name)
        if path.is_relative_to("/dev") or path.is_relative_to("/proc"):
            return
        self._written.add(path)
        if _has_log_name(path) or is_logging_call():
            self._logs.add(path)

    def _handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        self._threads.handle_event(event, arguments)
        if event in _EFFECTS:
            self._report(_EFFECTS[event])
        elif event == "open" and arguments[2] & WRITE_FLAGS:
            self._add_written(arguments[0])
        elif event == "os.rename":
            self._add_written(arguments[1])
        elif event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
            path = _to_path(arguments[0])
            if tempfile.tempdir is not None and path.is_relative_to(tempfile.tempdir):
                self._temporary.add(path)

    def _handle_call(self, frame: FrameType, event: str, function: Any) -> None:
        """A forest makes thousands of calls for one record, so names rule most of them out at once."""
        if event == "call":
            module = str(frame.f_globals.get("__name__"))
            if module in SUBMITTING_MODULES:
                self._threads.handle_call(frame)
            elif module.startswith(_COMPILED_CLIENTS):
                self._check_package(module)
        elif event in ("c_call", "c_return"):
            name = function.__name__
            if name in _WRITING_METHODS:
                self._check_stream(function.__self__)
            elif name in _DATABASE_METHODS:
                self._check_statement(function.__self__, has_returned=event == "c_return")
            elif name in SUBMITTING_METHODS:
                self._threads.handle_compiled_call(function)

    def _check_package(self, module: object) -> None:
        package = str(module).partition(".")[0]
        if package in _COMPILED_CLIENTS:
            self._report(f"calls a server with {package}")

    def _check_stream(self, stream: object) -> None:
        # Types are tested with `type`, because `isinstance` runs the code of proxies.
        owner = type(stream)
        with suppress(OSError, ValueError, AttributeError):  # it is closed, or has no file
            if issubclass(owner, io.IOBase):
                self._check_file(stream)
            elif owner.__name__ == "_SSLSocket" or (issubclass(owner, socket.socket) and _has_named_peer(stream)):
                self._report(_SENDS)

    def _check_file(self, file: Any) -> None:
        status = os.fstat(file.fileno())
        is_standard_stream = any(os.path.samestat(status, os.fstat(descriptor)) for descriptor in (1, 2))
        if not is_standard_stream:
            self._add_written(file.name)

    def _check_statement(self, owner: Any, *, has_returned: bool) -> None:
        self._check_package(type(owner).__module__)
        connection = owner.connection if issubclass(type(owner), sqlite3.Cursor) else owner
        if not issubclass(type(connection), sqlite3.Connection):
            return
        with suppress(sqlite3.Error):  # it is closed
            if not has_returned:
                self._changes_before = connection.total_changes
            elif connection.total_changes != self._changes_before and self._has_lasting_database(connection):
                self._report(_USES_DATABASE)

    def _has_lasting_database(self, connection: sqlite3.Connection) -> bool:
        cursor = sqlite3.Cursor(connection)  # unlike the connection's own, it has no row factory
        files = [file for _, _, file in cursor.execute("PRAGMA database_list") if file]
        return any(self.is_lasting_file(_to_path(file)) for file in files)


class PreventedEffect(BaseException):
    """Not an `Exception`, which the user's code may catch."""


@contextmanager
def prevent_sending() -> Iterator[None]:
    """Raise `PreventedEffect` before this thread opens a connection, sends a request or starts a process."""
    thread = threading.get_ident()

    def handle_event(event: str, _: tuple[Any, ...]) -> None:
        if event in _EFFECTS and threading.get_ident() == thread and not _is_housekeeping():
            raise PreventedEffect(_EFFECTS[event])

    with receive_audit_events(handle_event):
        yield


def _to_path(name: Any) -> Path:
    return Path(os.path.abspath(os.fsdecode(name)))  # noqa: PTH100 - it also removes `..`


def _has_log_name(path: Path) -> bool:
    return "log" in re.split(r"[._-]", path.name.lower()) or path.parent.name in ("log", "logs")


def _has_named_peer(connection: Any) -> bool:
    """An event loop wakes itself through a pair of unnamed sockets."""
    return bool(connection.getpeername())


def _is_housekeeping() -> bool:
    """Return whether the present event belongs to an import, or to what a library does for its own sake."""
    return any(map(is_import_frame, list_calling_frames())) or is_library_housekeeping()
