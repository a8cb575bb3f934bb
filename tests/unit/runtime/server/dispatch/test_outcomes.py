"""The gateway derives the reason for a failed request from the arena."""

from __future__ import annotations

import os

from ensemble_runtime.server.dispatch.leases import RowLease, TensorViews, read_outcome
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind
from ensemble_runtime.server.gateway.protocol.encoder import outcome_error
from ensemble_runtime.server.shm.arena import SERVICES
from ensemble_runtime.server.shm.codes import ARRIVED, TIMED_OUT
from support.stepped_pipeline import arena_of, make_config


def test_members_are_not_blamed_while_no_combiner_runs() -> None:
    config = make_config(members=["a", "b"], cells=[("s0", "a", 4), ("s1", "b", 4)])
    with arena_of(config) as (arena, *_):
        lease = RowLease(TensorViews(arena), 0, 0, 2, ())
        arena.status[0, :2] = ARRIVED
        arena.service_pids[SERVICES.index("combiner")] = os.getpid()
        late = read_outcome(arena, lease, TIMED_OUT)
        assert (
            late == InferenceOutcome(OutcomeKind.TIMED_OUT, {"b": "did not answer in time"})
            and outcome_error(late).status == 504
        )
        arena.service_pids[SERVICES.index("combiner")] = 0
        refusal = outcome_error(read_outcome(arena, lease, TIMED_OUT))
        assert (refusal.status, refusal.retry_after) == (503, 1.0) and "combiner" in refusal.message
