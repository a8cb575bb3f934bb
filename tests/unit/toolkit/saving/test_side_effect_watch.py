"""`save` recognizes code that writes or sends something, and ignores what ordinary code does besides."""

from __future__ import annotations

import asyncio
import logging
import os
import queue
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from ensemblectl.saving.running.side_effects import SideEffectWatch


def observe(function):
    watch = SideEffectWatch()
    with watch.observe():
        function()
    return watch.effect


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()


@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection:
        connection.execute("create table orders (amount)")
        connection.execute("insert into orders values (1)")
        connection.commit()
        yield connection


def test_new_file_is_an_effect(tmp_path):
    assert "out.txt" in observe(lambda: (tmp_path / "out.txt").write_text("x"))


def test_temporary_file_that_is_moved_into_place_is_an_effect(tmp_path):
    def publish():
        descriptor, name = tempfile.mkstemp()
        os.close(descriptor)
        Path(name).replace(tmp_path / "result.json")

    assert "result.json" in observe(publish)


def test_log_that_was_opened_earlier_is_an_effect(tmp_path):
    with closing(logging.FileHandler(tmp_path / "audit.log")) as handler:
        assert "audit.log" in observe(lambda: handler.handle(logging.makeLogRecord({"msg": "approved"})))


def test_new_and_open_connections_are_effects(listener):
    assert "socket" in observe(lambda: socket.create_connection(listener).close())
    with socket.create_connection(listener) as connection:
        assert "socket" in observe(lambda: connection.sendall(b"x"))


def test_effect_in_a_new_thread_counts(listener):
    with socket.create_connection(listener) as connection:

        def send_in_thread():
            thread = threading.Thread(target=lambda: connection.sendall(b"x"))
            thread.start()
            thread.join()

        assert "socket" in observe(send_in_thread)


@pytest.mark.parametrize("starts_thread", [False, True])
def test_thread_that_does_not_work_for_the_call_has_no_effect(listener, tmp_path, starts_thread):
    is_due, is_sent = threading.Event(), threading.Event()

    def send_heartbeat():
        with socket.create_connection(listener) as connection:
            connection.sendall(b"alive")
        (tmp_path / "heartbeat.txt").write_text("alive")
        is_sent.set()

    def run_tracker():
        is_due.wait()
        if starts_thread:
            threading.Timer(0, send_heartbeat).start()
        else:
            send_heartbeat()

    def predict():
        pool.submit(is_due.set)
        assert is_sent.wait(60)

    threading.Thread(target=run_tracker).start()
    with ThreadPoolExecutor(1) as pool:
        assert observe(predict) is None


def test_effect_in_a_pool_that_is_already_running_counts(listener):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(len, "").result()
        assert "socket" in observe(lambda: pool.submit(socket.create_connection, listener).result().close())


def test_effect_of_a_consumer_that_is_already_running_counts(listener):
    alerts = queue.Queue()

    def send_alert():
        socket.create_connection(alerts.get()).close()
        alerts.task_done()

    def predict():
        alerts.put(listener)
        alerts.join()

    threading.Thread(target=send_alert).start()
    assert "socket" in observe(predict)


@pytest.mark.parametrize(
    ("names", "only_logs"), [(["calls.log"], True), (["rows.csv"], False), (["calls.log", "rows.csv"], False)]
)
def test_log_is_told_apart_from_other_files(tmp_path, names, only_logs):
    watch = SideEffectWatch()
    with closing(logging.FileHandler(tmp_path / "messages.txt")) as handler, watch.observe():
        handler.handle(logging.makeLogRecord({"msg": "called"}))
        for name in names:
            (tmp_path / name).write_text("x")
    assert watch.only_logs == only_logs
    assert names[-1] in watch.effect


def test_process_is_an_effect():
    assert "process" in observe(lambda: subprocess.run(["true"], check=True))


def test_database_counts_only_if_it_changes(database):
    assert observe(lambda: database.execute("select * from orders").fetchall()) is None
    assert "database" in observe(lambda: database.cursor().execute("insert into orders values (2)"))


def test_effect_before_an_exception_counts(tmp_path):
    watch = SideEffectWatch()
    with pytest.raises(ZeroDivisionError), watch.observe():
        _ = (tmp_path / "out.txt").write_text("x") / 0
    assert "out.txt" in watch.effect


def print_and_log():
    print("approved")
    sys.stderr.write("approved\n")
    logging.StreamHandler().handle(logging.makeLogRecord({"msg": "approved"}))


def use_temporary_files():
    with tempfile.NamedTemporaryFile("w") as file, tempfile.TemporaryDirectory() as folder:
        file.write("x")
        Path(folder, "frame.png").write_text("x")


def remove_scratch_file():
    Path("scratch.txt").write_text("x")
    Path("scratch.txt").unlink()


def fill_database_in_memory():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("create table features (value)")
        connection.execute("insert into features values (1)")


def run_event_loop():
    asyncio.run(asyncio.to_thread(len, ""))


def import_module_that_writes():
    Path("writes_at_import.py").write_text("open('cache.bin', 'w').close()")
    try:
        __import__("writes_at_import")
    finally:
        Path("writes_at_import.py").unlink()
        del sys.modules["writes_at_import"]


def count_physical_cores():
    from joblib.externals.loky.backend import context

    context.physical_cores_cache = None  # it then starts `lscpu`
    context.cpu_count(only_physical_cores=True)


@pytest.mark.parametrize(
    "function",
    [
        print_and_log,
        use_temporary_files,
        remove_scratch_file,
        fill_database_in_memory,
        run_event_loop,
        import_module_that_writes,
        count_physical_cores,
    ],
)
def test_ordinary_code_has_no_effect(function, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    assert observe(function) is None
