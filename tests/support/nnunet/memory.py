"""Measures the memory of a server or of `nnUNetv2_predict`, with all their processes."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil


@contextmanager
def sample_memory(pid: int, interval: float) -> Iterator[list[int]]:
    """Record the total PSS of a process and its descendants in bytes, with `interval` seconds between samples."""
    samples: list[int] = []
    ended = threading.Event()

    def sample() -> None:
        while not ended.is_set():
            with suppress(psutil.Error):  # a process has ended
                root = psutil.Process(pid)
                processes = (root, *root.children(recursive=True))
                samples.append(sum(process.memory_full_info().pss for process in processes))
            ended.wait(interval)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()
