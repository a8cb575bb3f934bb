"""The addresses on which a runtime listens in single-stack and dual-stack pods."""

from __future__ import annotations

import socket

import pytest

from ensemble_runtime.config import Cell, Device, DeviceKind, Listen, Member, ModelSource, RuntimeConfig, TensorSpec
from ensemble_runtime.server.supervise.listeners import Listeners

needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="a kernel without IPv6")


def config(host: str) -> RuntimeConfig:
    tensor = TensorSpec(name="x", datatype="FP32", shape=(1,))
    return RuntimeConfig(
        name="e",
        members=(Member(name="a", model=ModelSource(uri="file:///a.onnx", format="ONNX")),),
        inputs=(tensor,),
        outputs=(tensor,),
        devices=(Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=1),),
        cells=(Cell(device="cpu0", member="a", batch_size=1),),
        listen=Listen(host=host, port=0),
    )


def reached(host: str) -> set[str]:
    """Return the loopback addresses that accept connections when listening on `host`."""
    found = set()
    with Listeners.of(config(host)).main as listener:
        port = listener.getsockname()[1]
        for address in ("127.0.0.1", "::1"):
            try:
                socket.create_connection((address, port), timeout=5).close()
            except OSError:
                continue
            found.add(address)
    return found


@needs_ipv6
def test_wildcard_listens_on_both_families() -> None:
    assert reached("::") == {"127.0.0.1", "::1"}


def test_wildcard_falls_back_to_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    assert reached("::") == {"127.0.0.1"}


def test_specific_address_listens_only_there() -> None:
    assert reached("127.0.0.1") == {"127.0.0.1"}


def test_connections_use_tcp_keepalive() -> None:
    """Otherwise a vanished client would keep its connection for an hour."""
    with (
        Listeners.of(config("127.0.0.1")).main as listener,
        socket.create_connection(listener.getsockname(), timeout=5),
    ):
        listener.setblocking(True)
        with listener.accept()[0] as accepted:
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60
