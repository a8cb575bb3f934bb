"""A child process does not outlive its parent, however the parent ends."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

STARTED_IN_A_THREAD = """
import multiprocessing, os, signal, threading
from ensemble_runtime.util.processes.lifetime import die_with_spawner as die_with_starter

def child():
    die_with_starter()
    print("tied", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)

if __name__ == "__main__":
    process = multiprocessing.get_context("spawn").Process(target=child)
    thread = threading.Thread(target=process.start)
    thread.start()
    thread.join()
    process.join()
"""
FORKED = """
import os, signal
from ensemble_runtime.util.processes.lifetime import die_with_parent

parent = os.getpid()
if os.fork() == 0:
    die_with_parent(parent)
    print("tied", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
signal.pause()
"""


@pytest.mark.parametrize("script", [STARTED_IN_A_THREAD, FORKED], ids=["started in a thread", "forked"])
def test_stopped_child_dies_with_killed_parent(script: str, tmp_path) -> None:
    (tmp_path / "parent.py").write_text(script)
    parent = subprocess.Popen([sys.executable, tmp_path / "parent.py"], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    with parent:
        assert parent.stdout.readline() == "tied\n"
        parent.kill()
        assert parent.stdout.read() == "", "the pipe closes when both are gone"


LATE = """
import os, signal
from ensemble_runtime.util.processes.lifetime import die_with_parent

def give_up(*_):
    os.write(1, b"still there")
    os._exit(0)

parent = os.getpid()
if os.fork() == 0:
    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(10)
    os.read(0, 1)
    die_with_parent(parent)
    os.write(1, b"not terminated")
    os._exit(0)
print("forked", flush=True)
signal.pause()
"""


def test_child_exits_if_parent_is_already_dead(tmp_path) -> None:
    """This also holds while the parent is a zombie."""
    (tmp_path / "parent.py").write_text(LATE)
    parent = subprocess.Popen(
        [sys.executable, tmp_path / "parent.py"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert parent.stdin is not None and parent.stdout is not None
    with parent:
        assert parent.stdout.readline() == "forked\n"
        parent.kill()
        os.waitid(os.P_PID, parent.pid, os.WEXITED | os.WNOWAIT)
        parent.stdin.write("x")
        parent.stdin.flush()
        assert parent.stdout.read() == ""
