"""A program is forked only if its children will work, and they do not share the position in a file."""

import os
import socket
import sqlite3
import threading
from contextlib import closing

from ensemble_runtime.util.processes.fork_safety import ForkWatch


def test_thread_is_an_obstacle():
    watch = ForkWatch()
    done = threading.Event()
    thread = threading.Thread(target=done.wait)
    thread.start()
    try:
        assert "thread" in watch.find_obstacle()
    finally:
        done.set()
        thread.join()


def test_socket_and_database_are_obstacles(tmp_path, monkeypatch):
    monkeypatch.setattr("threadpoolctl.threadpool_info", list)  # other tests have loaded OpenMP into this process
    watch = ForkWatch()
    with socket.socket():
        assert "connection" in watch.find_obstacle()
    with closing(sqlite3.connect(tmp_path / "features.db")) as database:
        database.execute("create table features (x)")
        assert "connection" in watch.find_obstacle()
    with (tmp_path / "features.db").open("rb"), (tmp_path / "log").open("a"):
        assert watch.find_obstacle() is None


def test_reopened_file_has_a_position_of_its_own(tmp_path):
    (tmp_path / "table").write_bytes(b"abcdef")
    with (tmp_path / "table").open("rb", buffering=0) as parent:
        parent.seek(2)
        watch = ForkWatch()
        child = os.dup(parent.fileno())  # it shares the position, as after a fork
        watch.reopen_files()
        assert os.read(child, 2) == b"cd"
        assert parent.read(2) == b"cd"
        os.close(child)
