"""The locked wheels are read from the configured package index."""

from __future__ import annotations

import base64
import io
import threading
import zipfile
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from support.gpu import wheels

pytestmark = pytest.mark.lengthy

LOCKED_WHEEL = "/files/demo-1.0-cp314-cp314-manylinux_2_28_x86_64.whl"
PAGE = f"""
<a href="/files/demo-0.9-cp314-cp314-manylinux_2_28_x86_64.whl#sha256=aa">another version</a>
<a href="/files/demo-1.0-cp314-cp314-win_amd64.whl#sha256=bb">another platform</a>
<a href="../..{LOCKED_WHEEL}#sha256=cc">the wheel of the images</a>
"""


def build_wheel() -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as wheel:
        wheel.writestr(zipfile.ZipInfo("demo.py"), "version = 1")
    return content.getvalue()


class Mirror(BaseHTTPRequestHandler):
    """An index that requires a login, and serves only HTML."""

    def do_GET(self) -> None:
        if self.headers["Authorization"] != f"Basic {base64.b64encode(b'user:p@ss').decode()}":
            self.send_error(401)
        elif self.path == "/simple/demo/":
            self.send_response(200)
            self.end_headers()
            self.wfile.write(PAGE.encode())
        elif self.path == LOCKED_WHEEL:
            content = build_wheel()
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.send_response(206)
            self.send_header("Content-Range", f"bytes {first}-{last}/{len(content)}")
            self.end_headers()
            self.wfile.write(content[first : last + 1])
        else:
            self.send_error(404)


@pytest.fixture
def index_url() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Mirror) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://user:p%40ss@127.0.0.1:{server.server_port}/simple/"
        server.shutdown()


def test_uv_variable_precedes_the_configuration_of_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("UV_DEFAULT_INDEX", raising=False)
    monkeypatch.delenv("PIP_INDEX_URL", raising=False)
    (tmp_path / "pip.conf").write_text("[global]\nindex-url = http://127.0.0.1/file\n")
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    assert wheels.read_index_url() == "http://127.0.0.1/file"

    monkeypatch.setenv("PIP_INDEX_URL", "http://127.0.0.1/pip")
    assert wheels.read_index_url() == "http://127.0.0.1/pip"

    monkeypatch.setenv("UV_DEFAULT_INDEX", "mirror=http://127.0.0.1/uv")
    assert wheels.read_index_url() == "http://127.0.0.1/uv"


def test_locked_wheel_is_read_from_a_mirror(index_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_DEFAULT_INDEX", index_url)
    monkeypatch.setattr(wheels, "REQUIREMENTS", tmp_path)
    (tmp_path / "image.lock").write_text("demo==1.0 --hash=sha256:bb --hash=sha256:cc\n")
    (tmp_path / "newer.lock").write_text("demo==2.0 --hash=sha256:dd\n")

    assert wheels.open_wheel("image", "demo").read("demo.py") == b"version = 1"
    with pytest.raises(LookupError, match=r"newer\.lock"):
        wheels.open_wheel("newer", "demo")
