"""Resources of this process: cgroup (v1 and v2) limits, glibc malloc tuning, and memory limits on a shared GPU.

Inside a container, /proc reports the whole machine, and only the cgroup files show the limits.
"""

from __future__ import annotations

import ctypes
import gc
import math
import resource
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ensemble_runtime.config import Cell, Device, RuntimeConfig
from ensemble_runtime.config.capacity.gpu_support import list_frameworks

_PROC = Path("proc/self/cgroup")
_MOUNT = Path("sys/fs/cgroup")


def available_memory(root: Path = Path("/")) -> int:
    """Return the bytes that this process can still allocate: the minimum over the host and its cgroups.

    Args:
        root: The directory that contains ``proc`` and ``sys``.
    """
    available = [_host_available_memory(root)]
    for folder in _cgroup_directories(root, "memory"):
        for limit, usage, cache in (
            ("memory.max", "memory.current", "inactive_file"),
            ("memory.high", "memory.current", "inactive_file"),  # the kernel throttles heavily above this
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
        ):
            maximum, used = _read_int(folder / limit), _read_int(folder / usage)
            if maximum is not None and used is not None:
                # The kernel reclaims inactive file pages before it denies an allocation.
                available.append(max(0, maximum - used + _read_stat(folder / "memory.stat", cache)))
    return min(available)


def core_quota(root: Path = Path("/")) -> float:
    """Return the CPU quota in cores, or infinity if there is none."""
    quota = math.inf
    for folder in _cgroup_directories(root, "cpu"):
        if text := _read_text(folder / "cpu.max"):  # version 2: "200000 100000" or "max 100000"
            share, _, period = text.partition(" ")
        else:
            share, period = _read_text(folder / "cpu.cfs_quota_us"), _read_text(folder / "cpu.cfs_period_us")
        if share.isdigit() and period.isdigit() and int(period):
            quota = min(quota, int(share) / int(period))
    return quota


def read_process_memory(process: int | str = "self") -> dict[str, int]:
    """Return the sizes in /proc/PROCESS/status, in bytes.

    Raises:
        OSError: The process no longer exists.
    """
    sizes = {}
    for line in Path(f"/proc/{process}/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if value.endswith(" kB"):
            sizes[name] = int(value.split()[0]) * 1024

    # gVisor reports neither the anonymous part of the resident size nor its peak. A zombie has no sizes at all.
    if "VmRSS" in sizes and "VmHWM" not in sizes:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 if process == "self" else 0
        sizes["VmHWM"] = max(peak, sizes["VmRSS"])
    if "VmRSS" in sizes:
        sizes.setdefault("RssAnon", sizes["VmRSS"])
    return sizes


def reset_peak_memory(process: int | str = "self") -> None:
    """Reset a process's peak resident size. Where the kernel does not allow that, the earlier peak still counts."""
    with suppress(OSError):
        Path(f"/proc/{process}/clear_refs").write_text("5")


def _cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its ancestors for one controller.

    A container may have its own cgroup mounted as the root while /proc still shows the host's path. Missing directories
    are therefore skipped, and the mount's root always comes last.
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
    raise OSError("/proc/meminfo has no MemAvailable; Linux 3.14 or later is needed")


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


_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD = -1, -2, -3


def retain_freed_memory() -> None:
    """Make glibc retain freed memory. Every batch reallocates its tensors, and page faults would dominate that cost."""
    _configure_malloc(mmap=2**25, trim=2**30, pad=2**24)


def release_memory_eagerly() -> None:
    """Make glibc return large blocks as soon as they are freed, such as temporary copies of weights."""
    _configure_malloc(mmap=2**20, trim=2**24, pad=2**20)


def trim_heap() -> None:
    """Return free heap memory to the kernel. Loading a model leaves several times its size in glibc's free lists."""
    gc.collect()  # torch's graphs contain reference cycles
    return_free_pages()


def return_free_pages() -> None:
    """Return the heap's free pages to the kernel."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


@contextmanager
def eager_memory_release() -> Iterator[None]:
    """Release memory eagerly inside the block, and retain it afterwards."""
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


def limit_device(device: Device, cells: Iterable[Cell]) -> Device:
    """Return the device with only the memory that these cells may allocate, if they have a limit.

    CUDA has no limit per process, so each allocator gets its own: ONNX Runtime one per session, from the device's
    `memory_bytes`, and torch one per process. A member that exceeds it fails with an out-of-memory error.
    """
    limit = sum(cell.limit_bytes or 0 for cell in cells)
    return device.model_copy(update={"memory_bytes": limit}) if limit else device


def limit_torch(config: RuntimeConfig, cells: Iterable[Cell]) -> None:
    """Limit torch's allocator to the sum of the limits of those cells of this process that may use it.

    torch is imported only for members that are known to need it. Call this again after a plug-in has loaded a model.
    """
    members = {member.name: member for member in config.members}
    limited = [(cell.limit_bytes, list_frameworks([members[cell.member]])) for cell in cells if cell.limit_bytes]
    limit = sum(size for size, frameworks in limited if frameworks != {"onnx"})
    is_needed = any("torch" in frameworks for _, frameworks in limited)
    if not limit or not ("torch" in sys.modules or is_needed):
        return
    with suppress(ImportError):  # loading the member reports a missing torch or GPU
        import torch
    if "torch" in sys.modules and torch.cuda.is_available():
        _, total = torch.cuda.mem_get_info(0)
        torch.cuda.set_per_process_memory_fraction(min(1.0, limit / total), 0)
