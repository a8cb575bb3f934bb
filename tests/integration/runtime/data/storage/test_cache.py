"""Fetching from files, a real HTTP server on loopback, and fsspec."""

from __future__ import annotations

import base64
import hashlib
import json
import multiprocessing
import os
import socket
import subprocess
import sys
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import fsspec
import pytest

from ensemble_runtime.config import ModelFormat, ModelSource
from ensemble_runtime.data.storage import cache as storage
from ensemble_runtime.data.storage import download
from ensemble_runtime.data.storage.cache import fetch, verified_path
from ensemble_runtime.data.storage.download import redact_uri
from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError

CONTENT = b"model bytes " * 200_000  # more than one block
DIGEST = hashlib.sha256(CONTENT).hexdigest()
OTHER = "0" * 64


class Handler(BaseHTTPRequestHandler):
    """Serves /model, and routes that fail in various ways."""

    def do_GET(self):
        self.server.requests[self.path] += 1
        route = self.path.split("?")[0]
        if route in ("/model", "/slowly"):
            self.respond(200, {"Content-Length": len(CONTENT)}, CONTENT)
        elif route == "/unsized":
            self.respond(200, {}, CONTENT)
        elif route == "/cut":
            self.respond(200, {"Content-Length": len(CONTENT)}, CONTENT[:1000])
        elif route == "/moved":
            self.respond(302, {"Location": "/model"})
        elif route == "/in-circles":
            self.respond(302, {"Location": "/in-circles"})
        elif route == "/to-a-file":
            self.respond(302, {"Location": "file:///etc/hostname"})
        elif route == "/elsewhere":
            self.respond(302, {"Location": f"http://localhost:{self.server.server_port}/open"})
        elif route == "/open":
            leaked = "Authorization" in self.headers
            self.respond(500 if leaked else 200, {"Content-Length": len(CONTENT)}, CONTENT)
        elif route == "/private":
            wanted = "Basic " + base64.b64encode(b"me:p@ss").decode()
            allowed = self.headers.get("Authorization") == wanted
            self.respond(200 if allowed else 401, {"Content-Length": len(CONTENT)}, CONTENT)
        elif route == "/silent":
            self.rfile.read()  # until the client gives up
        else:
            self.respond(404, {"Content-Length": 0})

    def respond(self, status, headers, body=b""):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listening:
        listening.daemon_threads = True
        listening.block_on_close = False
        listening.requests = Counter()
        threading.Thread(target=listening.serve_forever, args=(0.01,), daemon=True).start()
        yield listening
        listening.shutdown()


@pytest.fixture
def url(server):
    def make(path, credentials=""):
        return f"http://{credentials}127.0.0.1:{server.server_port}{path}"

    return make


@pytest.fixture
def cache(tmp_path):
    return tmp_path / "cache"


def source(uri, sha256=None):
    return ModelSource(uri=uri, format=ModelFormat.ONNX, sha256=sha256)


def files_in(folder):
    return sorted(file for file in folder.rglob("*") if file.is_file() and file.suffix != ".lock")


def test_local_file_is_used_in_place(tmp_path, cache):
    file = tmp_path / "a model.onnx"
    file.write_bytes(CONTENT)
    found = fetch(source(file.as_uri(), DIGEST), cache)
    assert (found.path, found.sha256, found.size) == (file, DIGEST, len(CONTENT))
    assert not cache.exists()
    file.write_bytes(CONTENT + b"!")
    with pytest.raises(DigestMismatchError) as caught:
        fetch(source(file.as_uri(), DIGEST), cache)
    assert DIGEST in str(caught.value)
    assert hashlib.sha256(CONTENT + b"!").hexdigest() in str(caught.value)


@pytest.fixture
def in_place(tmp_path, cache):
    """A fetched local file, and its path."""
    path = tmp_path / "m.onnx"
    path.write_bytes(CONTENT)
    return fetch(ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX), cache), path


def test_unchanged_local_file_is_not_hashed_again(in_place, monkeypatch):
    model, path = in_place
    monkeypatch.setattr(hashlib, "file_digest", None)
    assert verified_path(model) == path


@pytest.mark.parametrize("way", ["written in place", "renamed over it", "as long and as old"])
def test_overwritten_local_file_is_rejected(in_place, way):
    model, path = in_place
    other = CONTENT[:-1] + b"?"
    if way == "renamed over it":
        path.with_name("new").write_bytes(other)
        path.with_name("new").rename(path)
    else:
        before = path.stat()
        path.write_bytes(other)
        if way == "as long and as old":
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(DigestMismatchError) as caught:
        verified_path(model)
    for part in (str(path), DIGEST, hashlib.sha256(other).hexdigest()):
        assert part in str(caught.value)


def test_rewritten_local_file_with_same_content_is_accepted(in_place):
    model, path = in_place
    path.write_bytes(b"something else")
    path.write_bytes(CONTENT)
    assert verified_path(model) == path


def test_deleted_local_file_is_reported(in_place):
    model, path = in_place
    path.unlink()
    with pytest.raises(ModelUnavailableError, match="existed at startup"):
        verified_path(model)


def test_relative_path_uses_working_directory(tmp_path, cache, monkeypatch):
    (tmp_path / "m.onnx").write_bytes(CONTENT)
    monkeypatch.chdir(tmp_path)
    assert fetch(source("file://./m.onnx"), cache).path == tmp_path / "m.onnx"


def test_invalid_local_paths_are_rejected(tmp_path, cache):
    for uri, message in {
        (tmp_path / "none.onnx").as_uri(): "No such file",
        tmp_path.as_uri(): "directory",
        "file:///dev/zero": "not a regular file",
        "file://models/m.onnx": "expected file:///absolute/path or file://./relative/path",
    }.items():
        with pytest.raises(ModelUnavailableError, match=message):
            fetch(source(uri), cache)


def test_a_pinned_file_is_fetched_once_and_hashed_each_time(server, url, cache):
    pinned = source(url("/model"), DIGEST)
    first, second = fetch(pinned, cache), fetch(pinned, cache)
    assert first == second
    assert first.path == cache / "sha256" / DIGEST[:2] / DIGEST[2:]
    assert first.path.read_bytes() == CONTENT
    assert server.requests["/model"] == 1
    first.path.write_bytes(b"damaged")
    assert fetch(pinned, cache).path.read_bytes() == CONTENT
    assert server.requests["/model"] == 2


def test_unpinned_file_is_fetched_each_time_and_stored_once(server, url, cache):
    assert fetch(source(url("/model")), cache).sha256 == DIGEST
    fetch(source(url("/model")), cache)
    assert server.requests["/model"] == 2
    assert files_in(cache) == [cache / "sha256" / DIGEST[:2] / DIGEST[2:]]


def test_a_wrong_digest_leaves_nothing_in_the_cache(url, cache):
    with pytest.raises(DigestMismatchError, match=f"its sha256 is {DIGEST}, the manifest pins {OTHER}"):
        fetch(source(url("/model"), OTHER), cache)
    assert files_in(cache) == []


def test_progress_ends_at_the_size(url, cache):
    progress = []
    fetch(source(url("/model")), cache, lambda done, total: progress.append((done, total)))
    assert progress == sorted(progress)
    assert progress[-1] == (len(CONTENT), len(CONTENT))
    assert len(progress) > 1


def test_total_is_unknown_without_content_length(url, cache):
    progress = []
    assert fetch(source(url("/unsized")), cache, lambda *args: progress.append(args)).size == len(CONTENT)
    assert progress[-1] == (len(CONTENT), None)


@pytest.mark.parametrize("path", ["/moved", "/elsewhere"])
def test_redirects_are_followed_without_the_password(url, cache, path):
    assert fetch(source(url(path, "me:secret@"), DIGEST), cache).size == len(CONTENT)


def test_url_credentials_are_sent_and_not_leaked(url, cache):
    assert fetch(source(url("/private", "me:p%40ss@"), DIGEST), cache).size == len(CONTENT)
    with pytest.raises(ModelUnavailableError) as caught:
        fetch(source(url("/private?signature=s3cret", "me:wr0ng@")), cache)
    assert "401" in str(caught.value)
    assert "wr0ng" not in str(caught.value)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("/none", "the server returned 404"),
        ("/cut", f"truncated at 1000 of {len(CONTENT)} bytes"),
        ("/in-circles", "302"),
        ("/to-a-file", "302"),
    ],
)
def test_server_errors_leave_cache_empty(url, cache, path, message):
    with pytest.raises(ModelUnavailableError, match=rf"^model http://127[^\n]*{message}[^\n]*$"):
        fetch(source(url(path), DIGEST), cache)
    assert files_in(cache) == []


def test_silent_server_times_out(url, cache, monkeypatch):
    monkeypatch.setattr(download, "READ_TIMEOUT_SECONDS", 0.2)
    with pytest.raises(ModelUnavailableError, match="timed out"):
        fetch(source(url("/silent")), cache)


def test_slow_download_times_out(url, cache, monkeypatch):
    monkeypatch.setattr(storage, "FETCH_SECONDS", -1.0)
    with pytest.raises(ModelUnavailableError, match="timed out"):
        fetch(source(url("/slowly")), cache)
    assert files_in(cache) == []


def test_refused_connection_is_reported(cache):
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        with pytest.raises(ModelUnavailableError, match="refused"):
            fetch(source(f"http://127.0.0.1:{bound.getsockname()[1]}/model"), cache)


@pytest.mark.parametrize("path", ["/model", "/unsized"])
def test_oversized_file_is_rejected(url, cache, path):
    with pytest.raises(ModelUnavailableError, match="accepted"):
        fetch(source(url(path)), cache, max_bytes=1000)
    assert files_in(cache) == []


def test_unwritable_cache_is_reported(url, tmp_path):
    (tmp_path / "file").touch()
    for sha256 in (None, DIGEST):
        with pytest.raises(ModelUnavailableError, match="cache"):
            fetch(source(url("/model"), sha256), tmp_path / "file")


def fetched_path(wanted, cache):
    return fetch(wanted, cache).path


def test_concurrent_fetches_download_once(server, url, cache):
    context = multiprocessing.get_context("fork")
    with context.Pool(4) as pool:
        found = pool.starmap(fetched_path, [(source(url("/model"), DIGEST), cache)] * 8)
    assert set(found) == {found[0]}
    assert found[0].read_bytes() == CONTENT
    assert server.requests["/model"] == 1


def test_fsspec_file_systems_are_supported(cache):
    fsspec.filesystem("memory").pipe("/models/m.onnx", CONTENT)
    assert fetch(source("memory://models/m.onnx", DIGEST), cache).size == len(CONTENT)
    with pytest.raises(ModelUnavailableError, match="memory://models/none"):
        fetch(source("memory://models/none"), cache)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (["README.md", "onnx/model.onnx"], "a folder; name one of its files: onnx/model.onnx"),
        (["config.json", "model.safetensors"], "weights without a graph; convert them with `ensemblectl export`"),
        (["notes.txt"], "a folder without a model"),
    ],
)
def test_folder_uri_error_suggests_a_file(cache, files, message):
    store = fsspec.filesystem("memory")
    store.rm("/owner", recursive=True) if store.exists("/owner") else None
    for name in files:
        store.pipe(f"/owner/name/{name}", b"x")
    with pytest.raises(ModelUnavailableError, match=message):
        fetch(source("memory://owner/name"), cache)


def command(cache, *options, members, progress_seconds=1.0):
    """Run `python -m ensemble_runtime fetch` with the given progress interval, and return its records."""
    code = (
        "import sys, ensemble_runtime.__main__ as command, ensemble_runtime.commands.handlers as handlers\n"
        f"handlers.PROGRESS_SECONDS = {progress_seconds}\n"
        "sys.exit(command.main(sys.argv[1:]))"
    )
    request = {"members": [{"name": name, "model": model.model_dump(mode="json")} for name, model in members.items()]}
    done = subprocess.run(
        [sys.executable, "-c", code, "fetch", "--cache", cache, *options, "/dev/stdin"],
        input=json.dumps(request),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def test_fetch_command_reports_progress(url, cache):
    *progress, last = command(cache, members={"m": source(url("/model"))}, progress_seconds=0.0)
    assert [record["member"] for record in progress] == ["m"] * len(progress) and len(progress) > 1
    assert [record["bytes"] for record in progress] == sorted({record["bytes"] for record in progress})
    assert {record["ofBytes"] for record in progress} == {len(CONTENT)}
    assert last["sha256"] == DIGEST
    unsized = command(cache, members={"m": source(url("/unsized"))}, progress_seconds=0.0)
    assert unsized[0]["ofBytes"] is None


def test_fetch_command_with_missing_skips_available_files(url, server, cache, tmp_path):
    (tmp_path / "here.onnx").write_bytes(CONTENT)
    members = {"far": source(url("/model"), DIGEST), "here": source((tmp_path / "here.onnx").as_uri(), DIGEST)}
    assert [record["member"] for record in command(cache, "--missing", members=members)] == ["far"]
    assert command(cache, "--missing", members=members) == []
    assert server.requests == {"/model": 1}


@pytest.mark.parametrize(
    ("uri", "module", "extra"),
    [
        ("s3://bucket/key", "s3fs", "s3"),
        ("gs://bucket/key", "gcsfs", "gcs"),
        ("gcs://bucket/key", "gcsfs", "gcs"),
        ("hf://owner/repository/key", "huggingface_hub", "hf"),
    ],
)
def test_a_missing_package_is_named_by_its_extra(cache, monkeypatch, uri, module, extra):
    monkeypatch.setitem(sys.modules, module, None)
    # fsspec remembers a class that an earlier test has imported, and its client would contact the real service.
    monkeypatch.delitem(sys.modules["fsspec.registry"]._registry, uri.partition(":")[0], raising=False)
    with pytest.raises(ModelUnavailableError, match=rf"pip install .*\[{extra}\]"):
        fetch(source(uri), cache)


def test_unknown_scheme_is_rejected(cache):
    with pytest.raises(ModelUnavailableError, match="nosuch:// is not supported; expected file://, http://"):
        fetch(source("nosuch://a/b"), cache)


def test_redact_uri_removes_secrets():
    assert redact_uri("https://me:pw@host:1/a/b?token=x#y") == "https://host:1/a/b"
    assert redact_uri("s3://bucket/key") == "s3://bucket/key"
