"""Finds out whether a process still works after a fork, once it has loaded a user's program.

A fork loses all threads but one, and shares sockets and the position of each open file.
"""

from __future__ import annotations

import fcntl
import os
import stat
import sys
import threading
from contextlib import suppress
from pathlib import Path

_ALLOCATOR_THREAD = "jemalloc_bg_thd"
"""Arrow's allocator, which pandas loads, works without this thread after a fork."""


def list_native_threads() -> set[str]:
    """Return the IDs of this process's threads, without those that no child needs."""
    threads = set()
    for thread in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # it has just ended
            if (thread / "comm").read_text().strip() != _ALLOCATOR_THREAD:
                threads.add(thread.name)
    return threads


def _list_descriptors() -> dict[int, os.stat_result]:
    descriptors = {}
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # that of the listing itself
            descriptors[int(entry.name)] = os.fstat(int(entry.name))
    return descriptors


class ForkWatch:
    """Compares this process with what it was when the watch was created."""

    def __init__(self) -> None:
        self._threads = list_native_threads()
        self._python_threads = set(threading.enumerate())
        self._descriptors = set(_list_descriptors())

    def find_obstacle(self) -> str | None:
        """Return why a forked child might hang or compute wrong results, or None."""
        from threadpoolctl import threadpool_info  # lazy: the toolkit imports this package without the server

        has_python_threads = not self._python_threads.issuperset(threading.enumerate())
        has_native_threads = not list_native_threads() <= self._threads
        if has_python_threads or has_native_threads:
            return "loading has started a thread"
        if any(pool["user_api"] == "openmp" and pool["num_threads"] > 1 for pool in threadpool_info()):
            return "the code has chosen several OpenMP threads"
        torch = sys.modules.get("torch")
        if torch is not None and torch.cuda.is_initialized():
            return "loading has initialized CUDA"
        if any(not _is_shareable(descriptor, status) for descriptor, status in self._list_new_descriptors().items()):
            return "loading has left a connection or a writable file open"
        return None

    def reopen_files(self) -> None:
        """Give a forked child its own position in each file that the program has opened for reading."""
        for descriptor, status in self._list_new_descriptors().items():
            if stat.S_ISREG(status.st_mode) and _read_access_mode(descriptor) == os.O_RDONLY:
                copy = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
                os.lseek(copy, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
                os.dup2(copy, descriptor, inheritable=os.get_inheritable(descriptor))
                os.close(copy)

    def _list_new_descriptors(self) -> dict[int, os.stat_result]:
        return {number: status for number, status in _list_descriptors().items() if number not in self._descriptors}


def _is_shareable(descriptor: int, status: os.stat_result) -> bool:
    """Return whether a descriptor is a device such as /dev/urandom, a file that is only read, or a log."""
    if stat.S_ISCHR(status.st_mode):
        return True
    return stat.S_ISREG(status.st_mode) and _read_access_mode(descriptor) != os.O_RDWR


def _read_access_mode(descriptor: int) -> int:
    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
