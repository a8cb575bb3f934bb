"""The order of admission."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.server.gateway.admission import AdmissionQueue

LATE = 2**62


@dataclass(eq=False)
class Request:
    name: str
    admitted: list[str]
    is_done: bool = False

    def admit(self, lease: Any) -> None:
        self.admitted.append(self.name)

    def reject(self) -> None:
        self.admitted.append(f"{self.name} away")


def run_on_loop(scenario: Callable[[], None]) -> None:
    async def main() -> None:
        scenario()

    asyncio.run(main())


def test_priority_order_puts_default_last() -> None:
    admitted: list[str] = []

    def scenario() -> None:
        queue, capacity = AdmissionQueue(), [False]
        for priority in (0, 100, 1, 0, 7, 1):
            name = f"{priority}{'b' if f'{priority}a' in names else 'a'}"
            names.append(name)
            queue.enqueue(Request(name, admitted), priority, LATE, lambda: True if capacity[0] else None)
        queue.admit()
        assert not admitted
        capacity[0] = True
        queue.admit()
        assert not queue.entries

    names: list[str] = []
    run_on_loop(scenario)
    assert admitted == ["1a", "1b", "7a", "100a", "0a", "0b"]


@given(st.lists(st.integers(1, 8), min_size=1, max_size=60), st.integers(0, 2**32))
def test_small_requests_do_not_starve_a_large_one(sizes: list[int], seed: int) -> None:
    """Rows are freed one request at a time, and a small request arrives each time."""
    admitted: list[str] = []

    def scenario() -> None:
        queue, free, held = AdmissionQueue(), [0], [1] * 8

        def find(size: int) -> bool | None:
            if free[0] < size:
                return None
            free[0] -= size
            held.append(size)
            return True

        queue.enqueue(Request("large", admitted), 0, LATE, lambda: find(8))
        for i in range(400):
            size = 1 + (sizes[i % len(sizes)] + seed) % 4
            queue.enqueue(Request(f"small{i}", admitted), 0, LATE, lambda size=size: find(size))
            if held:
                free[0] += held.pop(0)
            queue.admit()
        while held:
            free[0] += held.pop(0)
            queue.admit()

    run_on_loop(scenario)
    assert admitted.index("large") <= 40


def test_harmless_requests_overtake_without_limit() -> None:
    admitted: list[str] = []

    def scenario() -> None:
        queue = AdmissionQueue()
        queue.enqueue(Request("table", admitted), 0, LATE, lambda: None, rows=10_000, harmless_rows=6)
        for rows in [6] * 100 + [7] * 100:
            queue.enqueue(Request(str(rows), admitted), 0, LATE, lambda: True, rows=rows)
            queue.admit()

    run_on_loop(scenario)
    assert admitted == ["6"] * 100 + ["7"] * 32
