"""Long messages over gRPC take their memory before they are sent; clients for whom there is none wait."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from tritonclient.grpc import InferenceServerClient, InferInput
from tritonclient.utils import InferenceServerException

from ensemble_runtime.gateway import request as inference
from ensemble_runtime.gateway.admission import BodyMemoryBudget
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports

CLIENTS, COLUMNS, ROWS = 12, 1 << 18, 6
MOST = 4 * 8 << 20
"""Bytes of bodies that `maxBodyMib: 8` leaves room for."""
Connect = Callable[[], InferenceServerClient]


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """What bodies have taken together, each time that one took more."""
    found = [0]

    class Watched(BodyMemoryBudget):
        def take(self, body: Any, size: int, *, small: bool = False) -> bool:
            got = super().take(body, size, small=small)
            found.append(self._taken)
            return got

        def free(self, body: Any, size: int) -> None:
            super().free(body, size)
            found.append(self._taken)

    monkeypatch.setattr(inference, "BodyMemoryBudget", Watched)
    return found


@pytest.fixture(params=["plain", "tls"])
def connect(request: pytest.FixtureRequest, start: Callable[..., Any], taken: list[int], tmp_path: Path) -> Connect:
    """A new client of a gateway."""
    (port,) = free_ports(1)
    serving: dict[str, Any] = {"grpcPort": port, "maxBodyMib": 8}
    secured: dict[str, Any] = {}
    if request.param == "tls":
        made, key = certificate(tmp_path / "tls", "server", "IP:127.0.0.1")
        serving["tls"] = {"certificateFile": str(made), "keyFile": str(key)}
        secured = {"ssl": True, "root_certificates": str(made)}
    tensors = [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}]
    served = start(tensors=tensors, members=["a"], serving=serving)
    served.pipeline.delays["a"] = 0.1
    address = f"127.0.0.1:{port}"
    credentials = grpc.ssl_channel_credentials(made.read_bytes()) if secured else None
    with grpc.secure_channel(address, credentials) if credentials else grpc.insecure_channel(address) as channel:
        grpc.channel_ready_future(channel).result(60)
    return partial(InferenceServerClient, address, **secured)


@pytest.mark.parametrize("coding", [None, "gzip"])
def test_all_are_answered_with_the_memory_of_a_few(connect: Connect, taken: list[int], coding: str | None) -> None:
    rows = np.random.default_rng(0).integers(0, 9, (ROWS, COLUMNS)).astype(np.float32)

    def ask(_: int) -> None:
        with connect() as client:
            given = InferInput("x", list(rows.shape), "FP32")
            given.set_data_from_numpy(rows)
            answer = client.infer("digits", [given], client_timeout=60, compression_algorithm=coding)
            np.testing.assert_array_equal(answer.as_numpy("y"), rows)

    with ThreadPoolExecutor(CLIENTS) as pool:
        [*pool.map(ask, range(CLIENTS))]
    assert 0 < max(taken) <= MOST + rows.nbytes + (10 << 20), "all that is there, and one more that goes on"


def test_clients_that_leave_or_are_refused_leave_nothing_behind(connect: Connect, taken: list[int]) -> None:
    rows = np.ones((ROWS, COLUMNS), np.float32)
    given = InferInput("x", list(rows.shape), "FP32")
    given.set_data_from_numpy(rows)
    for name, seconds in (("digits", 0.05), ("other", 60)):
        with connect() as client, pytest.raises(InferenceServerException, match=r"Deadline|other"):
            client.infer(name, [given], client_timeout=seconds)
    with connect() as client:
        client.infer("digits", [given], client_timeout=60)
        assert client.is_server_live()  # by then the call before has ended
        assert taken[-1] == 0
