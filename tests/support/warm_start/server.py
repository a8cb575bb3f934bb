"""A fork server: `python -m support.warm_start.server NAME SOCKET`."""

from __future__ import annotations

import atexit
import gc
import os
import pickle
import runpy
import signal
import socket
import sys
import threading
import traceback
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from support.warm_start.client import Launch, WarmStarter

_RUNTIME = (
    "ensemble_runtime.commands.table",
    "ensemble_runtime.commands.handlers",
    "ensemble_runtime.commands.serve",
    "ensemble_runtime.server.gateway.server",
    "ensemble_runtime.commands.profiling.profiler",
    "ensemble_runtime.models.backends.onnx.model",
    "numpy.random",
)
_COMMANDS = (
    "ensemblectl.checking.evaluate.ensemble",
    "ensemblectl.checking.optimize.run",
    "ensemblectl.running.local.plan_selection",
    "ensemblectl.running.predict.run",
    "ensemblectl.running.score.run",
    "ensemblectl.running.up.foreground",
    "ensemblectl.checking.verify.run",
)
MODULES = {
    "runtime": _RUNTIME,
    "operator": ("ensemble_operator.controller.main",),
    "toolkit": (
        *_RUNTIME,
        *_COMMANDS,
        *("ensemblectl.cli.main", "ensemblectl.importing.init.generate", "ensemblectl.importing.describe.models"),
        *(
            "ensemblectl.checking.verify.references.check",
            "lightgbm",
            "onnx",
            "scipy.optimize",
            "sklearn.ensemble",
            "xgboost",
        ),
    ),
}


def serve(control: socket.socket) -> NoReturn:
    """Fork a program for each request, and respond with its pid once the client has adopted it."""
    inherited_sigint = signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        message, streams, _, _ = socket.recv_fds(control, 2**20, 3)
        if not message:
            os._exit(0)
        ours, theirs = socket.socketpair()
        if os.fork() == 0:
            if os.fork() != 0:
                os._exit(0)
            control.close()
            ours.close()
            signal.signal(signal.SIGINT, inherited_sigint)
            run_program(pickle.loads(message), streams, theirs)
        theirs.close()
        for stream in streams:
            os.close(stream)
        os.wait()
        with ours:
            control.send(ours.recv(16))


def run_program(launch: Launch, streams: list[int], started: socket.socket) -> NoReturn:
    if launch.has_own_session:
        os.setsid()
    elif launch.process_group >= 0:
        os.setpgid(0, launch.process_group)
    signal.pthread_sigmask(signal.SIG_SETMASK, launch.blocked_signals)
    with started:
        started.send(b"%d" % os.getpid())
    if launch.preexec_fn is not None:
        launch.preexec_fn()
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # a new interpreter would install this handler
        signal.signal(signal.SIGINT, signal.default_int_handler)
    _adopt_environment(launch)
    if launch.module == "ensemblectl":
        _fork_server_for_hosts(streams)
    _adopt_streams(streams)
    sys.argv = [launch.module, *launch.arguments]

    code = _run_module(launch.module)
    try:
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def _adopt_environment(launch: Launch) -> None:
    from ensemble_runtime.commands.base import CACHE

    os.chdir(launch.directory)
    os.environ.clear()
    os.environ.update(launch.environment)
    # This default is read from the environment on import.
    CACHE.settings["default"] = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "ensembles", "models")


def _adopt_streams(streams: list[int]) -> None:
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    # The old objects remember whether their files were seekable.
    sys.stdin = os.fdopen(0, errors=sys.stdin.errors, closefd=False)
    sys.stdout = os.fdopen(1, "w", buffering=1, errors=sys.stdout.errors, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors=sys.stderr.errors, closefd=False)


def _fork_server_for_hosts(streams: list[int]) -> None:
    """Give a command its own fork server, because a process can adopt only its descendants."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        ours.close()
        for stream in streams:
            os.close(stream)
        serve(theirs)
    theirs.close()
    starter = WarmStarter()
    starter.sockets["toolkit"] = ours
    starter.enable()


def _run_module(module: str) -> int:
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as request:
        if isinstance(request.code, int | None):
            return request.code or 0
        print(request.code, file=sys.stderr)
        return 1
    except BaseException:
        traceback.print_exc()
        return 1
    return 0


def _build_schemas(base: type) -> None:
    """Build the validators of all imported models, which each program would otherwise do on their first use."""
    for model in base.__subclasses__():
        model.model_rebuild(raise_errors=False)  # a model with an unresolved forward reference stays deferred
        _build_schemas(model)


def main(name: str, descriptor: str) -> None:
    # The programs call this themselves, before their imports. A fork gets the environment of its launch instead.
    import_module("ensemble_runtime.util.processes.thread_defaults").set_thread_defaults()
    del sys.path[0]  # the folder of the tests
    gc.disable()
    for module in MODULES[name]:
        import_module(module)
    _build_schemas(import_module("ensemble_runtime.config.base").Schema)
    gc.freeze()
    gc.enable()

    control = socket.socket(fileno=int(descriptor))
    control.send(b"ready")
    serve(control)


if __name__ == "__main__":
    main(*sys.argv[1:])
