"""Measures serving overhead with four tiny members and one row per request, against bare aiohttp and mosec."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.configurations import BATCH, ON_CORES, dealt_out
from benchmarks.harness.load import Target, infer, throughput, wrk
from benchmarks.harness.models import PIXELS, TINY_INPUT, tiny_torch
from benchmarks.harness.peer import peer
from benchmarks.harness.planned import fresh_profiles, planned
from benchmarks.harness.serving import bare_application, processor_seconds, runtime

MEMBERS = 4
BATCHES = (1, 8, BATCH)
CONNECTIONS = 64
TARGET_RATIO, TARGET_LATENCY, TARGET_PEER = 0.6, 4.0, 1.5
TARGET_CORES = 1.0
"""Maximum cores that a single client may keep busy."""
PEER = "mosec"


def measure_overhead(effort: Effort) -> Report:
    """Compare throughput at 64 connections and median latency at one."""
    row = np.random.default_rng(0).random((1, PIXELS), dtype=np.float32)
    bare = "bare aiohttp on uvloop"
    with fresh_profiles(), ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        paths = tiny_torch(folder, MEMBERS)
        targets = {bare: infer(stack.enter_context(bare_application()), "tiny", row)}
        configurations = {
            "ensemble, as `ensemblectl up` plans it": planned("tiny", paths, TINY_INPUT.shape, BATCHES),
            **{f"ensemble, {hosting}": dealt_out("tiny", paths, TINY_INPUT, hosting) for hosting in ON_CORES},
        }
        servers: dict[str, int] = {}
        for side, configuration in configurations.items():
            base, process = stack.enter_context(runtime(configuration))
            targets[side], servers[side] = infer(base, "tiny", row), process.pid
        targets[PEER] = stack.enter_context(peer(paths, row, BATCH))
        for target in targets.values():
            wrk(target, CONNECTIONS, 1)
        many = alternate(
            {side: throughput(t, CONNECTIONS, effort.seconds) for side, t in targets.items()}, effort.rounds
        )
        busy: dict[str, list[float]] = {side: [] for side in servers}

        def latency(side: str, target: Target) -> Callable[[], float]:
            def measure() -> float:
                if side not in servers:
                    return wrk(target, 1, effort.seconds).p50_ms
                before = processor_seconds(servers[side])
                found = wrk(target, 1, effort.seconds).p50_ms
                busy[side].append((processor_seconds(servers[side]) - before) / effort.seconds)
                return found

            return measure

        one = alternate({side: latency(side, target) for side, target in targets.items()}, effort.rounds)
    rows = []
    for side in targets:
        share, slower = ratio(many[side], many[bare]), ratio(one[side], one[bare])
        judged, beside = side in servers, ratio(many[side], many[PEER])
        cores = round(median(busy[side]), 1) if judged else 0.0
        rows.append(
            [
                side,
                f"{median(many[side]):,.0f}",
                f"{share:.2f} ({verdict(share, TARGET_RATIO)})" if judged else f"{share:.2f}",
                f"{beside:.2f} ({verdict(beside, TARGET_PEER)})" if judged else f"{beside:.2f}",
                f"{median(one[side]):.2f}",
                f"{slower:.1f} ({verdict(slower, TARGET_LATENCY, at_most=True)})" if judged else f"{slower:.1f}",
                f"{cores:.1f} ({verdict(cores, TARGET_CORES, at_most=True)})" if judged else "",
            ]
        )
    return Report(
        f"{MEMBERS} TorchScript MLPs ({PIXELS} -> 256 -> 10), one cell each, batch limit {BATCH}, one row a request, "
        f"binary bodies, wrk with one thread on the same cores; {PEER}: a process a core, bare numbers as "
        f"bodies; medians of {effort.rounds} alternating runs of {effort.seconds:g} s.",
        [
            "server",
            f"requests/s, {CONNECTIONS} connections",
            "to the bare one",
            f"to {PEER}",
            "p50 in ms, 1 connection",
            "to the bare one",
            "cores busy, 1 connection",
        ],
        rows,
    )


if __name__ == "__main__":
    main(measure_overhead, seconds=5, rounds=5)
