"""The combiner sums exactly the members of a cascade stage, however requests are batched."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.server.combiner import Combiner
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, RequestOptions
from ensemble_runtime.server.shm.codes import ARRIVED, CODE, RAISED, READY
from ensemble_runtime.server.shm.doorbells import ring
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from support.stepped_pipeline import SteppedLoop, arena_of, make_config

MEMBERS = ["a", "b", "c", "d"]
STAGES = [["a", "b"], ["c", "d"]]
SHARES = np.array([0.1, 0.2, 0.3, 0.4])
LARGEST = 9


class Harness:
    """A batcher, a combiner, and one cell per member that returns the row index times its own number."""

    def __init__(self) -> None:
        cascade = {"sameAnswer": "Always", "stages": STAGES}
        weights = [{"name": name, "weight": share} for name, share in zip(MEMBERS, SHARES.tolist(), strict=True)]
        self._parts = arena_of(
            make_config(
                members=weights,
                cells=[("s0", name, 4) for name in MEMBERS],
                combination={"rule": "SoftVote", "cascade": cascade},
            )
        )
        self.arena, self.doorbells = self._parts.__enter__()
        self.loop = SteppedLoop()
        self.batcher = Batcher(self.arena, self.doorbells, self.loop)
        self.combiner = Combiner(self.arena, {})
        self.cells = [QueueConsumer(self.arena, cell) for cell in range(len(MEMBERS))]
        for cell in range(len(MEMBERS)):
            self.arena.state[cell] = READY

    def close(self) -> None:
        self.loop.close()
        self._parts.__exit__(None, None, None)

    def combine(self) -> None:
        """Run one turn of the combiner process."""
        for gateway in self.combiner.turn():
            ring(self.doorbells.gateways[gateway])

    def work(self, cell: int, *, failing: int | None) -> bool:
        """Take a batch, compute and report it; the entry at the row `failing` fails."""
        if not (count := self.cells[cell].take()):
            return False
        entries = self.cells[cell].entries(count)
        entries[:, CODE] = ARRIVED
        for entry in entries:
            first, rows = entry[1:3].tolist()
            numbers = np.arange(first, first + rows, dtype=np.float32)
            self.arena.member_rows(cell, 0)[first : first + rows] = (cell + 1) * numbers[:, None]
            if failing is not None and first <= failing < first + rows:
                entry[CODE] = RAISED
        self.cells[cell].report(entries)
        return True


@pytest.fixture(scope="module")
def scene() -> Iterator[Harness]:
    scene = Harness()
    yield scene
    scene.close()


REQUESTS = st.lists(
    st.tuples(st.integers(1, LARGEST), st.sampled_from([None, *map(tuple, STAGES)]), st.integers(1, LARGEST)),
    min_size=1,
    max_size=8,
)


@given(REQUESTS, st.lists(st.integers(0, 4), max_size=40), st.none() | st.integers(0, 7))
def test_each_request_gets_sum_of_its_stage(
    scene: Harness, requests: list[tuple[int, tuple[str, ...] | None, int]], order: list[int], unlucky: int | None
) -> None:
    """This holds for any report order and batching, and while another request fails."""
    batcher, found = scene.batcher, dict[int, InferenceOutcome]()
    leases = [batcher.lease(rows, [(3,)]) for rows, *_ in requests]
    for i, (lease, (rows, only, requested)) in enumerate(zip(leases, requests, strict=True)):
        row_ranges = ((0, min(requested, rows)),) if only else None
        lease.output(0)[...] = 0  # as a cascade does for single-row requests
        options = RequestOptions(only=only, row_ranges=row_ranges, min_members=len(only or MEMBERS))
        batcher.submit(lease, options, lambda outcome, i=i: found.update({i: outcome}))
    scene.loop.run_soon()
    failing = leases[unlucky].base if unlucky is not None and unlucky < len(leases) else None
    for turn in order:
        if turn < len(MEMBERS):
            scene.work(turn, failing=failing)
        else:
            scene.combine()
    while any(scene.work(cell, failing=failing) for cell in range(len(MEMBERS))):
        pass
    scene.combine()
    scene.loop.read()
    for i, (lease, (rows, only, requested)) in enumerate(zip(leases, requests, strict=True)):
        if lease.base == failing:
            assert not found[i].answered
        else:
            assert found[i].answered and not found[i].missing
            members = np.arange(len(MEMBERS)) if only is None else np.array([MEMBERS.index(name) for name in only])
            count = rows if only is None else min(requested, rows)
            expected = np.arange(lease.base, lease.base + count) * (SHARES[members] @ (members + 1))
            if found[i] is not COMPLETE:  # a request that is decided individually is normalised at once
                expected /= SHARES[members].sum()
            np.testing.assert_allclose(lease.output(0)[:count, 0], expected, rtol=1e-5)
        batcher.release(lease)
    assert batcher.in_flight == 0
