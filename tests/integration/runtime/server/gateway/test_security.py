"""TLS, API keys, CORS and the separate metrics and web UI ports."""

from __future__ import annotations

import ssl
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import numpy as np
import pytest
import tritonclient.grpc as triton

from ensemble_runtime.server.gateway import server
from support.browser import Browser
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports

Start = Callable[..., Any]
ROW = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [1, 2, 3, 4]}]}
KEY, OTHER = "correct-horse-1", "battery-staple-2"


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "RELOAD_SECONDS", 0.02)


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    file = tmp_path / "keys"
    file.write_text(f"# clients\nalice={KEY}\nbob = {OTHER}\n")
    return file


def tls(folder: Path, name: str = "server") -> dict[str, str]:
    """Write a new certificate to fixed paths and return the `serving.tls` value."""
    made, key = certificate(folder, name, "IP:127.0.0.1")
    return {"certificateFile": str(made), "keyFile": str(key)}


def until(so: Callable[[], bool]) -> None:
    limit = time.monotonic() + 20
    while not so():
        assert time.monotonic() < limit
        time.sleep(0.01)


def bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"}


def test_inference_requires_api_key(start: Start, keys: Path, lane: str) -> None:
    served = start(serving={"apiKeys": {"file": str(keys)}})
    for refused in (served.post_json(ROW, lane), served.post_json(ROW, lane, **bearer("guess"))):
        assert refused.status == 401 and refused.headers["www-authenticate"] == "Bearer"
        assert "Authorization: Bearer KEY" in refused.json["error"] and "guess" not in refused.json["error"]
    assert served.post_json(ROW, lane, **bearer(KEY)).status == 200
    assert served.post_json(ROW, lane, Authorization=f"bearer  {OTHER}").status == 200


def test_only_probes_work_without_api_key(start: Start, keys: Path) -> None:
    served = start(serving={"apiKeys": {"file": str(keys)}})
    closed = ("/v2", "/v2/models/digits", "/v2/models/digits/stats", "/v2/ensemble/status", "/metrics", "/nowhere")
    assert {served.get(path).status for path in closed} == {401}
    assert {served.get(path).status for path in ("/v2/health/live", "/v2/health/ready", "/v2/models/digits/ready")} == {
        200
    }


def test_metrics_count_requests_per_client(start: Start, keys: Path, lane: str) -> None:
    served = start(serving={"apiKeys": {"file": str(keys)}})
    for _ in range(3):
        served.post_json(ROW, lane, **bearer(KEY))
    reported = served.exchange(
        f"GET /metrics HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {OTHER}\r\n\r\n".encode()
    ).body.decode()
    assert 'ensemble_client_requests_total{client="alice"} 3.0' in reported
    assert 'ensemble_client_pending_requests{client="alice"} 0.0' in reported
    assert KEY not in reported


def test_concurrency_limit_applies_per_client(start: Start, keys: Path, lane: str) -> None:
    served = start(serving={"apiKeys": {"file": str(keys), "maxRequests": 2}})
    served.pipeline.held.add("a")
    with ThreadPoolExecutor(3) as pool:
        admitted = [pool.submit(served.post_json, ROW, lane, **bearer(KEY)) for _ in range(2)]
        assert served.wait_for_leases(2)
        crowded = served.post_json(ROW, lane, **bearer(KEY))
        admitted.append(pool.submit(served.post_json, ROW, lane, **bearer(OTHER)))
        assert served.wait_for_leases(3)
        served.pipeline.held.clear()
    assert crowded.status == 429 and crowded.headers["retry-after"] == "1"
    assert "alice" in crowded.json["error"] and "maxRequests" in crowded.json["error"]
    assert [response.result().status for response in admitted] == [200] * 3
    assert served.post_json(ROW, lane, **bearer(KEY)).status == 200


def test_api_keys_reload_and_invalid_file_is_ignored(
    start: Start, keys: Path, lane: str, caplog: pytest.LogCaptureFixture
) -> None:
    served = start(serving={"apiKeys": {"file": str(keys)}})
    assert served.post_json(ROW, lane, **bearer(KEY)).status == 200
    invalid = keys.with_name("invalid")
    invalid.write_text("alice=\n")
    invalid.replace(keys)  # a write in place would show an empty file first, which revokes all keys
    until(lambda: "cannot reload the API keys" in caplog.text)
    assert served.post_json(ROW, lane, **bearer(KEY)).status == 200
    keys.write_text("carol=a-new-key-of-hers\n")
    until(lambda: served.post_json(ROW, lane, **bearer("a-new-key-of-hers")).status == 200)
    assert served.post_json(ROW, lane, **bearer(KEY)).status == 401


def test_https_reuses_connection_and_renews_certificate(start: Start, tmp_path: Path) -> None:
    served = start(serving={"tls": tls(tmp_path / "tls", "first")})

    def curl(*options: str) -> str:
        url = f"https://{served.url}{served.path}"
        command = [
            "curl",
            "-sS",
            "--cacert",
            str(tmp_path / "tls/tls.crt"),
            *options,
            url,
            url,
            "-w",
            "%{http_code} %{num_connects}\n",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        return done.stdout

    row = '{"inputs":[{"name":"x","datatype":"FP32","shape":[1,4],"data":[1,2,3,4]}]}'
    for options in (("-d", row), ("-d", row, "-H", "Content-Encoding: identity")):  # either lane
        said = curl(*options)
        assert said.count('"data":[2.0,3.0,4.0,5.0]') == 2 and "200 0" in said, said
    before = ssl.get_server_certificate(served.address)
    tls(tmp_path / "tls", "second")
    until(lambda: ssl.get_server_certificate(served.address) != before)
    assert curl("-d", row).count("200") == 2


def test_https_carries_large_bodies(start: Start, tmp_path: Path) -> None:
    served = start(
        serving={"tls": tls(tmp_path / "tls", "x")},
        tensors=[{"name": "x", "datatype": "FP32", "shape": [65536]}],
    )
    context = ssl.create_default_context(cafile=str(tmp_path / "tls/tls.crt"))
    import tritonclient.http as client

    rows = np.random.default_rng(0).random((16, 65536), np.float32)
    tensor = client.InferInput("x", list(rows.shape), "FP32")
    tensor.set_data_from_numpy(rows)
    with client.InferenceServerClient(served.url, ssl=True, ssl_context_factory=lambda: context) as triton_http:
        np.testing.assert_allclose(triton_http.infer("digits", [tensor]).as_numpy("y"), rows + 1, rtol=1e-6)


def test_grpc_uses_same_certificate_and_api_keys(start: Start, keys: Path, tmp_path: Path) -> None:
    (port,), files = free_ports(1), tls(tmp_path / "tls", "x")
    served = start(serving={"grpcPort": port, "tls": files, "apiKeys": {"file": str(keys)}})
    ssl.get_server_certificate(served.address)  # gRPC starts before HTTPS
    tensor = triton.InferInput("x", [1, 4], "FP32")
    tensor.set_data_from_numpy(np.ones((1, 4), np.float32))
    with triton.InferenceServerClient(
        f"127.0.0.1:{port}", ssl=True, root_certificates=files["certificateFile"]
    ) as client:
        assert client.is_server_ready()
        assert client.infer("digits", [tensor], headers={"authorization": f"Bearer {KEY}"}).as_numpy("y").shape == (
            1,
            4,
        )
        with pytest.raises(triton.InferenceServerException, match="Bearer") as refused:
            client.infer("digits", [tensor])
        assert refused.value.status() == "StatusCode.UNAUTHENTICATED"
    tls(tmp_path / "tls", "renewed")

    def renewed() -> bool:
        try:
            with triton.InferenceServerClient(
                f"127.0.0.1:{port}", ssl=True, root_certificates=files["certificateFile"]
            ) as client:
                return bool(client.is_server_live())
        except triton.InferenceServerException:
            return False

    until(renewed)


def test_metrics_and_ui_use_separate_ports(start: Start, keys: Path) -> None:
    metrics, people = free_ports(2)
    served = start(serving={"metricsPort": metrics, "pagePort": people, "apiKeys": {"file": str(keys)}})
    assert served.get("/v2/health/ready").status == 200  # the extra ports start before the main one
    with urlopen(f"http://127.0.0.1:{metrics}/metrics", timeout=20) as response:
        assert b"ensemble_ready" in response.read()
    with urlopen(f"http://127.0.0.1:{metrics}/v2/health/ready", timeout=20) as response:
        assert response.status == 200
    requested = f"GET %s HTTP/1.1\r\nHost: h\r\nAccept: text/html\r\nAuthorization: Bearer {KEY}\r\n\r\n"
    assert f"port {metrics}" in served.exchange((requested % "/metrics").encode()).json["error"]
    assert f"port {people}" in served.exchange((requested % "/v2/ensemble/status").encode()).json["error"]
    assert "application/json" in served.exchange((requested % "/").encode()).headers["content-type"]


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://other.example", "Content_Type": "text/plain"}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": "https://app.example"}, 200),
        ({"Origin": "https://own.example", "Host": "own.example"}, 200),
        ({"Origin": "https://proxy.example", "Sec_Fetch_Site": "same-origin"}, 200),
        ({"Origin": "http://proxy.example", "Content_Type": "application/json"}, 200),
    ],
)
def test_cross_site_post_without_preflight_is_forbidden(start: Start, headers: dict[str, str], status: int) -> None:
    assert start(serving={"allowedOrigins": ["https://app.example"]}).post_json(ROW, **headers).status == status


def test_preflight_allows_trace_headers(start: Start) -> None:
    served = start(serving={"allowedOrigins": ["*"]})
    headers = "Host: h\r\nOrigin: https://app.example\r\nAccess-Control-Request-Method: POST"
    response = served.exchange(f"OPTIONS {served.path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
    assert "traceparent" in response.headers["access-control-allow-headers"]


def test_unsupported_encoding_lists_the_supported_ones(served: Any) -> None:
    response = served.post_json(ROW, Content_Encoding="br")
    assert (response.status, response.headers["accept-encoding"]) == (415, "gzip, deflate")


def test_chunked_http_1_0_request_closes_the_connection(served: Any) -> None:
    with served.wire() as wire:
        wire.send(b"GET /v2 HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n")
        assert wire.receive() is not None and wire.receive() is None


@pytest.mark.browser
def test_ui_prompts_for_api_key(browser: Browser, start: Start, keys: Path) -> None:
    (people,) = free_ports(1)
    start(serving={"pagePort": people, "apiKeys": {"file": str(keys)}})
    browser.open(f"http://127.0.0.1:{people}/")
    assert "digits" not in browser.shows("API key required", "Sign in")
    enter = "document.getElementById('key').value = {!r}; document.querySelector('#door button').click()"
    browser.run(enter.format("guess"))
    browser.shows("unknown API key")
    browser.run(enter.format("gu\u201dess"))
    browser.shows("invalid API key", "Sign in")
    browser.run("sessionStorage.setItem('key /', '\u201cguess\u201d')")  # Release 0.10.0 has stored such a key.
    browser.open(f"http://127.0.0.1:{people}/")
    browser.shows("API key required", "Sign in")
    browser.run(enter.format(f" \u201c{KEY}\u201d"))
    assert "Sign in" not in browser.shows("✓ ready", "digits", "cpu-0")
    browser.run("document.querySelector('#try button.main').click()")
    browser.shows("Response time", where="#answer")


@pytest.mark.browser
def test_cors_allows_only_configured_origins(browser: Browser, start: Start, keys: Path) -> None:
    friend, stranger = start(), start()
    served = start(serving={"allowedOrigins": [f"http://{friend.url}"], "apiKeys": {"file": str(keys)}})
    ask = (
        f"fetch('http://{served.url}{served.path}', {{method: 'POST', headers: {{Authorization: 'Bearer {KEY}'}}, "
        """body: '{"inputs":[{"name":"x","datatype":"FP32","shape":[1,4],"data":[1,2,3,4]}]}'})"""
        ".then(a => a.json()).then(a => a.outputs[0].data.join(), error => 'refused')"
    )
    for page, expected in ((friend, "2,3,4,5"), (stranger, "refused")):
        browser.open(f"http://{page.url}/v2")
        browser.shows("triton" if "triton" in str(page.get("/v2").json) else "name")
        assert browser.run(ask) == expected
