"""Who gets room first."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.gateway.admission import AdmissionQueue

LATE = 2**62


@dataclass(eq=False)
class Request:
    name: str
    heard: list[str]
    over: bool = False

    def admit(self, lease: Any) -> None:
        self.heard.append(self.name)

    def turn_away(self) -> None:
        self.heard.append(f"{self.name} away")


def on_a_loop(play: Callable[[], None]) -> None:
    async def main() -> None:
        play()

    asyncio.run(main())


def test_the_urgent_come_first_and_the_default_last() -> None:
    heard: list[str] = []

    def play() -> None:
        queue, room = AdmissionQueue(), [False]
        for priority in (0, 100, 1, 0, 7, 1):
            name = f"{priority}{'b' if f'{priority}a' in names else 'a'}"
            names.append(name)
            queue.enter(Request(name, heard), priority, LATE, lambda: True if room[0] else None)
        queue.admit()
        assert not heard
        room[0] = True
        queue.admit()
        assert not queue.entries

    names: list[str] = []
    on_a_loop(play)
    assert heard == ["1a", "1b", "7a", "100a", "0a", "0b"]


@given(st.lists(st.integers(1, 8), min_size=1, max_size=60), st.integers(0, 2**32))
def test_a_large_one_is_served_though_small_ones_never_end(sizes: list[int], seed: int) -> None:
    """Rows are given back one request at a time, and as soon as that is so a small one comes."""
    heard: list[str] = []

    def play() -> None:
        queue, free, held = AdmissionQueue(), [0], [1] * 8

        def find(size: int) -> bool | None:
            if free[0] < size:
                return None
            free[0] -= size
            held.append(size)
            return True

        queue.enter(Request("large", heard), 0, LATE, lambda: find(8))
        for i in range(400):
            size = 1 + (sizes[i % len(sizes)] + seed) % 4
            queue.enter(Request(f"small{i}", heard), 0, LATE, lambda size=size: find(size))
            if held:
                free[0] += held.pop(0)
            queue.admit()
        while held:
            free[0] += held.pop(0)
            queue.admit()

    on_a_loop(play)
    assert heard.index("large") <= 40
