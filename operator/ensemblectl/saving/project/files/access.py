"""Observes the files, the variables and the packages that a project uses.

Its source does not show them, because code computes its paths. The history of each file has the calls that use it, and
its content before the first of them wrote it, which is what the folder must get.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib.machinery import SourceFileLoader
from itertools import islice
from pathlib import Path, PurePath
from types import FrameType, ModuleType
from typing import Any
from unittest.mock import patch

from ensemblectl.saving.packing.audit import (
    hide_audit_events,
    is_import_frame,
    is_library_housekeeping,
    is_logging_call,
    list_calling_frames,
    receive_audit_events,
)
from ensemblectl.saving.packing.outside import Stamp, read_database_path, stamp_file
from ensemblectl.saving.packing.user_code import is_user_source
from ensemblectl.saving.running.side_effects import WRITE_FLAGS

_MAX_INSPECTIONS = 512
"""The limit applies to each function, and to each line that calls a library."""
_MAX_ITEMS = 256
_MAX_PATH_CHARACTERS = 1024
_MAX_TEXTS = 200_000
_SHELL_WORD = re.compile(r"""[^\s"'<>|&;=()]+""")
# fmt: off
_COMPILED_LOADERS = frozenset((
    "catboost", "faiss", "fasttext", "h5py", "lightgbm", "onnxruntime", "openvino", "pyarrow", "safetensors",
    "sentencepiece", "tensorflow", "torch", "xgboost",
))
"""They open files in compiled code, and may get the path from another library, such as a store of models."""
_LOADING_FUNCTIONS = frozenset((
    "__init__", "Load", "LoadFromFile", "load", "load_file", "load_model", "read_index", "read_model", "read_table",
))
# fmt: on
_EXECUTE_MODULE = SourceFileLoader.exec_module
_ENVIRONMENT_READER = os.environ.__getitem__.__code__
_TIME_ATTRIBUTES = frozenset(("getmtime", "st_mtime", "st_mtime_ns"))
"""Code with these names probably loads a file again when it has changed."""
_ENVIRONMENT_MODULES = ("os", "collections.abc", "_collections_abc")
_DIVERSION = "ensemblectl.saving.project.diversion"
"""Its functions stand for built-in ones, so their arguments are not passed to a library."""

IMPORT = 0
"""The number of the call that imports the project."""
_MAX_KEPT_BYTES = 2**26


@dataclass
class FileHistory:
    """All paths are absolute. Each set has numbers of calls."""

    call: int = IMPORT - 1
    """The number of the latest call."""
    reads: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The calls that have opened or listed a path, passed it to a library, or polled its modification time."""
    writes: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The calls that have opened it in a mode that can write."""
    mentions: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The calls in which it was a value of the code."""
    updated: set[str] = field(default_factory=set)
    """The files that one record has read and then overwritten, such as a counter."""
    stamps: dict[str, Stamp] = field(default_factory=dict)
    """The state of each of `writes` before the first."""
    contents: dict[str, bytes] = field(default_factory=dict)
    """Their content at that time, if the code may read it and it is small."""
    appended: set[str] = field(default_factory=set)
    logs: set[str] = field(default_factory=set)
    """Those of `writes` that a logging library has opened."""
    written: set[str] = field(default_factory=set)
    """The files that the code has changed, or may append to later. `finish` sets it."""

    def add_write(self, path: str, flags: int) -> None:
        """Record that a file is about to be opened in a mode that can write."""
        self.writes[path].add(self.call)
        if flags & os.O_APPEND:
            self.appended.add(path)
        if is_logging_call():
            self.logs.add(path)
        if flags & os.O_TRUNC and self.call != IMPORT and self.call in self.reads.get(path, ()):
            self.updated.add(path)
        if path in self.stamps:
            return
        self.stamps[path] = stamp_file(path)
        own, write_ahead_log, _ = self.stamps[path]
        may_be_read = path in self.reads or flags & (os.O_RDWR | os.O_APPEND)
        has_space = own is not None and own[1] + sum(map(len, self.contents.values())) <= _MAX_KEPT_BYTES
        if may_be_read and has_space and write_ahead_log is None and Path(path).is_file():
            with suppress(OSError):
                self.contents[path] = Path(path).read_bytes()

    def finish(self) -> None:
        """Find the written files, in the process that sees the overlay."""
        for path, stamp in list(self.stamps.items()):
            if Path(path).is_file() and (path in self.appended or stamp != stamp_file(path)):
                self.written.add(path)

    def is_new(self, path: str) -> bool:
        """Return whether the code has created a file."""
        return path in self.stamps and self.stamps[path][0] is None

    def count_reads(self, path: str) -> int:
        """Return the number of records that have read a path."""
        return len(self.reads.get(path, set()) - {IMPORT})


@dataclass
class Accesses:
    """The observations. All paths are absolute, and existed when they were seen, unless they were written."""

    read: set[str] = field(default_factory=set)
    """Those that Python has opened for reading."""
    passed: set[str] = field(default_factory=set)
    """Those that the code has passed to a library."""
    written: set[str] = field(default_factory=set)
    """Those whose first opening has not read them."""
    databases: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    listed: set[str] = field(default_factory=set)
    named: set[str] = field(default_factory=set)
    """Those that have only been values of the code."""
    variables: set[str] = field(default_factory=set)
    """The environment variables that the project's own code has read."""
    modules: set[str] = field(default_factory=set)
    """Those that its pickles name, or that it has imported by a computed name."""
    changed: set[str] = field(default_factory=set)
    """Those that have changed, although Python itself has not opened them for writing."""
    history: FileHistory = field(default_factory=FileHistory)

    def list_inputs(self) -> set[Path]:
        """Return the paths that the code may have read. A library gets the name of its log or its output too."""
        return set(map(Path, self.read | (self.passed - self.written)))


class AccessRecorder:
    """Records the accesses of all threads."""

    def __init__(self) -> None:
        self.accesses = Accesses()
        self._inspections = Counter[object]()
        self._paths: dict[tuple[str, bool], str | None] = {}
        """By a text and whether it was passed to a library: its absolute path, if it is one."""
        self._command_stamps: dict[str, Stamp] = {}
        """By each path that a command may have named: its state before the first such command."""

    @contextmanager
    def record(self) -> Iterator[None]:
        """Observe the block."""
        threading.settrace(self._trace_call)
        sys.settrace(self._trace_call)
        try:
            with (
                receive_audit_events(self._handle_event),
                patch.object(SourceFileLoader, "exec_module", _execute_module),
            ):
                yield
        finally:
            sys.settrace(None)
            threading.settrace(None)
            self._add_command_outputs()

    def _handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._add_opened(arguments[0], arguments[2], is_written=bool(arguments[2] & WRITE_FLAGS))
        elif event == "sqlite3.connect":
            name = read_database_path(arguments[0])
            self._add_opened(name, os.O_RDWR, is_written=not os.path.lexists(name))
            self.accesses.databases.add(_to_absolute(name))
        elif event == "os.rename" and arguments[3] in (None, -1):
            self._add_opened(arguments[1], os.O_WRONLY | os.O_TRUNC, is_written=True)
        elif event == "os.remove" and arguments[1] in (None, -1):  # it is not relative to a descriptor
            self.accesses.removed.add(_to_absolute(arguments[0]))
        elif event in ("os.listdir", "os.scandir") and not isinstance(arguments[0], int) and not _is_import_lookup():
            self.accesses.listed.add(_to_absolute(arguments[0] or "."))
            self._add_read(_to_absolute(arguments[0] or "."))
        elif event == "pickle.find_class":
            self.accesses.modules.add(arguments[0])
        elif event in ("subprocess.Popen", "os.system"):
            self._add_command(_list_command_paths(event, arguments))

    def _add_command(self, paths: Iterable[str]) -> None:
        """Watch each word of a record's command as a path, because no event shows what a child process writes."""
        history = self.accesses.history
        if history.call == IMPORT or is_library_housekeeping():
            return
        for path in islice(paths, _MAX_TEXTS - len(self._command_stamps)):
            self._command_stamps.setdefault(path, stamp_file(path))
            history.mentions[path].add(history.call)

    def _add_command_outputs(self) -> None:
        for path, stamp in list(self._command_stamps.items()):
            if stamp_file(path) != stamp and Path(path).is_file():
                self.accesses.named.add(path)

    def _add_opened(self, name: Any, flags: int, *, is_written: bool) -> None:
        if isinstance(name, int):  # a file descriptor
            return
        path = _to_absolute(name)
        if _is_cached_bytecode(path):
            return
        if is_written and path not in self.accesses.read:
            self.accesses.written.add(path)
        elif os.path.isfile(path):  # noqa: PTH113 - unlike `Path`, it accepts any text
            self.accesses.read.add(path)

        if not is_written:
            self._add_read(path)
        if flags & (os.O_WRONLY | os.O_RDWR) and not is_library_housekeeping():
            with hide_audit_events():  # the history reads the file
                self.accesses.history.add_write(path, flags)

    def _add_read(self, path: str) -> None:
        history = self.accesses.history
        history.reads[path].add(history.call)

    def _trace_call(self, frame: FrameType, event: str, _: Any) -> Callable[..., Any] | None:
        code = frame.f_code
        if code is _ENVIRONMENT_READER:
            self._add_variable(frame)
            return None
        caller = frame.f_back
        is_own = is_user_source(code.co_filename)
        if not is_own and (caller is None or not is_user_source(caller.f_code.co_filename)):
            if code.co_name in _LOADING_FUNCTIONS and _get_package(frame) in _COMPILED_LOADERS:
                self._add_values(frame.f_locals.values(), is_passed=True)
            return None
        if frame.f_globals.get("__name__") == _DIVERSION:
            return None
        place = code if is_own or caller is None else (caller.f_code, caller.f_lasti)
        self._inspections[place] += 1
        if self._inspections[place] > _MAX_INSPECTIONS:
            return None

        if not is_own:
            if code.co_name == "import_module":
                self.accesses.modules.add(str(frame.f_locals.get("name")))
            self._add_values(frame.f_locals.values(), is_passed=_get_package(frame) not in sys.stdlib_module_names)
        frame.f_trace_lines = False
        return self._trace_own_return if is_own else self._trace_library_return

    def _trace_own_return(self, frame: FrameType, event: str, result: Any) -> Callable[..., Any]:
        if event == "return":
            named = self._add_values([result, *frame.f_locals.values(), *frame.f_code.co_consts], is_passed=False)
            if not _TIME_ATTRIBUTES.isdisjoint(frame.f_code.co_names):
                self._add_polled_files(frame, named)
        return self._trace_own_return

    def _trace_library_return(self, frame: FrameType, event: str, result: Any) -> Callable[..., Any]:
        if event == "return":
            self._add_values([result], is_passed=False)
        return self._trace_library_return

    def _add_variable(self, frame: FrameType) -> None:
        reader: FrameType | None = frame
        while reader is not None and reader.f_globals.get("__name__") in _ENVIRONMENT_MODULES:
            reader = reader.f_back
        if reader is not None and is_user_source(reader.f_code.co_filename):
            self.accesses.variables.add(str(frame.f_locals["key"]))

    def _add_values(self, values: Iterable[Any], *, is_passed: bool) -> list[str]:
        """Return the existing paths among some values."""
        history = self.accesses.history
        paths = []
        for text in _list_texts(list(values)):
            is_candidate = 0 < len(text) <= _MAX_PATH_CHARACTERS and len(self._paths) < _MAX_TEXTS
            if is_candidate and (text, is_passed) not in self._paths:
                exists = os.path.exists(text)  # noqa: PTH110 - unlike `Path`, it accepts any text
                self._paths[text, is_passed] = _to_absolute(text) if exists else None
            path = self._paths.get((text, is_passed))
            if path is not None and not _is_cached_bytecode(path):
                paths.append(path)
                (self.accesses.passed if is_passed else self.accesses.named).add(path)
                (history.reads if is_passed else history.mentions)[path].add(history.call)
        return paths

    def _add_polled_files(self, frame: FrameType, named: Iterable[str]) -> None:
        variables = [frame.f_globals.get(name) for name in frame.f_code.co_names]
        owner = frame.f_locals.get("self")
        with suppress(AttributeError):
            variables += object.__getattribute__(owner, "__dict__").values()
        for path in (*named, *self._add_values(variables, is_passed=False)):
            if path in self.accesses.read or path in self.accesses.passed:
                self._add_read(path)


def _get_package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _execute_module(loader: SourceFileLoader, module: ModuleType) -> None:
    """Import an installed module without the trace function, which would double the time."""
    trace = sys.gettrace()
    if not is_user_source(str(loader.path)):
        sys.settrace(None)
    try:
        _EXECUTE_MODULE(loader, module)
    finally:
        sys.settrace(trace)


def _list_texts(values: list[Any]) -> Iterator[str]:
    """Yield the texts and the paths among some values, and in their containers."""
    for value in values:
        items = [value]
        # Types are tested with `type`, because `isinstance` runs the code of proxies.
        with suppress(RuntimeError):  # another thread has changed it
            if type(value) in (dict, list, tuple):
                items = list(islice(value.values() if type(value) is dict else value, _MAX_ITEMS))
        for item in items:
            if issubclass(type(item), str | PurePath):
                with suppress(AttributeError):  # a path that is still being constructed
                    yield os.fspath(item)


def _list_command_paths(event: str, arguments: tuple[Any, ...]) -> Iterator[str]:
    """Yield each argument of a child process as a path, and its words too, because a shell may split it."""
    command, folder = (arguments, None) if event == "os.system" else arguments[1:3]
    for argument in map(os.fsdecode, islice(command, _MAX_ITEMS)):
        for word in (argument, *_SHELL_WORD.findall(argument)):
            if len(word) <= _MAX_PATH_CHARACTERS:
                yield _to_absolute(Path(os.fsdecode(folder or "."), word))


def _to_absolute(name: Any) -> str:
    path = os.path.abspath(os.fsdecode(name))  # noqa: PTH100 - it also removes `..`
    return path[1:] if path.startswith("//") else path


def _is_cached_bytecode(path: str) -> bool:
    """With PYTHONPYCACHEPREFIX, it is in no folder `__pycache__`."""
    return sys.pycache_prefix is not None and f"{path}/".startswith(f"{_to_absolute(sys.pycache_prefix)}/")


def _is_import_lookup() -> bool:
    return any(map(is_import_frame, islice(list_calling_frames(), 1)))
