"""A shard's fast lane accepts only requests to the shard path with the ensemble's token."""

from __future__ import annotations

import pytest

from ensemble_runtime.server.cells.remote.wire import SHARD_INFER_PATH
from ensemble_runtime.server.gateway.http.headers import HeaderParser

PARSER = HeaderParser((SHARD_INFER_PATH,), 1000, b"Bearer word")


def head(*authorizations: str, target: str = SHARD_INFER_PATH) -> bytes:
    fields = [f"Authorization: {value}" for value in authorizations]
    lines = [f"POST {target} HTTP/1.1", "Host: shard", *fields, "Content-Length: 10", "", ""]
    return "\r\n".join(lines).encode()


def test_request_with_token_is_accepted() -> None:
    found = PARSER.parse(head("Bearer word"))
    assert found is not None and found.length == 10


@pytest.mark.parametrize(
    "raw",
    [head(), head("Bearer wor"), head("Bearer words"), head("bearer word"), head("word"),
     head("Bearer word", "Bearer word"),
     head("Bearer word", target="/v2/models/ensemble/infer")],
)  # fmt: skip
def test_request_without_exact_token_falls_back_to_aiohttp(raw: bytes) -> None:
    assert PARSER.parse(raw) is None
    assert PARSER.get_cached(raw) is None
