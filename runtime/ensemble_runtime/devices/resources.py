"""Reads the limits of this process's control groups on memory and processor time. Versions 1 and 2.

A container sees the whole machine's memory and cores in the usual places; its limits stand only here.
"""

from __future__ import annotations

import ctypes
import gc
import math
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_PROC = Path("proc/self/cgroup")
_MOUNT = Path("sys/fs/cgroup")


def available_memory(root: Path = Path("/")) -> int:
    """Bytes that this process can still allocate: the least of what the machine and each of its groups have left.

    Args:
        root: Where ``proc`` and ``sys`` are found.
    """
    left = [_host_available_memory(root)]
    for folder in _cgroup_directories(root, "memory"):
        for limit, usage, cache in (
            ("memory.max", "memory.current", "inactive_file"),
            ("memory.high", "memory.current", "inactive_file"),  # beyond it the kernel slows processes down to a crawl
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
        ):
            most, used = _read_int(folder / limit), _read_int(folder / usage)
            if most is not None and used is not None:
                # The kernel drops inactive file pages before it refuses memory.
                left.append(max(0, most - used + _read_stat(folder / "memory.stat", cache)))
    return min(left)


def core_quota(root: Path = Path("/")) -> float:
    """Cores' worth of processor time that this process may use; infinite without a limit."""
    quota = math.inf
    for folder in _cgroup_directories(root, "cpu"):
        if text := _read_text(folder / "cpu.max"):  # version 2: "200000 100000" or "max 100000"
            share, _, period = text.partition(" ")
        else:
            share, period = _read_text(folder / "cpu.cfs_quota_us"), _read_text(folder / "cpu.cfs_period_us")
        if share.isdigit() and period.isdigit() and int(period):
            quota = min(quota, int(share) / int(period))
    return quota


def _cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """The folders of this process's group and all above it, of one controller.

    A container may see its own group as the root of the mount while the path still tells the host's; folders that do
    not exist are left out, and the mount's root comes last in any case.
    """
    for line in _read_text(root / _PROC).splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        mount = root / _MOUNT / controller if controllers else root / _MOUNT
        folder = mount / path.strip("/")
        yield from (place for place in (folder, *folder.parents) if place.is_relative_to(mount) and place.is_dir())


def _host_available_memory(root: Path) -> int:
    for line in _read_text(root / "proc/meminfo").splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    raise OSError("/proc/meminfo does not tell MemAvailable; Linux 3.14 or later is needed")


def _read_stat(file: Path, key: str) -> int:
    for line in _read_text(file).splitlines():
        name, _, value = line.partition(" ")
        if name == key:
            return int(value)
    return 0


def _read_int(file: Path) -> int | None:
    text = _read_text(file)
    return int(text) if text.isdigit() else None


def _read_text(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:
        return ""


# Working memory that a process keeps from batch to batch, and that of loading, which it does not.


_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD = -1, -2, -3


def retain_freed_memory() -> None:
    """Let glibc keep freed memory: tensors come and go with every batch, and page faults cost more than they do."""
    _configure_malloc(mmap=2**25, trim=2**30, pad=2**24)


def release_memory_eagerly() -> None:
    """Let glibc give large pieces back once they are freed: weights are copied on their way into a session."""
    _configure_malloc(mmap=2**20, trim=2**24, pad=2**20)


def trim_heap() -> None:
    """Give back what is free by now: loading a model takes several times its weights, in pieces that glibc keeps."""
    gc.collect()  # torch's graphs refer to themselves
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


@contextmanager
def eager_memory_release() -> Iterator[None]:
    """Have glibc give memory back meanwhile, and keep it from then on."""
    release_memory_eagerly()
    try:
        yield
    finally:
        retain_freed_memory()


def _configure_malloc(*, mmap: int, trim: int, pad: int) -> None:
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        for option, size in ((_M_MMAP_THRESHOLD, mmap), (_M_TRIM_THRESHOLD, trim), (_M_TOP_PAD, pad)):
            mallopt(option, size)
