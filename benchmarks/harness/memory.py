"""Measures the memory of a server."""

from __future__ import annotations

import psutil


def measure_pss(pid: int) -> int:
    """Return the bytes of a process and its descendants, with shared pages counted once."""
    root = psutil.Process(pid)
    return sum(process.memory_full_info().pss for process in (root, *root.children(recursive=True)))
