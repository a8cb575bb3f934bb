"""A minimal HTTP/2 client for tests that need control over single frames."""

from __future__ import annotations

import socket
from collections.abc import Iterator

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
TIMEOUT = 20.0


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Build a frame."""
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


def grpc_message(message: bytes, size: int | None = None) -> bytes:
    """Prefix a message with gRPC's compression flag and its length, or with an announced `size`."""
    return b"\0" + (len(message) if size is None else size).to_bytes(4, "big") + message


def start_call(stream: int, method: str, **metadata: str) -> bytes:
    """Build the HEADERS frame of a call to the inference service. Values must be shorter than 127 bytes."""
    fields = {":method": "POST", ":scheme": "http", ":path": f"/inference.GRPCInferenceService/{method}"}
    fields |= {":authority": "here", "te": "trailers", "content-type": "application/grpc", **metadata}
    block = b"".join(b"\0" + b"".join(bytes((len(s),)) + s.encode() for s in field) for field in fields.items())
    return frame(HEADERS, 4, stream, block)


def connect(port: int) -> socket.socket:
    """Open a connection to a loopback port and send the preface."""
    client = socket.create_connection(("127.0.0.1", port), TIMEOUT)
    client.sendall(PREFACE + frame(SETTINGS, 0, 0))
    return client


def pop_frames(data: bytearray) -> Iterator[tuple[int, int, int, bytes]]:
    """Remove the complete frames from `data`, and yield the type, flags, stream and payload of each."""
    while len(data) >= 9 and len(data) >= (end := 9 + int.from_bytes(data[:3], "big")):
        parsed = data[3], data[4], int.from_bytes(data[5:9], "big"), bytes(data[9:end])
        del data[:end]
        yield parsed


def read_until(client: socket.socket, wanted: int) -> bytes:
    """Read up to a frame of the `wanted` type, and return the header blocks before it."""
    data, blocks = bytearray(), b""
    while chunk := client.recv(65_536):
        data += chunk
        for kind, _, _, payload in pop_frames(data):
            if kind == wanted:
                return blocks
            blocks += payload if kind == HEADERS else b""
    raise AssertionError(f"the connection closed without a frame of type {wanted}")
