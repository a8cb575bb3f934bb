"""Downloads from servers that are busy, lose connections or hide what they have; all of them on loopback."""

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
from ensemble_runtime.errors import ModelUnavailableError
from ensemble_runtime.storage import download
from ensemble_runtime.storage.cache import fetch
from ensemble_runtime.storage.download import describe_io_error, io_error_hint

CONTENT = bytes(range(256)) * 4096
SECRET = "Basic " + base64.b64encode(b"me:hidden").decode()


class Moody:
    """A server whose answers a test lists beforehand; then it sends the file.

    Attributes:
        moods: Of the next answers: a status with headers, or the number of bytes after which the connection breaks;
            below 0: before there is an answer.
        ranges: Whether it knows ranges.
        tag: Its version of the file.
        astray: How far from the byte that was asked for it sends the rest of it.
        asked: The headers of each request.
    """

    def __init__(self) -> None:
        self.moods: list[tuple[int, dict[str, str]] | int] = []
        self.ranges = True
        self.tag: str | None = '"one"'
        self.astray = 0
        self.asked: list[dict[str, str]] = []
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), self.handler())
        self.server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self.server.server_port}/model"

    def handler(self) -> type[BaseHTTPRequestHandler]:
        moody = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                moody.asked.append({name.lower(): value for name, value in self.headers.items()})
                mood = moody.moods.pop(0) if moody.moods else len(CONTENT)
                if isinstance(mood, int):
                    if mood >= 0:
                        moody.send(self, mood)
                else:
                    self.send_response(mood[0])
                    for name, value in mood[1].items():
                        self.send_header(name, value)
                    self.end_headers()

            def log_message(self, *_: object) -> None:
                """Quiet."""

        return Handler

    def send(self, request: BaseHTTPRequestHandler, most: int) -> None:
        wanted = request.headers.get("Range") if self.ranges else None
        first = int(wanted.removeprefix("bytes=").rstrip("-")) if wanted else 0
        first = first if request.headers.get("If-Range") in (None, self.tag) else 0
        request.send_response(206 if first else 200)
        if first:
            request.send_header("Content-Range", f"bytes {first + self.astray}-{len(CONTENT) - 1}/{len(CONTENT)}")
        if self.tag is not None:
            request.send_header("ETag", self.tag)
        request.send_header("Content-Length", str(len(CONTENT) - first))
        request.end_headers()
        request.wfile.write(CONTENT[first : first + most])


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Moody]:
    monkeypatch.setattr(download, "BACKOFF_SECONDS", (0.0, 0.0, 0.0))
    moody = Moody()
    threading.Thread(target=moody.server.serve_forever, args=(0.01,), daemon=True).start()
    yield moody
    moody.server.shutdown()
    moody.server.server_close()


@pytest.fixture
def get(tmp_path: Path) -> Callable[[str], bytes]:
    return lambda uri: fetch(ModelSource(uri=uri, format=ModelFormat.ONNX), tmp_path).path.read_bytes()


@pytest.mark.parametrize("status", [429, 503])
def test_a_busy_server_is_asked_again_when_it_says(
    server: Moody, get: Callable[[str], bytes], status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    paused: list[float] = []
    monkeypatch.setattr(download.time, "sleep", paused.append)
    date = formatdate(time() + 50, usegmt=True)
    server.moods = [(status, {"Retry-After": "7"}), (status, {"Retry-After": date}), (status, {"Retry-After": "soon"})]
    assert get(server.url) == CONTENT
    assert paused[0] == 7 and 40 < paused[1] <= 50 and paused[2] == 0


def test_a_server_that_stays_busy_or_asks_for_hours_is_given_up(server: Moody, get: Callable[[str], bytes]) -> None:
    server.moods = [(503, {})] * 9
    with pytest.raises(ModelUnavailableError, match="answers 503"):
        get(server.url)
    assert len(server.asked) == 4
    server.moods = [(503, {"Retry-After": "86400"})]
    with pytest.raises(ModelUnavailableError, match="answers 503 and asks to come back in 86400 s"):
        get(server.url)


@settings(deadline=None, max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(cuts=st.lists(st.integers(1, len(CONTENT)), max_size=6), ranges=st.booleans())
def test_a_file_is_whole_wherever_connections_break(server: Moody, cuts: list[int], ranges: bool) -> None:
    server.moods, server.ranges, server.asked = list(cuts), ranges, []
    found = hashlib.sha256()
    with download._open_http(server.url) as file:
        assert file.size == len(CONTENT)
        try:
            while block := file.read(100_000):
                found.update(block)
        except OSError as error:
            pytest.fail(f"{error!r}")
    # Without ranges the same part may be lost each time, and at some time that is the end.
    assert found.digest() == hashlib.sha256(CONTENT).digest() or not ranges
    assert all("range" in headers for headers in server.asked[1:])


def test_a_connection_that_breaks_before_an_answer_is_made_again(server: Moody, get: Callable[[str], bytes]) -> None:
    server.moods = [-1, -1, 1000, -1]
    assert get(server.url) == CONTENT
    server.moods = [-1] * 9
    with pytest.raises(ModelUnavailableError, match="Remote end closed connection without response"):
        get(server.url)


def test_a_part_that_was_not_asked_for_is_refused(server: Moody, get: Callable[[str], bytes]) -> None:
    server.moods, server.astray = [1000], 5
    with pytest.raises(ModelUnavailableError, match="asked from byte 1000 on, it sends 'bytes 1005-"):
        get(server.url)


def test_a_file_that_changes_on_the_way_is_told(server: Moody, get: Callable[[str], bytes]) -> None:
    server.moods = [1000]
    answer = server.send

    def change(request: Any, most: int) -> None:
        answer(request, most)
        server.tag = '"two"'

    server.send = change
    with pytest.raises(ModelUnavailableError, match="changed while it was fetched; try again"):
        get(server.url)


def test_without_a_version_a_broken_connection_is_the_end(server: Moody, get: Callable[[str], bytes]) -> None:
    server.moods, server.tag = [1000], None
    with pytest.raises(ModelUnavailableError, match=f"cut short at 1000 of {len(CONTENT)} bytes"):
        get(server.url)


def test_no_content_is_no_model(server: Moody, get: Callable[[str], bytes]) -> None:
    server.moods = [(204, {})]
    with pytest.raises(ModelUnavailableError, match="answers 204 No Content: there is no file"):
        get(server.url)


def test_a_redirect_to_the_same_host_keeps_the_credentials(server: Moody, get: Callable[[str], bytes]) -> None:
    address = server.url.replace("http://", "http://me:hidden@")
    server.moods = [(302, {"Location": "/there"}), (307, {"Location": server.url.replace("127.0.0.1", "localhost")})]
    assert get(address) == CONTENT
    assert [headers.get("authorization") for headers in server.asked] == [SECRET, SECRET, None]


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
def test_who_may_see_the_credentials(one: str, other: str, same: bool) -> None:
    assert download._is_same_origin(one, other) is same


@pytest.mark.parametrize("code", ["RepoNotFound", "GatedRepo"])
def test_what_hugging_face_hides_may_be_private(server: Moody, get: Callable[[str], bytes], code: str) -> None:
    server.moods = [(401, {"X-Error-Code": code})]
    with pytest.raises(ModelUnavailableError, match="private, or there is none of this name; use hf:// with a token"):
        get(server.url)


@pytest.mark.parametrize("name", ["RepositoryNotFoundError", "GatedRepoError"])
def test_the_same_of_its_own_addresses(name: str) -> None:
    """As huggingface_hub raises it: a missing file, because of an answer that says more."""
    error = FileNotFoundError("someone/model")
    error.__cause__ = type(name, (OSError,), {})()
    assert "private" in describe_io_error(error) and "set HF_TOKEN" in io_error_hint(error)
    assert "private" not in describe_io_error(FileNotFoundError("someone/model"))


def test_what_a_store_answers_is_told() -> None:
    """Errors of huggingface_hub carry the response, and no text of the system's."""
    error = OSError("403 Forbidden\nhttps://example.org/secret")
    error.response = SimpleNamespace(status_code=403)
    assert describe_io_error(error) == "the store answers 403"


def test_retries_and_redirects_do_not_log_secrets(
    server: Moody, get: Callable[[str], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    server.moods = [-1, (503, {}), (302, {"Location": "/there?token=hidden"}), 1000]
    assert get(server.url.replace("http://", "http://me:hidden@") + "?token=hidden") == CONTENT
    assert "trying again" in caplog.text and "hidden" not in caplog.text


def test_proxy_from_environment_is_used(
    server: Moody, get: Callable[[str], bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server is its own proxy, and recognises proxied requests by their credentials."""
    monkeypatch.setenv("http_proxy", server.url.removesuffix("/model").replace("http://", "http://me:hidden@"))
    monkeypatch.setenv("no_proxy", "localhost")
    server.moods = [(302, {"Location": server.url.replace("127.0.0.1", "localhost")})]
    assert get(server.url) == CONTENT
    assert [headers.get("proxy-authorization") for headers in server.asked] == [SECRET, None]
