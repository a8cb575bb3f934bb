"""The unmodified KServe client, as a second independent implementation of the protocol."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.third_party import provide_kserve

PROGRAM = Path(__file__).parent / "kserve_client.py"


def run_client(*arguments: str) -> None:
    done = subprocess.run([provide_kserve(), PROGRAM, *arguments], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr


def test_kserve_client_over_http(served: Any) -> None:
    run_client("http", f"http://{served.url}")


def test_kserve_client_over_grpc(start: Callable[..., Any]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    start(serving={"grpcPort": port})
    run_client("grpc", f"127.0.0.1:{port}")
