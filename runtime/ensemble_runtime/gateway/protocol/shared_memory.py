"""System shared memory of clients on the same machine, by Triton's extension: their tensors cross no socket.

Where there are several gateways, each knows what clients have registered with any of them, and opens it by itself.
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

from ensemble_runtime.gateway.errors import bad_request
from ensemble_runtime.shm.gateway_tables import RegionRegistry

_SHM_DIRECTORY = "/dev/shm"  # noqa: S108  # where shm_open(3) has its objects
_KEY_PATTERN = re.compile(r"/?(?!\.{1,2}$)[^/\0]{1,255}")
_MAX_REGIONS = 1024
"""Regions at a time."""


@dataclass(frozen=True, slots=True)
class RegionSlice:
    """Where a tensor is: some bytes of a region."""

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
    """Tells whether another object has come to have this key."""


class _OpenFile:
    """Closed once nobody uses it: a thread may still read from a region that is forgotten."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self) -> None:
        os.close(self.fd)


class SharedMemoryRegistry:
    """The regions that clients have registered.

    They are read and written as files, not mapped: whoever cuts one short gets a refusal, and ends no process.
    """

    def __init__(self, enabled: bool, table: RegionRegistry | None = None) -> None:
        """`table`: what all gateways know; None: there is but this one."""
        self._enabled = enabled
        self._table = table
        self._edition = 0
        self._regions: dict[str, _Region] = {}
        self._files: dict[str, _OpenFile] = {}
        """Those of regions that have been used here."""

    def register(self, name: str, key: str, offset: int, byte_size: int) -> None:
        """Take up a shared memory object of the machine.

        Raises:
            RefusedError: There is none, or it is smaller, or the name is taken.
        """
        if not self._enabled:
            raise bad_request("shared memory is switched off: serving.sharedMemory in the manifest")
        with self._transaction():
            self._add(name, key, offset, byte_size)

    def _add(self, name: str, key: str, offset: int, byte_size: int) -> None:
        if name in self._regions:
            raise bad_request(f"region '{name}' is registered already; unregister it first")
        if len(self._regions) >= _MAX_REGIONS:
            raise bad_request(f"{_MAX_REGIONS} regions are registered, the most that may be")
        if not _KEY_PATTERN.fullmatch(key):
            raise bad_request(f"key: expected the name of a shared memory object, got '{key[:80]}'")
        file = _open_object(key)
        info = os.fstat(file.fd)
        if not stat.S_ISREG(info.st_mode) or info.st_size < offset + byte_size:
            raise bad_request(f"'{key[:80]}' has {info.st_size} bytes, expected at least {offset + byte_size}")
        self._regions[name] = _Region(name, key, offset, byte_size, info.st_ino)
        self._files[name] = file

    def unregister(self, name: str = "") -> None:
        """Forget a region, or all; one that is not there is no fault."""
        with self._transaction():
            for region_name in [name] if name else list(self._regions):
                self._regions.pop(region_name, None)
                self._files.pop(region_name, None)

    def status(self, name: str = "") -> list[dict[str, Any]]:
        """A region, or all.

        Raises:
            RefusedError: There is none of this name.
        """
        self._sync()
        found = [self._get_region(name)] if name else self._regions.values()
        return [{"name": r.name, "key": r.key, "offset": r.offset, "byte_size": r.byte_size} for r in found]

    def read(self, location: RegionSlice, into: memoryview) -> None:
        """Copy a tensor out of its region.

        Raises:
            RefusedError: It is not there.
        """
        file, at = self._locate(location)
        if os.preadv(file.fd, [into], at) != len(into):
            raise bad_request(f"region '{location.region}' has become smaller")

    def write(self, location: RegionSlice, data: memoryview) -> None:
        """Copy a tensor into its region.

        Raises:
            RefusedError: There is no room for it.
        """
        file, at = self._locate(location)
        if len(data) > location.size:
            raise bad_request(
                f"region '{location.region}': {location.size} bytes are too few for an output of {len(data)}"
            )
        if os.fstat(file.fd).st_size < at + len(data):  # a write would enlarge it
            raise bad_request(f"region '{location.region}' has become smaller")
        os.pwrite(file.fd, data, at)

    def _get_region(self, name: str) -> _Region:
        if (region := self._regions.get(name)) is None:
            raise bad_request(f"no region '{name[:80]}' is registered")
        return region

    def _locate(self, location: RegionSlice) -> tuple[_OpenFile, int]:
        """The file of a tensor, and where it begins there."""
        self._sync()
        region = self._get_region(location.region)
        if location.offset + location.size > region.byte_size:
            raise bad_request(
                f"region '{location.region}' has {region.byte_size} bytes, asked for {location.offset + location.size}"
            )
        return self._get_file(region), region.offset + location.offset

    def _get_file(self, region: _Region) -> _OpenFile:
        if (file := self._files.get(region.name)) is None:
            file = _open_object(region.key)
            if os.fstat(file.fd).st_ino != region.inode:
                raise bad_request(
                    f"region '{region.name}': '{region.key[:80]}' is another object now; register it again"
                )
            self._files[region.name] = file
        return file

    # -- other gateways -----------------------------------------------------------------------------------------------

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """All gateways hear of what changes meanwhile."""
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
                raise bad_request("the names of all registered regions are too long together; unregister some")
            self._table.write(document)
            self._edition = self._table.version

    def _sync(self) -> None:
        """Learn of what other gateways have heard."""
        if self._table is not None and self._table.version != self._edition:
            with self._table.lock:
                self._reload(self._table)

    def _reload(self, table: RegionRegistry) -> None:
        if table.version == self._edition:
            return
        known, version = self._regions, table.version
        found = (_Region(**fields) for fields in orjson.loads(table.read() or b"[]"))
        self._regions = {region.name: region for region in found}
        for name, region in known.items():
            if self._regions.get(name) != region:
                self._files.pop(name, None)
        self._edition = version  # at last: threads look for regions, too


def _open_object(key: str) -> _OpenFile:
    flags = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
    try:
        return _OpenFile(os.open(f"{_SHM_DIRECTORY}/{key.removeprefix('/')}", flags))
    except OSError as error:
        raise bad_request(f"the shared memory object '{key[:80]}' cannot be opened: {error.strerror}") from None
