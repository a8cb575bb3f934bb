"""Throughput and latency with several gateways, for tiny members and one row per request."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, alternate, cores, main, ratio, verdict
from benchmarks.harness.load import infer, latency, throughput, wrk
from benchmarks.harness.models import PIXELS, TINY_INPUT, tiny_torch
from benchmarks.harness.planned import fresh_profiles, planned
from benchmarks.harness.serving import runtime

MEMBERS = 4
BATCHES = (1, 8, 64)
CONNECTIONS = 64
TARGET_SPEEDUP = {2: 1.8, 4: 3.2} if len(cores()) >= 8 else {2: 0.98}
"""The target throughput relative to one gateway, by number of gateways."""
GATEWAYS = (1, *TARGET_SPEEDUP)
THREADS = 2 if len(cores()) >= 8 else 1
"""Load generator threads: enough to saturate four gateways."""


def gateways(effort: Effort) -> Report:
    """Compare throughput at 64 connections and median latency at 1."""
    row = np.random.default_rng(0).random((1, PIXELS), dtype=np.float32)
    with fresh_profiles(), ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        config = planned("tiny", tiny_torch(folder, MEMBERS), TINY_INPUT.shape, BATCHES)
        targets = {}
        for count in GATEWAYS:
            serving = config.serving.model_copy(update={"gateways": count})
            base, _ = stack.enter_context(runtime(config.model_copy(update={"serving": serving})))
            targets[count] = infer(base, "tiny", row)
            wrk(targets[count], CONNECTIONS, 1)
        many = alternate(
            {str(count): throughput(t, CONNECTIONS, effort.seconds, threads=THREADS) for count, t in targets.items()},
            effort.rounds,
        )
        one = alternate({str(count): latency(t, effort.seconds) for count, t in targets.items()}, effort.rounds)
    return Report(
        f"{MEMBERS} TorchScript MLPs ({PIXELS} -> 256 -> 10) as `ensemblectl up` plans them, one row a request, binary "
        f"bodies, wrk -t{THREADS} on the same cores; medians of {effort.rounds} alternating runs of "
        f"{effort.seconds:g} s.",
        ["gateways", f"requests/s, {CONNECTIONS} connections", "to one", "p50 in ms, 1 connection", "to one"],
        [
            [
                side,
                f"{median(many[side]):,.0f}",
                _gain(int(side), ratio(many[side], many["1"])),
                f"{median(one[side]):.2f}",
                f"{ratio(one[side], one['1']):.2f}",
            ]
            for side in many
        ],
    )


def _gain(count: int, times: float) -> str:
    return f"{times:.2f}" + (f" ({verdict(times, TARGET_SPEEDUP[count])})" if count in TARGET_SPEEDUP else "")


if __name__ == "__main__":
    main(gateways, seconds=5, rounds=5)
