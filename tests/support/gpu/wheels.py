"""Reads locked wheels from PyPI with HTTP range requests, and lists the GPU kernels in them."""

from __future__ import annotations

import io
import json
import re
import struct
import urllib.request
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin

REQUIREMENTS = Path(__file__).parents[3] / "requirements"
PROVIDER = "onnxruntime/capi/libonnxruntime_providers_cuda.so"
_FATBIN = struct.pack("<IHH", 0xBA55ED50, 1, 16)
_PTX, _ARCHITECTURE_SPECIFIC = 1, 0x100000


class _RemoteFile(io.RawIOBase):
    def __init__(self, url: str, size: int) -> None:
        self._url, self._size, self._position = url, size, 0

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
        request = urllib.request.Request(self._url, headers={"Range": f"bytes={self._position}-{end - 1}"})
        with urllib.request.urlopen(request, timeout=120) as response:
            assert response.status == 206
            data = response.read()
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)


def read_pins(lock: str) -> dict[str, str]:
    """Return the version of each package in a lock file."""
    return dict(re.findall(r"^([\w.-]+)==(\S+)", (REQUIREMENTS / f"{lock}.lock").read_text(), re.MULTILINE))


def open_wheel(lock: str, package: str) -> zipfile.ZipFile:
    """Open the wheel that an image installs from a lock file, for Python 3.11 on x86-64."""
    index, hashes = f"https://pypi.org/simple/{package}/", (REQUIREMENTS / f"{lock}.lock").read_text()
    request = urllib.request.Request(index, headers={"Accept": "application/vnd.pypi.simple.v1+json"})
    with urllib.request.urlopen(request, timeout=120) as response:
        files = json.load(response)["files"]
    wanted = [x for x in files if re.search(r"-(cp311|py3)-.*linux.*x86_64", x["filename"])]
    file = next(x for x in wanted if x["hashes"]["sha256"] in hashes)
    return zipfile.ZipFile(io.BufferedReader(_RemoteFile(urljoin(index, file["url"]), file["size"]), 2**23))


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
