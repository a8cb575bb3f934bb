"""Throughput of 1,024-row requests to four tiny members, compared with the bare models and with mosec."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.ceiling import WARM, Workload, against_bare, sizes_used
from benchmarks.harness.common import Effort, Report, Rounds, alternate, main, ratio, verdict
from benchmarks.harness.load import infer, throughput
from benchmarks.harness.models import PIXELS, TINY_INPUT, tiny_torch
from benchmarks.harness.peer import peer
from benchmarks.harness.planned import fresh_profiles, planned
from benchmarks.harness.serving import runtime
from ensemble_runtime.config import RuntimeConfig

MEMBERS, ROWS, CONNECTIONS = 4, 1024, 4
MANY = 16
"""A connection count whose rows exceed the server's queue capacity."""
SIZES = (64, 128, 256, 512, 1024)
TARGET, TARGET_PEER = 0.85, 1.2
PEER = "mosec"


def bulk(effort: Effort) -> Report:
    """Measure rows/s of the ensemble and its baselines."""
    with fresh_profiles() as folder:
        paths = tiny_torch(folder, MEMBERS)
        as_planned = planned("tiny", paths, TINY_INPUT.shape, SIZES)
        workload = Workload("tiny", paths, TINY_INPUT, ROWS, CONNECTIONS, SIZES)
        outcome = against_bare(workload, effort)
        servers = {
            "ensemble, as `ensemblectl up` plans it": as_planned,
            **{
                f"ensemble, {hosting}": workload.on_all_cores(outcome.batches[hosting], hosting)
                for hosting in outcome.served
            },
        }
        beside = {connections: _beside_peer(paths, servers, connections, effort) for connections in (CONNECTIONS, MANY)}
    rows = [
        [f"bare, {name} loader", f"{median(rates):,.0f}", f"{ratio(rates, outcome.ceiling):.2f}"]
        for name, rates in outcome.bare.items()
    ]
    cells = outcome.bare_cells
    rows.append(["bare, one process a cell", f"{median(cells):,.0f}", f"{ratio(cells, outcome.ceiling):.2f}"])
    for hosting, rates in outcome.served.items():
        share = ratio(rates, outcome.ceiling)
        rows.append([f"ensemble, {hosting}", f"{median(rates):,.0f}", f"{share:.2f} ({verdict(share, TARGET)})"])
    for connections, found in beside.items():
        for side, rates in found.items():
            share = ratio(rates, found[PEER])
            judged = f"{share:.2f} times {PEER} ({verdict(share, TARGET_PEER)})" if side != PEER else ""
            rows.append([f"{side}, {connections} connections", f"{median(rates):,.0f}", judged])
    return Report(
        f"{MEMBERS} TorchScript MLPs (784 -> 256 -> 10), every member on every core, each side at its best "
        f"batch sizes ({sizes_used(outcome)}); {ROWS:,} rows a request, {CONNECTIONS} connections, wrk on "
        f"the same cores; bare: a pinned process a core with all members; below, in runs of their own: beside {PEER}, "
        f"which has a process a core and bare numbers as bodies; medians of {effort.rounds} alternating "
        f"runs of {effort.seconds:g} s.",
        ["side", "rows/s", "ratio"],
        rows,
    )


def _beside_peer(
    paths: Sequence[Path], servers: Mapping[str, RuntimeConfig], connections: int, effort: Effort
) -> dict[str, Rounds]:
    """Measure rows/s of the ensemble and of the peer server; a failed request aborts the benchmark."""
    request = np.random.default_rng(0).random((ROWS, PIXELS), dtype=np.float32)
    with ExitStack() as stack:
        targets = {PEER: stack.enter_context(peer(paths, request, 1))}
        for side, configuration in servers.items():
            base, _ = stack.enter_context(runtime(configuration))
            targets[side] = infer(base, configuration.name, request)
        sides = {side: throughput(target, connections, effort.seconds, WARM) for side, target in targets.items()}
        return {side: [ROWS * rate for rate in rates] for side, rates in alternate(sides, effort.rounds).items()}


if __name__ == "__main__":
    main(bulk)
