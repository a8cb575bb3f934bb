"""The gateway behind nginx, with common proxy settings and unmodified clients."""

from __future__ import annotations

import http.client
import json
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
import requests
import tritonclient.grpc
import tritonclient.http

from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.load_generator import LoadOptions, generate_load
from ensemblectl.clients.gateway.server import discover_model
from support.load_clock import use_response_clock
from support.testbed.processes import Program, free_ports, wait_for

pytestmark = pytest.mark.proxy

TIMEOUT = 20.0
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
  # A filter of the body makes nginx drop the Content-Length. It also closes each connection after three requests.
  server {{
    listen 127.0.0.1:{chunking}; ssi on; ssi_types *; keepalive_requests 3;
    location / {{ proxy_pass http://{http}; }}
  }}
  server {{
    listen 127.0.0.1:{closing}; ssi on; ssi_types *; chunked_transfer_encoding off;
    location / {{ proxy_pass http://{http}; }}
  }}
  server {{ listen 127.0.0.1:{http2} http2; location / {{ grpc_pass grpc://called; }} }}
}}
"""


class Proxied:
    """A gateway and the addresses of its nginx proxy."""

    def __init__(self, served: Any, port: int, http2: int, chunking: int, closing: int) -> None:
        self.served = served
        self.url = f"127.0.0.1:{port}"
        self.grpc = f"127.0.0.1:{http2}"
        self.without_length = {"chunked": f"http://127.0.0.1:{chunking}", None: f"http://127.0.0.1:{closing}"}
        """The URLs whose responses have no Content-Length, by their Transfer-Encoding."""


@pytest.fixture
def proxied(start: Callable[..., Any], tmp_path: Path) -> Iterator[Proxied]:
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None and os.environ.get("CI") != "true":
        pytest.skip("apt-get install nginx")
    assert program, "there is no nginx"
    port, http2, grpc, chunking, closing = free_ports(5)
    served = start(serving={"grpcPort": grpc})
    settings = tmp_path / "nginx.conf"
    settings.write_text(
        SETTINGS.format(
            folder=tmp_path, http=served.url, grpc=grpc, port=port, http2=http2, chunking=chunking, closing=closing
        )
    )
    nginx = Program("nginx", [program, "-c", settings, "-p", tmp_path], tmp_path / "log")
    nginx.start()
    try:
        nginx.wait_until((tmp_path / "pid").exists, "listening")
        yield Proxied(served, port, http2, chunking, closing)
    finally:
        nginx.kill()


PROXY_MODES = pytest.mark.parametrize(
    "way", ["", "/kept", "/unbuffered"], ids=["as installed", "kept alive", "unbuffered"]
)


def document(rows: int) -> dict[str, Any]:
    return {"inputs": [{"name": "x", "shape": [rows, 4], "datatype": "FP32", "data": [0.123456789] * 4 * rows}]}


@PROXY_MODES
def test_keep_alive_clients_work_through_nginx(proxied: Proxied, way: str) -> None:
    """Uses `requests` and httpx, with bodies that nginx buffers in memory or on disk, and chunked bodies."""
    url = f"http://{proxied.url}{way}{proxied.served.path}"
    with requests.Session() as session, httpx.Client(timeout=TIMEOUT) as client:
        for rows in (1, 64, 1, 64):
            whole = json.dumps(document(rows) | {"pad": " " * 20_000 * (rows > 1)}).encode()
            pieces = [whole[at : at + 5000] for at in range(0, len(whole), 5000)]
            for response in (
                session.post(url, data=whole, timeout=TIMEOUT),
                session.post(url, data=iter(pieces), timeout=TIMEOUT),
                client.post(url, content=whole),
                client.post(url, content=iter(pieces)),
            ):
                assert response.status_code == 200, response.text
                assert response.json()["outputs"][0]["shape"] == [rows, 4]


@PROXY_MODES
def test_tritonclient_works_through_nginx(proxied: Proxied, way: str) -> None:
    rows = np.arange(16, dtype=np.float32).reshape(4, 4)
    given = tritonclient.http.InferInput("x", [4, 4], "FP32")
    given.set_data_from_numpy(rows)
    with tritonclient.http.InferenceServerClient(f"{proxied.url}{way}") as client:
        assert client.is_server_ready()
        for coding in (None, "gzip"):
            response = client.infer("digits", [given], request_compression_algorithm=coding)
            np.testing.assert_array_equal(response.as_numpy("y"), rows + 1)
        with pytest.raises(tritonclient.utils.InferenceServerException, match="unknown model 'other'"):
            client.infer("other", [given])


@pytest.mark.parametrize("encoding", ["chunked", None])
def test_predict_and_bench_read_responses_without_a_length(
    proxied: Proxied, encoding: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = proxied.without_length[encoding]
    headers = requests.post(url + proxied.served.path, json=document(1), timeout=TIMEOUT).headers
    assert "Content-Length" not in headers
    assert headers.get("Transfer-Encoding") == encoding
    server = discover_model(url)
    rows = np.arange(400, dtype=np.float32).reshape(100, 4)

    result = predict(server, {"x": rows}, rows_per_request=4, parameters={})
    use_response_clock(monkeypatch)
    load = generate_load(server, LoadOptions(connections=1, rows=1, seconds=1))

    np.testing.assert_array_equal(result.outputs["y"], rows + 1)
    assert load.requests > 0


def test_grpc_works_through_nginx(proxied: Proxied) -> None:
    rows = np.arange(16, dtype=np.float32).reshape(4, 4)
    given = tritonclient.grpc.InferInput("x", [4, 4], "FP32")
    given.set_data_from_numpy(rows)
    with tritonclient.grpc.InferenceServerClient(proxied.grpc) as client:
        for _ in range(5):
            response = client.infer("digits", [given], client_timeout=TIMEOUT)
            np.testing.assert_array_equal(response.as_numpy("y"), rows + 1)
        with pytest.raises(tritonclient.utils.InferenceServerException, match="unknown model 'other'"):
            client.infer("other", [given], client_timeout=TIMEOUT)


@PROXY_MODES
def test_disconnect_through_nginx_frees_rows(proxied: Proxied, way: str) -> None:
    served = proxied.served
    served.pipeline.delays["a"] = 60
    with closing(http.client.HTTPConnection(proxied.url, timeout=TIMEOUT)) as client:
        client.request("POST", f"{way}{served.path}", json.dumps(document(1)), {"Content-Type": "application/json"})
        wait_for(lambda: served.pipeline.seen, "the request reaches the pipeline")
    assert served.idle() and len(served.pipeline.seen) == 1
