"""Behind nginx as it is, with the settings that people have, and clients as they are."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
import requests
import tritonclient.grpc
import tritonclient.http

from support.testbed.processes import Program, free_ports

PATIENCE = 20.0
SETTINGS = """
daemon off;
master_process off;
pid {folder}/pid;
error_log {folder}/errors info;
events {{}}
http {{
  access_log off;
  client_max_body_size 64m;
  client_body_temp_path {folder}/bodies;
  proxy_temp_path {folder}/answers;
  fastcgi_temp_path {folder}/fastcgi;
  uwsgi_temp_path {folder}/uwsgi;
  scgi_temp_path {folder}/scgi;
  upstream kept {{ server {http}; keepalive 4; }}
  upstream called {{ server 127.0.0.1:{grpc}; keepalive 4; }}
  server {{
    listen 127.0.0.1:{port};
    location / {{ proxy_pass http://{http}; }}
    location /kept/ {{ proxy_pass http://kept/; proxy_http_version 1.1; proxy_set_header Connection ""; }}
    location /unbuffered/ {{
      proxy_pass http://kept/; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_request_buffering off; proxy_buffering off;
    }}
  }}
  server {{ listen 127.0.0.1:{http2} http2; location / {{ grpc_pass grpc://called; }} }}
}}
"""


class Proxied:
    """A gateway and the nginx before it."""

    def __init__(self, served: Any, port: int, http2: int) -> None:
        self.served = served
        self.url = f"127.0.0.1:{port}"
        self.grpc = f"127.0.0.1:{http2}"


@pytest.fixture
def proxied(start: Callable[..., Any], tmp_path: Path) -> Iterator[Proxied]:
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None and os.environ.get("CI") != "true":
        pytest.skip("apt-get install nginx")
    assert program, "there is no nginx"
    port, http2, grpc = free_ports(3)
    served = start(serving={"grpcPort": grpc})
    settings = tmp_path / "nginx.conf"
    settings.write_text(SETTINGS.format(folder=tmp_path, http=served.url, grpc=grpc, port=port, http2=http2))
    nginx = Program("nginx", [program, "-c", settings, "-p", tmp_path], tmp_path / "log")
    nginx.start()
    try:
        nginx.wait_until((tmp_path / "pid").exists, "listening")
        yield Proxied(served, port, http2)
    finally:
        nginx.kill()


WAYS = pytest.mark.parametrize("way", ["", "/kept", "/unbuffered"], ids=["as installed", "kept alive", "unbuffered"])


def document(rows: int) -> dict[str, Any]:
    return {"inputs": [{"name": "x", "shape": [rows, 4], "datatype": "FP32", "data": [0.123456789] * 4 * rows}]}


@WAYS
def test_clients_that_keep_connections_are_answered(proxied: Proxied, way: str) -> None:
    """Sessions of `requests` and httpx, with bodies in memory, in a file of nginx's, and in chunks."""
    url = f"http://{proxied.url}{way}{proxied.served.path}"
    with requests.Session() as session, httpx.Client(timeout=PATIENCE) as client:
        for rows in (1, 64, 1, 64):
            whole = json.dumps(document(rows) | {"pad": " " * 20_000 * (rows > 1)}).encode()
            pieces = [whole[at : at + 5000] for at in range(0, len(whole), 5000)]
            for answer in (
                session.post(url, data=whole, timeout=PATIENCE),
                session.post(url, data=iter(pieces), timeout=PATIENCE),
                client.post(url, content=whole),
                client.post(url, content=iter(pieces)),
            ):
                assert answer.status_code == 200, answer.text
                assert answer.json()["outputs"][0]["shape"] == [rows, 4]


@WAYS
def test_tritons_client_is_answered_and_told_what_is_wrong(proxied: Proxied, way: str) -> None:
    rows = np.arange(16, dtype=np.float32).reshape(4, 4)
    given = tritonclient.http.InferInput("x", [4, 4], "FP32")
    given.set_data_from_numpy(rows)
    with tritonclient.http.InferenceServerClient(f"{proxied.url}{way}") as client:
        assert client.is_server_ready()
        for coding in (None, "gzip"):
            answer = client.infer("digits", [given], request_compression_algorithm=coding)
            np.testing.assert_array_equal(answer.as_numpy("y"), rows + 1)
        with pytest.raises(tritonclient.utils.InferenceServerException, match="unknown model 'other'"):
            client.infer("other", [given])


def test_grpc_goes_through(proxied: Proxied) -> None:
    rows = np.arange(16, dtype=np.float32).reshape(4, 4)
    given = tritonclient.grpc.InferInput("x", [4, 4], "FP32")
    given.set_data_from_numpy(rows)
    with tritonclient.grpc.InferenceServerClient(proxied.grpc) as client:
        for _ in range(5):
            answer = client.infer("digits", [given], client_timeout=PATIENCE)
            np.testing.assert_array_equal(answer.as_numpy("y"), rows + 1)
        with pytest.raises(tritonclient.utils.InferenceServerException, match="unknown model 'other'"):
            client.infer("other", [given], client_timeout=PATIENCE)


@WAYS
def test_a_client_that_leaves_gives_its_rows_back(proxied: Proxied, way: str) -> None:
    served = proxied.served
    served.pipeline.delays["a"] = 60
    with pytest.raises(requests.ReadTimeout):
        requests.post(f"http://{proxied.url}{way}{served.path}", json=document(1), timeout=0.3)
    assert served.idle() and len(served.pipeline.seen) == 1
