"""Memory for long bodies that are gathered outside the arena.

A growing `bytearray` is copied now and then, 32 MiB at a time at the last, and everybody else would wait for that.
"""

from __future__ import annotations

from mmap import MAP_ANONYMOUS, MAP_PRIVATE, mmap

LARGE_BODY_BYTES = 1 << 20
"""Shorter ones are copied in no time."""


class LargeBodyBuffer:
    """Grows up to a size that is known from the start; only what is filled takes memory."""

    __slots__ = ("_memory", "_size")

    def __init__(self, begin: bytes | bytearray, most: int) -> None:
        self._memory = mmap(-1, most, MAP_PRIVATE | MAP_ANONYMOUS)
        self._size = 0
        self.extend(begin)

    def __len__(self) -> int:
        return self._size

    def extend(self, data: bytes | bytearray | memoryview) -> None:
        """Add to it."""
        end = self._size + len(data)
        self._memory[self._size : end] = data
        self._size = end

    def view(self) -> memoryview:
        """All of it."""
        return memoryview(self._memory)[: self._size]


def view_body(body: bytearray | LargeBodyBuffer) -> memoryview:
    """A body of any length."""
    return memoryview(body) if isinstance(body, bytearray) else body.view()
