"""Working memory that a process keeps from batch to batch, and that of loading, which it does not."""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Iterator
from contextlib import contextmanager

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
