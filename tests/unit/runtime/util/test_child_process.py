"""A child returns its result, its error or the cause of its crash, and leaves no process behind."""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from ensemble_runtime.errors import DataError, ModelInvalidError
from ensemble_runtime.util.processes.child_process import (
    ChildCrashError,
    ForkedChild,
    SpawnedChild,
    limit_time,
    wait_for_children,
)


class Code:
    """Work that a new interpreter can unpickle, although it cannot import this module."""

    def __init__(self, code: str) -> None:
        self._source = f"lambda pipe: exec({code!r}, {{'pipe': pipe}})"

    def __call__(self, pipe):
        return eval(self._source)(pipe)

    def __reduce__(self):
        return eval, (self._source,)


def wait_until_dead(pid: int) -> None:
    """An orphan stays a zombie if the container's first process does not reap it."""
    with suppress(psutil.NoSuchProcess):
        while psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.01)


both_kinds = pytest.mark.parametrize("kind", [ForkedChild, SpawnedChild])


@both_kinds
def test_messages_precede_the_result(kind) -> None:
    with kind(Code("pipe.send(pipe.recv() + 1)")) as child:
        assert wait_for_children([child], 0) == []
        child.send(1)

        assert [child.receive(), child.receive()] == [2, None]
        assert child.wait_for_exit() == 0


def test_only_a_fork_inherits_the_state_of_its_parent() -> None:
    work = Code("import sys; pipe.send('pytest' in sys.modules)")
    with ForkedChild(work) as forked, SpawnedChild(work) as spawned:
        assert [forked.receive(), spawned.receive()] == [True, False]


def test_new_interpreter_cannot_import_from_the_working_directory(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "stray.py").touch()
    monkeypatch.chdir(tmp_path)
    with SpawnedChild(Code("import importlib.util; pipe.send(importlib.util.find_spec('stray'))")) as child:
        assert child.receive() is None


@pytest.mark.parametrize("base", [DataError, ModelInvalidError])
def test_error_arrives_as_the_nearest_class_that_the_parent_can_build(base) -> None:
    class RowError(base):
        def __init__(self, row: int, lock: object) -> None:
            super().__init__(f"row {row}")
            self.lock = lock

    def fail(_) -> None:
        raise RowError(3, threading.Lock())

    with ForkedChild(fail) as child, pytest.raises(base, match="row 3"):
        child.receive()


@both_kinds
@pytest.mark.parametrize(
    ("code", "description"),
    [
        ("import os; os._exit(3)", "exited with code 3"),
        ("raise KeyError", "exited with code 1"),
        ("import os; os.kill(os.getpid(), 9)", "killed by signal 9"),
    ],
)
def test_crash_is_described(kind, code: str, description: str) -> None:
    with kind(Code(code)) as child, pytest.raises(ChildCrashError, match=description):
        child.receive()


def test_time_limit_ends_a_child() -> None:
    def hang(_) -> None:
        limit_time(0.01)
        threading.Event().wait()

    with ForkedChild(hang) as child, pytest.raises(ChildCrashError, match="time limit"):
        child.receive()


def test_child_that_another_caller_has_reaped_is_no_success() -> None:
    with ForkedChild(lambda _: os._exit(0)) as child:
        os.waitpid(child.pid, 0)

        assert child.wait_for_exit() != 0


@both_kinds
def test_descendant_neither_hides_a_crash_nor_outlives_the_session(kind) -> None:
    code = "import os, signal\nif pid := os.fork(): pipe.send(pid); os._exit(3)\nsignal.pause()"
    with kind(Code(code), has_own_session=True) as child:
        descendant = child.receive()
        with pytest.raises(ChildCrashError, match="code 3"):
            child.receive()

    wait_until_dead(descendant)


@both_kinds
def test_child_dies_with_its_parent(kind) -> None:
    def start_and_wait(pipe) -> None:
        child = kind(Code("import signal; pipe.send(0); signal.pause()"))
        child.receive()
        pipe.send(child.pid)
        signal.pause()

    with ForkedChild(start_and_wait) as parent:
        pid = parent.receive()

    wait_until_dead(pid)


@pytest.mark.parametrize("is_parent_killed", [False, True])
def test_child_that_needs_cleanup_runs_its_finally_clause(tmp_path: Path, is_parent_killed: bool) -> None:
    marker = tmp_path / "cleaned"
    code = f"import time\ntry: pipe.send(0); time.sleep(600)\nfinally: open({str(marker)!r}, 'w').close()"

    def start_and_end(pipe) -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
        with SpawnedChild(Code(code), needs_cleanup=True) as child:
            child.receive()
            pipe.send(child.pid)
            if is_parent_killed:
                os.kill(os.getpid(), signal.SIGKILL)

    with ForkedChild(start_and_end) as parent:
        wait_until_dead(parent.receive())

    assert marker.exists()
