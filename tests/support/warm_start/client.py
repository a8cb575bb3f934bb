"""Makes `subprocess.Popen` request its child from a fork server."""

from __future__ import annotations

import ctypes
import inspect
import os
import pickle
import re
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

SERVERS = {
    "ensemble_runtime": "runtime",
    "ensemble_operator.controller": "operator",
    "ensemblectl": "toolkit",
    "ensemblectl.clients.host.server": "toolkit",
}
"""The fork server for each main module."""
_SCRIPT = str(Path(sys.executable).with_name("ensemblectl"))
_EARLY_VARIABLES = re.compile(r"PYTHON|LD_|MALLOC|LANG|LC_|TZ|HOME|TMP|SSL|CUDA|ORT_|ENSEMBLE_UPDATE|ENSEMBLES_CA_")
"""Prefixes of the variables that the interpreter, or a preloaded module, reads only once."""
_PR_SET_CHILD_SUBREAPER = 36
_PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
_UNSUPPORTED = ("executable", "shell", "pass_fds", "uid", "gid", "gids")
_execute_child = subprocess.Popen._execute_child


@dataclass(frozen=True)
class Launch:
    """A program, and the state that it would have inherited."""

    module: str
    arguments: list[str]
    environment: dict[str, str]
    directory: Path
    blocked_signals: set[int]
    has_own_session: bool
    process_group: int
    preexec_fn: Callable[[], object] | None


def describe_imports(environment: Mapping[str, str]) -> object:
    """Return all that must be equal in a fork server and in a new interpreter."""
    early = {name: value for name, value in environment.items() if _EARLY_VARIABLES.match(name)}
    # Importing OpenCV adds its own folder, which none of the programs needs.
    early["LD_LIBRARY_PATH"] = re.sub(r"[^:]*/cv2/[^:]*:", "", early.get("LD_LIBRARY_PATH", ""))
    return early, os.getpid(), os.sched_getaffinity(0), resource.getrlimit(resource.RLIMIT_NOFILE)


def parse_command(words: list[str]) -> tuple[str, list[str]]:
    """Return the main module and its arguments. The module is empty for a program of another interpreter."""
    match words:
        case [script, *arguments] if script == _SCRIPT:
            return "ensemblectl", arguments
        case [sys.executable, "-m", module, *arguments] | [sys.executable, "-P", "-m", module, *arguments]:
            return module, arguments
    return "", []


class WarmStarter:
    """The fork servers of one process. Each starts on first use, and exits when this process does."""

    def __init__(self) -> None:
        self.sockets: dict[str, socket.socket] = {}
        self._lock = threading.Lock()
        self._environment: dict[str, str] = {}
        self._usual_imports: object = None

    def enable(self) -> None:
        """Fork the programs whose imports would be as they are at the first call."""
        if not self._environment:
            self._environment = dict(os.environ)
            self._usual_imports = describe_imports(self._environment)
        subprocess.Popen._execute_child = lambda *arguments: self._start_child(*arguments)

    def disable(self) -> None:
        subprocess.Popen._execute_child = _execute_child

    def _start_child(self, process: subprocess.Popen, *arguments: object) -> None:
        options = inspect.signature(_execute_child).bind(process, *arguments).arguments
        launch = self._plan_launch(options)
        if launch is None:
            _execute_child(process, *arguments)
            return
        pipes = (options["p2cread"], options["c2pwrite"], options["errwrite"])
        streams = [number if pipe == -1 else pipe for number, pipe in enumerate(pipes)]
        with self._lock:
            process.pid = self._request_fork(launch, streams)
        process._child_created = True
        process._close_pipe_fds(*(options[name] for name in _PIPES))

    def _plan_launch(self, options: dict) -> Launch | None:
        if any(options[name] for name in _UNSUPPORTED) or not isinstance(options["args"], list | tuple):
            return None
        module, arguments = parse_command(list(map(os.fsdecode, options["args"])))
        variables = os.environ if options["env"] is None else options["env"]
        environment = {name: os.fsdecode(value) for name, value in variables.items()}
        if module not in SERVERS or describe_imports(environment) != self._usual_imports:
            return None
        # A fork server cannot import the functions of a test module.
        preexec_fn = options["preexec_fn"]
        if preexec_fn and not getattr(preexec_fn, "func", preexec_fn).__module__.startswith(("ensemble", "support")):
            return None
        return Launch(
            module,
            arguments,
            environment,
            directory=Path(options["cwd"] or ".").absolute(),
            blocked_signals=signal.pthread_sigmask(signal.SIG_BLOCK, ()),
            has_own_session=options["start_new_session"],
            process_group=options["process_group"],
            preexec_fn=preexec_fn,
        )

    def _request_fork(self, launch: Launch, streams: list[int]) -> int:
        server = self._connect(SERVERS[launch.module])
        # The server forks twice, and this process adopts the orphan. It must not adopt those of later tests.
        prctl = ctypes.CDLL(None).prctl
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(server, [pickle.dumps(launch)], streams)
            return int(server.recv(16))
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def _connect(self, name: str) -> socket.socket:
        if name not in self.sockets:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs:
                command = [sys.executable, "-m", "support.warm_start.server", name, str(theirs.fileno())]
                streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
                tests = Path(__file__).parents[2]
                subprocess.Popen(command, cwd=tests, env=self._environment, pass_fds=[theirs.fileno()], **streams)
            assert ours.recv(16) == b"ready"
            self.sockets[name] = ours
        return self.sockets[name]
