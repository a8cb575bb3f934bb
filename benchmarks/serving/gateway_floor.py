"""Gateway overhead: both HTTP lanes in front of a no-op pipeline, against a bare aiohttp application on uvloop."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, alternate, main, ratio
from benchmarks.harness.load import infer, latency, throughput, wrk
from benchmarks.harness.serving import _server, bare_application, free_port
from benchmarks.serving.instant_gateway import COLUMNS

CONNECTIONS = 64
MANY_ROWS, FEW_CONNECTIONS = 1024, 4


def gateway_floor(effort: Effort) -> Report:
    """Compare throughput at 64 connections, median latency at 1, and the bandwidth for large bodies."""
    row = np.random.default_rng(0).random((1, COLUMNS), dtype=np.float32)
    port = free_port()
    arguments = [str(Path(__file__).parent / "instant_gateway.py"), str(port)]
    with ExitStack() as stack:
        base, _ = stack.enter_context(_server(arguments, port, "/v2/health/ready"))
        fast = infer(base, "tiny", row)
        bare = "bare aiohttp on uvloop"
        targets = {
            bare: infer(stack.enter_context(bare_application()), "tiny", row),
            "fast lane": fast,
            # This header is enough to select the aiohttp lane.
            "aiohttp lane": replace(fast, headers=fast.headers | {"Content-Encoding": "identity"}),
        }
        for target in targets.values():
            wrk(target, CONNECTIONS, 1)
        many = alternate(
            {side: throughput(t, CONNECTIONS, effort.seconds) for side, t in targets.items()}, effort.rounds
        )
        one = alternate({side: latency(t, effort.seconds) for side, t in targets.items()}, effort.rounds)
        large = infer(base, "tiny", np.repeat(row, MANY_ROWS, axis=0))
        bodies = {s: replace(t, headers=t.headers | large.headers, body=large.body) for s, t in targets.items()}
        bulk = alternate(
            {side: throughput(t, FEW_CONNECTIONS, effort.seconds) for side, t in bodies.items()}, effort.rounds
        )
    return Report(
        f"One row of {COLUMNS} FP32 a request, binary both ways, {CONNECTIONS} connections of wrk (one thread, on the "
        f"same cores) and 1; {MANY_ROWS} rows a request over {FEW_CONNECTIONS}; medians of "
        f"{effort.rounds} alternating runs of {effort.seconds:g} s.",
        [
            "server",
            f"requests/s, {CONNECTIONS} connections",
            "ratio",
            "p50 in ms, 1 connection",
            "ratio",
            "GB/s of large bodies",
        ],
        [
            [
                side,
                f"{median(many[side]):,.0f}",
                f"{ratio(many[side], many[bare]):.2f}",
                f"{median(one[side]):.3f}",
                f"{ratio(one[side], one[bare]):.2f}",
                f"{median(bulk[side]) * len(large.body) / 1e9:.1f}",
            ]
            for side in targets
        ],
    )


if __name__ == "__main__":
    main(gateway_floor, seconds=4, rounds=3)
