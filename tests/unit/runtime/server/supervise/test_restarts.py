"""The restart backoff of a process that keeps dying."""

from __future__ import annotations

import signal
import socket
import time

import pytest

from ensemble_runtime.server.supervise.listeners import Listeners
from ensemble_runtime.server.supervise.supervisor import Supervisor
from support.stepped_pipeline import arena_of, make_config


@pytest.mark.parametrize(
    ("role", "gateways", "longest"), [("combiner", 1, 1), ("gateway", 1, 1), ("gateway", 2, 30), ("0", 1, 30)]
)
def test_irreplaceable_process_restarts_quickly(
    role: str, gateways: int, longest: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 1000.0)
    with (
        arena_of(make_config(serving={"gateways": gateways})) as (arena, _),
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        supervisor = Supervisor(arena, {}, Listeners(listener), lambda *_: 0)
        arena.starting[0] = 0
        record = supervisor._records[role]
        record.started_at, record.early_exits = time.monotonic(), 20
        supervisor._handle_exit(role, signal.SIGKILL)
        assert record.due is not None
        assert longest / 2 < record.due - time.monotonic() <= longest
