"""HTTP downloads from loopback servers that are overloaded, drop connections, or redirect."""

from __future__ import annotations

import base64
import hashlib
import threading
from collections.abc import Callable, Iterator
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from time import time
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ensemble_runtime.config import ModelFormat, ModelSource
from ensemble_runtime.data.storage import download
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.data.storage.download import describe_io_error, io_error_hint
from ensemble_runtime.errors import ModelUnavailableError

CONTENT = bytes(range(256)) * 4096
SECRET = "Basic " + base64.b64encode(b"me:hidden").decode()


class ScriptedServer:
    """A server that sends scripted responses, and then the file.

    Attributes:
        script: The next responses: a status with headers, or the number of bytes after which the connection breaks
            (negative: before the response).
        ranges: Whether it supports range requests.
        tag: The file's ETag.
        range_offset: The error that it adds to the start of Content-Range.
        requests: The headers of each request.
    """

    def __init__(self) -> None:
        self.script: list[tuple[int, dict[str, str]] | int] = []
        self.ranges = True
        self.tag: str | None = '"one"'
        self.range_offset = 0
        self.requests: list[dict[str, str]] = []
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), self.handler())
        self.server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self.server.server_port}/model"

    def handler(self) -> type[BaseHTTPRequestHandler]:
        scripted = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                scripted.requests.append({name.lower(): value for name, value in self.headers.items()})
                step = scripted.script.pop(0) if scripted.script else len(CONTENT)
                if isinstance(step, int):
                    if step >= 0:
                        scripted.send(self, step)
                else:
                    self.send_response(step[0])
                    for name, value in step[1].items():
                        self.send_header(name, value)
                    self.end_headers()

            def log_message(self, *_: object) -> None:
                """Suppress the access log."""

        return Handler

    def send(self, request: BaseHTTPRequestHandler, most: int) -> None:
        wanted = request.headers.get("Range") if self.ranges else None
        first = int(wanted.removeprefix("bytes=").rstrip("-")) if wanted else 0
        first = first if request.headers.get("If-Range") in (None, self.tag) else 0
        request.send_response(206 if first else 200)
        if first:
            request.send_header("Content-Range", f"bytes {first + self.range_offset}-{len(CONTENT) - 1}/{len(CONTENT)}")
        if self.tag is not None:
            request.send_header("ETag", self.tag)
        request.send_header("Content-Length", str(len(CONTENT) - first))
        request.end_headers()
        request.wfile.write(CONTENT[first : first + most])


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedServer]:
    monkeypatch.setattr(download, "BACKOFF_SECONDS", (0.0, 0.0, 0.0))
    scripted = ScriptedServer()
    threading.Thread(target=scripted.server.serve_forever, args=(0.01,), daemon=True).start()
    yield scripted
    scripted.server.shutdown()
    scripted.server.server_close()


@pytest.fixture
def get(tmp_path: Path) -> Callable[[str], bytes]:
    return lambda uri: fetch(ModelSource(uri=uri, format=ModelFormat.ONNX), tmp_path).path.read_bytes()


@pytest.mark.parametrize("status", [429, 503])
def test_retry_after_is_honoured(
    server: ScriptedServer, get: Callable[[str], bytes], status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    paused: list[float] = []
    monkeypatch.setattr(download.time, "sleep", paused.append)
    date = formatdate(time() + 50, usegmt=True)
    server.script = [(status, {"Retry-After": "7"}), (status, {"Retry-After": date}), (status, {"Retry-After": "soon"})]
    assert get(server.url) == CONTENT
    assert paused[0] == 7 and 40 < paused[1] <= 50 and paused[2] == 0


def test_download_fails_after_last_retry_or_long_retry_after(
    server: ScriptedServer, get: Callable[[str], bytes]
) -> None:
    server.script = [(503, {})] * 9
    with pytest.raises(ModelUnavailableError, match="returned 503"):
        get(server.url)
    assert len(server.requests) == 4
    server.script = [(503, {"Retry-After": "86400"})]
    with pytest.raises(ModelUnavailableError, match="503 with a Retry-After of 86400 s"):
        get(server.url)


@settings(deadline=None, max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(cuts=st.lists(st.integers(1, len(CONTENT)), max_size=6), ranges=st.booleans())
def test_download_resumes_after_any_disconnect(server: ScriptedServer, cuts: list[int], ranges: bool) -> None:
    server.script, server.ranges, server.requests = list(cuts), ranges, []
    found = hashlib.sha256()
    with download.open_http(server.url) as file:
        assert file.size == len(CONTENT)
        try:
            while block := file.read(100_000):
                found.update(block)
        except OSError as error:
            pytest.fail(f"{error!r}")
    # Without range support every attempt may break at the same point, until the retries run out.
    assert found.digest() == hashlib.sha256(CONTENT).digest() or not ranges
    assert all("range" in headers for headers in server.requests[1:])


def test_disconnect_before_response_is_retried(server: ScriptedServer, get: Callable[[str], bytes]) -> None:
    server.script = [-1, -1, 1000, -1]
    assert get(server.url) == CONTENT
    server.script = [-1] * 9
    with pytest.raises(ModelUnavailableError, match="Remote end closed connection without response"):
        get(server.url)


def test_wrong_content_range_is_rejected(server: ScriptedServer, get: Callable[[str], bytes]) -> None:
    server.script, server.range_offset = [1000], 5
    with pytest.raises(ModelUnavailableError, match="from byte 1000, got 'bytes 1005-"):
        get(server.url)


def test_file_changed_during_download_is_rejected(server: ScriptedServer, get: Callable[[str], bytes]) -> None:
    server.script = [1000]
    send = server.send

    def change(request: Any, most: int) -> None:
        send(request, most)
        server.tag = '"two"'

    server.send = change
    with pytest.raises(ModelUnavailableError, match="changed during the download; try again"):
        get(server.url)


def test_download_without_validator_is_not_resumed(server: ScriptedServer, get: Callable[[str], bytes]) -> None:
    server.script, server.tag = [1000], None
    with pytest.raises(ModelUnavailableError, match=f"truncated at 1000 of {len(CONTENT)} bytes"):
        get(server.url)


def test_status_204_is_rejected(server: ScriptedServer, get: Callable[[str], bytes]) -> None:
    server.script = [(204, {})]
    with pytest.raises(ModelUnavailableError, match="204 No Content: the response has no file"):
        get(server.url)


def test_a_redirect_to_the_same_host_keeps_the_credentials(server: ScriptedServer, get: Callable[[str], bytes]) -> None:
    address = server.url.replace("http://", "http://me:hidden@")
    server.script = [(302, {"Location": "/there"}), (307, {"Location": server.url.replace("127.0.0.1", "localhost")})]
    assert get(address) == CONTENT
    assert [headers.get("authorization") for headers in server.requests] == [SECRET, SECRET, None]


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("http://a/x", "http://a:80/y", True),
        ("http://a/x", "https://a/y", True),
        ("https://a/x", "http://a/y", False),
        ("http://a:8000/x", "http://a:8001/y", False),
        ("http://a:8000/x", "https://a/y", False),
        ("http://a/x", "http://a.b/y", False),
    ],
)
def test_credentials_follow_only_same_origin_redirects(one: str, other: str, same: bool) -> None:
    assert download._is_same_origin(one, other) is same


@pytest.mark.parametrize("code", ["RepoNotFound", "GatedRepo"])
def test_hugging_face_error_code_suggests_token(server: ScriptedServer, get: Callable[[str], bytes], code: str) -> None:
    server.script = [(401, {"X-Error-Code": code})]
    with pytest.raises(ModelUnavailableError, match="private, or does not exist; use hf:// with a token"):
        get(server.url)


@pytest.mark.parametrize("name", ["RepositoryNotFoundError", "GatedRepoError"])
def test_hugging_face_hub_exception_suggests_token(name: str) -> None:
    """huggingface_hub raises FileNotFoundError with a more specific cause."""
    error = FileNotFoundError("someone/model")
    error.__cause__ = type(name, (OSError,), {})()
    assert "private" in describe_io_error(error) and "set HF_TOKEN" in io_error_hint(error)
    assert "private" not in describe_io_error(FileNotFoundError("someone/model"))


def test_store_error_reports_status_without_url() -> None:
    """Errors of huggingface_hub carry the response, and no strerror."""
    error = OSError("403 Forbidden\nhttps://example.org/secret")
    error.response = SimpleNamespace(status_code=403)
    assert describe_io_error(error) == "the object store returned 403"


def test_retries_and_redirects_do_not_log_secrets(
    server: ScriptedServer, get: Callable[[str], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    server.script = [-1, (503, {}), (302, {"Location": "/there?token=hidden"}), 1000]
    assert get(server.url.replace("http://", "http://me:hidden@") + "?token=hidden") == CONTENT
    assert "retrying" in caplog.text and "hidden" not in caplog.text


def test_proxy_from_environment_is_used(
    server: ScriptedServer, get: Callable[[str], bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server is its own proxy, and recognises proxied requests by their credentials."""
    monkeypatch.setenv("http_proxy", server.url.removesuffix("/model").replace("http://", "http://me:hidden@"))
    monkeypatch.setenv("no_proxy", "localhost")
    server.script = [(302, {"Location": server.url.replace("127.0.0.1", "localhost")})]
    assert get(server.url) == CONTENT
    assert [headers.get("proxy-authorization") for headers in server.requests] == [SECRET, None]
