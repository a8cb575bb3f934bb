"""Benchmarks start our servers in the environment of a user, and wait for tuning as a user can."""

from __future__ import annotations

import importlib
import json
import os
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

ROOT = Path(__file__).parents[3]
VARIABLES = {"OMP_NUM_THREADS": "1", "OMP_WAIT_POLICY": "PASSIVE", "OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
PRINT_VARIABLES = "import os; print('variables', *os.environ)"


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The harness's module, in a process that has thread variables."""
    monkeypatch.syspath_prepend(ROOT)
    module = importlib.import_module("benchmarks.harness.servers")
    monkeypatch.setattr(module, "_TUNING_POLL_SECONDS", 0)
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    return module


@contextmanager
def serve_updates(updates: list[dict[str, Any]]) -> Iterator[str]:
    """Serve statistics with each of these update states in turn, and remove it from the list."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = json.dumps({"model_stats": [{"update": updates.pop(0)}]})
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body.encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize(("is_ours", "inherited"), [(True, set()), (False, set(VARIABLES))])
def test_only_peers_inherit_thread_variables(servers: ModuleType, is_ours: bool, inherited: set[str]) -> None:
    with closing(servers.Server(["-c", PRINT_VARIABLES], {"SETTING": "1"}, is_ours=is_ours)) as server:
        os.waitid(os.P_PID, server.pid, os.WEXITED | os.WNOWAIT)
        names = set(server.said("variables")[0].split())
    assert names & set(VARIABLES) == inherited
    assert "SETTING" in names


def test_hidden_thread_variables_return(servers: ModuleType) -> None:
    with servers.hide_thread_variables():
        assert not set(VARIABLES) & set(os.environ)
    assert VARIABLES.items() <= dict(os.environ).items()


def test_wait_ends_when_no_member_is_tuning(servers: ModuleType) -> None:
    updates = [{"tuning": ["a", "b"]}, {"tuning": ["b"]}, {}]
    with serve_updates(updates) as base:
        servers.wait_until_tuned(base)
    assert not updates


def test_wait_has_a_deadline(servers: ModuleType) -> None:
    with serve_updates([{"tuning": ["a"]}]) as base, pytest.raises(RuntimeError, match="still tuning"):
        servers.wait_until_tuned(base, patience=0)
