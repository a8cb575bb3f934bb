"""Triton's system shared memory extension, for clients on the same machine.

Registrations are shared between gateways, and each gateway opens a region on first use.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import orjson

from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.shm.gateway_tables import RegionRegistry

_SHM_DIRECTORY = "/dev/shm"  # noqa: S108  # where shm_open(3) has its objects
_KEY_PATTERN = re.compile(r"/?(?!\.{1,2}$)[^/\0]{1,255}")
_MAX_REGIONS = 1024
"""The limit on registered regions."""


@dataclass(frozen=True, slots=True)
class RegionSlice:
    """The location of a tensor within a shared memory region."""

    region: str
    offset: int
    size: int


@dataclass(frozen=True, slots=True)
class _Region:
    name: str
    key: str
    offset: int
    byte_size: int
    inode: int
    """Detects that the key refers to a different object than at registration."""


class _OpenFile:
    """A descriptor that closes with its last reference, since a thread may still read an unregistered region."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self) -> None:
        os.close(self.fd)


class SharedMemoryRegistry:
    """The shared memory regions that clients have registered.

    Regions are accessed with file I/O instead of mmap, so a truncated region causes a request error, not SIGBUS.
    """

    def __init__(self, enabled: bool, table: RegionRegistry | None = None) -> None:
        """`table` shares the registrations between gateways. It is None if there is only one."""
        self._enabled = enabled
        self._table = table
        self._version = 0
        self._regions: dict[str, _Region] = {}
        self._files: dict[str, _OpenFile] = {}
        """The regions that this gateway has opened."""

    def register(self, name: str, key: str, offset: int, byte_size: int) -> None:
        """Register a POSIX shared memory object as a region.

        Raises:
            RequestError: The object is missing or too small, or the name is in use.
        """
        if not self._enabled:
            raise bad_request("shared memory is disabled; set serving.sharedMemory in the manifest")
        with self._transaction():
            if name in self._regions:
                raise bad_request(f"region '{name}' is already registered; unregister it first")
            if len(self._regions) >= _MAX_REGIONS:
                raise bad_request(f"the limit of {_MAX_REGIONS} regions is reached; unregister some")
            if not _KEY_PATTERN.fullmatch(key):
                raise bad_request(f"key: expected the name of a shared memory object, got '{key[:80]}'")
            file = _open_object(key)
            info = os.fstat(file.fd)
            if not stat.S_ISREG(info.st_mode) or info.st_size < offset + byte_size:
                raise bad_request(f"'{key[:80]}' has {info.st_size} bytes, expected at least {offset + byte_size}")
            self._regions[name] = _Region(name, key, offset, byte_size, info.st_ino)
            self._files[name] = file

    def unregister(self, name: str = "") -> None:
        """Unregister a region, or all regions if `name` is empty. An unknown name is not an error."""
        with self._transaction():
            for region_name in [name] if name else list(self._regions):
                self._regions.pop(region_name, None)
                self._files.pop(region_name, None)

    def status(self, name: str = "") -> list[dict[str, Any]]:
        """Describe a region, or all regions if `name` is empty.

        Raises:
            RequestError: The name is not registered.
        """
        self._sync()
        found = [self._get_region(name)] if name else self._regions.values()
        return [{"name": r.name, "key": r.key, "offset": r.offset, "byte_size": r.byte_size} for r in found]

    def read(self, location: RegionSlice, into: memoryview) -> None:
        """Copy a tensor out of its region.

        Raises:
            RequestError: The region is unknown or too small.
        """
        file, at = self._locate(location)
        if os.preadv(file.fd, [into], at) != len(into):
            raise bad_request(f"region '{location.region}' was truncated after its registration")

    def write(self, location: RegionSlice, data: memoryview) -> None:
        """Copy a tensor into its region.

        Raises:
            RequestError: The region is unknown or too small.
        """
        file, at = self._locate(location)
        if len(data) > location.size:
            raise bad_request(
                f"region '{location.region}': got {location.size} bytes, but the output needs {len(data)}"
            )
        if os.fstat(file.fd).st_size < at + len(data):  # a write would extend the file
            raise bad_request(f"region '{location.region}' was truncated after its registration")
        os.pwrite(file.fd, data, at)

    def _get_region(self, name: str) -> _Region:
        if (region := self._regions.get(name)) is None:
            raise bad_request(f"no region '{name[:80]}' is registered")
        return region

    def _locate(self, location: RegionSlice) -> tuple[_OpenFile, int]:
        """Return the file and offset of a slice, after checking its bounds."""
        self._sync()
        region = self._get_region(location.region)
        if location.offset + location.size > region.byte_size:
            raise bad_request(
                f"region '{location.region}' has {region.byte_size} bytes, but the tensor ends at "
                f"{location.offset + location.size}"
            )
        return self._get_file(region), region.offset + location.offset

    def _get_file(self, region: _Region) -> _OpenFile:
        if (file := self._files.get(region.name)) is None:
            file = _open_object(region.key)
            if os.fstat(file.fd).st_ino != region.inode:
                raise bad_request(f"region '{region.name}': '{region.key[:80]}' was replaced; register it again")
            self._files[region.name] = file
        return file

    # Synchronization between gateways.

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Hold the shared lock, and publish the changes made in the block to all gateways."""
        if self._table is None:
            yield
            return
        with self._table.lock:
            self._reload(self._table)
            before = dict(self._regions)
            yield
            if self._regions == before:
                return
            document = orjson.dumps([*self._regions.values()])
            if not self._table.can_store(document):
                for name in self._regions.keys() - before.keys():
                    self._files.pop(name, None)
                self._regions = before
                raise bad_request("the total length of the region names exceeds the limit; unregister some")
            self._table.write(document)
            self._version = self._table.version

    def _sync(self) -> None:
        """Load the changes that other gateways have made."""
        if self._table is not None and self._table.version != self._version:
            with self._table.lock:
                self._reload(self._table)

    def _reload(self, table: RegionRegistry) -> None:
        if table.version == self._version:
            return
        known, version = self._regions, table.version
        found = (_Region(**fields) for fields in orjson.loads(table.read() or b"[]"))
        self._regions = {region.name: region for region in found}
        for name, region in known.items():
            if self._regions.get(name) != region:
                self._files.pop(name, None)
        self._version = version  # set last, because other threads also look up regions


def _open_object(key: str) -> _OpenFile:
    flags = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
    try:
        return _OpenFile(os.open(f"{_SHM_DIRECTORY}/{key.removeprefix('/')}", flags))
    except OSError as error:
        raise bad_request(f"the shared memory object '{key[:80]}' cannot be opened: {error.strerror}") from None
