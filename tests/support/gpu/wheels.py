"""Reads locked wheels from the configured package index with HTTP range requests, and lists the GPU kernels in them."""

from __future__ import annotations

import base64
import html
import io
import os
import re
import struct
import subprocess
import sys
import urllib.request
import zipfile
from collections import Counter
from collections.abc import Iterator
from http.client import HTTPResponse
from pathlib import Path
from urllib.parse import unquote, urljoin, urlsplit

from support.testbed.pythons import IMAGE_PYTHON

_PYTHON_TAG = f"cp{IMAGE_PYTHON.replace('.', '')}"
REQUIREMENTS = Path(__file__).parents[3] / "requirements"
PROVIDER = "onnxruntime/capi/libonnxruntime_providers_cuda.so"
_FATBIN = struct.pack("<IHH", 0xBA55ED50, 1, 16)
_PTX, _ARCHITECTURE_SPECIFIC = 1, 0x100000
# Only pip's own parser knows the precedence of its variables and files, and its default.
_PRINT_PIP_INDEX = """
from pip._internal.commands import create_command
print(create_command("download").parse_args([])[0].index_url)
"""


def read_index_url() -> str:
    """Return the index that uv's variable names, or else the one that pip uses."""
    url = os.environ.get("UV_DEFAULT_INDEX")
    if url:
        return re.sub(r"^[\w.-]+=", "", url)  # uv also accepts NAME=URL
    return subprocess.check_output([sys.executable, "-c", _PRINT_PIP_INDEX], text=True).strip()


def _get(url: str, headers: dict[str, str]) -> HTTPResponse:
    """Send a GET request. A mirror's URL may hold a login, which urllib would take for a part of the host."""
    parts = urlsplit(url)
    login, _, host = parts.netloc.rpartition("@")
    request = urllib.request.Request(parts._replace(netloc=host).geturl(), headers=headers)
    if login:
        token = base64.b64encode(unquote(login).encode()).decode()
        request.add_unredirected_header("Authorization", f"Basic {token}")
    return urllib.request.urlopen(request, timeout=120)


class _RemoteFile(io.RawIOBase):
    def __init__(self, url: str) -> None:
        self._url, self._position = url, 0
        with _get(url, {"Range": "bytes=0-0"}) as response:
            assert response.status == 206, "the package index does not support range requests"
            self._size = int(response.headers["Content-Range"].rpartition("/")[2])

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: memoryview) -> int:
        end = min(self._position + len(buffer), self._size)
        if end <= self._position:
            return 0
        with _get(self._url, {"Range": f"bytes={self._position}-{end - 1}"}) as response:
            assert response.status == 206
            data = response.read()
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)


def read_pins(lock: str) -> dict[str, str]:
    """Return the version of each package in a lock file."""
    return dict(re.findall(r"^([\w.-]+)==(\S+)", (REQUIREMENTS / f"{lock}.lock").read_text(), re.MULTILINE))


def open_wheel(lock: str, package: str) -> zipfile.ZipFile:
    """Open the wheel that an image installs from a lock file, on x86-64."""
    hashes = re.findall(r"sha256:(\w+)", (REQUIREMENTS / f"{lock}.lock").read_text())
    page_url = f"{read_index_url().rstrip('/')}/{package}/"
    with _get(page_url, {"Accept": "text/html"}) as response:  # not every mirror serves the JSON form
        page = response.read().decode()

    for link, digest in re.findall(r'href="([^"]+)#sha256=(\w+)"', page):
        is_for_images = re.search(rf"-({_PYTHON_TAG}-{_PYTHON_TAG}|py3-none)-[^/]*linux[^/]*x86_64", link) is not None
        if is_for_images and digest in hashes:
            wheel = _RemoteFile(urljoin(page_url, html.unescape(link)))
            return zipfile.ZipFile(io.BufferedReader(wheel, 2**23))
    raise LookupError(f"{package}: the package index lists no wheel with a hash from {lock}.lock")


def list_torch_kernels(wheel: zipfile.ZipFile) -> set[str]:
    """Return what `torch.cuda.get_arch_list` would return on a GPU."""
    (flags,) = re.findall(rb"\0((?:sm_\d+[af]? ){3,}[a-z_\d ]+)\0", wheel.read("torch/lib/libtorch_python.so"))
    return set(flags.decode().split())


def list_kernels(library: bytes) -> set[str]:
    """Return the architectures of a library's kernels: sm_N for machine code, and compute_N for PTX.

    An architecture needs a quarter of the fat binaries, because a few hold the kernels of single operators.
    """
    binaries = list(_read_fat_binaries(library))
    counts = Counter(name for names in binaries for name in names)
    return {name for name, count in counts.items() if 4 * count > len(binaries)}


def _read_fat_binaries(library: bytes) -> Iterator[set[str]]:
    position = 0
    while (start := library.find(_FATBIN, position)) >= 0:
        position, names = start + 16, set()
        end = position + struct.unpack_from("<Q", library, start + 8)[0]
        while position < end <= len(library):
            kind, header, size, architecture, flags = struct.unpack_from("<H2xIQ12xI8xQ", library, position)
            suffix = "a" if flags & _ARCHITECTURE_SPECIFIC else ""
            names.add(f"{'compute' if kind == _PTX else 'sm'}_{architecture}{suffix}")
            position += max(1, header + size)
        yield names
