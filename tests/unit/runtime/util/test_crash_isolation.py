"""A trial returns the outcome of its function, whatever the other threads do at the fork."""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
import threading
import time
from pathlib import Path

import pytest

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.processes import crash_isolation
from ensemble_runtime.util.processes.crash_isolation import run_in_child

POLL_SECONDS = 0.02


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crash_isolation, "_POLL_SECONDS", POLL_SECONDS)
    monkeypatch.setattr(crash_isolation, "_TIMEOUT_SECONDS", 20)


@pytest.fixture
def pipe():
    reader, writer = os.pipe()
    yield reader, writer
    os.close(reader)
    os.close(writer)


def test_lock_that_is_held_at_the_first_fork_does_not_fail_the_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    lock = threading.Lock()
    lock.acquire()
    fork = os.fork

    def fork_and_release() -> int:
        pid = fork()
        if pid != 0 and lock.locked():
            lock.release()
        return pid

    monkeypatch.setattr(os, "fork", fork_and_release)
    assert run_in_child(lock.acquire) == 0


def test_function_that_always_waits_for_a_lock_with_a_timeout_passes() -> None:
    assert run_in_child(lambda: threading.Event().wait(10 * POLL_SECONDS)) == 0


def test_function_that_waits_for_a_program_runs_once(pipe) -> None:
    """An import may compile an extension, and would leave its lock file behind if it were killed."""
    reader, writer = pipe

    def run_program() -> None:
        os.write(writer, b"x")
        subprocess.run(["sleep", str(10 * POLL_SECONDS)], check=True)

    assert run_in_child(run_program) == 0
    assert os.read(reader, 100) == b"x"


def test_function_that_computes_runs_once(pipe) -> None:
    reader, writer = pipe

    def compute() -> None:
        os.write(writer, b"x")
        while time.process_time() < 10 * POLL_SECONDS:
            pass

    assert run_in_child(compute) == 0
    assert os.read(reader, 100) == b"x"


def test_killed_child_is_reported_and_not_restarted(pipe) -> None:
    reader, writer = pipe

    def die() -> None:
        os.write(writer, b"x")
        os.kill(os.getpid(), signal.SIGKILL)

    assert run_in_child(die) == -signal.SIGKILL
    assert os.read(reader, 100) == b"x"


@pytest.mark.lengthy
def test_function_that_never_returns_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crash_isolation, "_TIMEOUT_SECONDS", 1)
    assert run_in_child(signal.pause) == -signal.SIGALRM


def test_process_that_the_function_leaves_behind_does_not_delay_the_trial(pipe) -> None:
    reader, writer = pipe

    def leave_process() -> None:
        if os.fork() == 0:
            os.close(writer)
            os.read(reader, 1)  # it returns when the fixture closes the pipe
            os._exit(0)

    assert run_in_child(leave_process) == 0


def test_pickle_that_the_function_sends_is_never_loaded(tmp_path: Path) -> None:
    """The function may parse a model file that is not allowed to run code."""

    class CreateFolder:
        def __reduce__(self):
            return os.mkdir, (tmp_path / "loaded",)

    def send_pickle() -> None:
        frame = inspect.currentframe()
        while "pipe" not in frame.f_locals:
            frame = frame.f_back
        frame.f_locals["pipe"].send(CreateFolder())
        (tmp_path / "sent").touch()

    run_in_child(send_pickle)

    assert [path.name for path in tmp_path.iterdir()] == ["sent"]


def test_error_with_a_long_message_fails_the_trial() -> None:
    def fail() -> None:
        raise ModelInvalidError("x" * 2**22)

    assert run_in_child(fail) > 0
