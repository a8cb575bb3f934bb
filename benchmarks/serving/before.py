"""Compares this tree with another commit on single rows and large requests for tiny MLPs, and on images for CNNs.

In the environment, BASE names the commit; HEAD by default, which compares what is not committed. ONLY is a part of the
names of the ensembles to compare, e.g. "planned". STARTS says how often both sides are started.
"""

from __future__ import annotations

import math
import os
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from statistics import mean, median, stdev

import numpy as np

from benchmarks.harness.common import Effort, Report, Rounds, main, progress, ratio
from benchmarks.harness.configurations import ON_CORES, dealt_out, everywhere
from benchmarks.harness.load import FailedRequestsError, infer, wrk
from benchmarks.harness.models import IMAGE_INPUT, TINY_INPUT, convolutional, tiny_torch
from benchmarks.harness.planned import fresh_profiles, planned
from benchmarks.harness.servers import export_commit
from benchmarks.harness.serving import runtime
from ensemble_runtime.config import RuntimeConfig

BASE = os.environ.get("BASE", "HEAD")
ONLY = os.environ.get("ONLY", "")
STARTS = max(2, int(os.environ.get("STARTS", "6")))
HERE = Path(__file__).parents[2]
OURS = "this tree"
MEMBERS = 4
WIDTHS = (12, 20, 28, 36)
BATCHES = (1, 8, 64, 512)

Load = tuple[int, int]
"""Rows of a request, and connections."""
Results = dict[str, dict[str, Rounds]]
"""Measurements of one start, by side and metric."""
SMALL, LARGE, IMAGES = ((1, 64), (1, 1)), ((1024, 4), (1024, 16)), ((1, 16), (1, 1))


@dataclass(frozen=True)
class Case:
    """An ensemble and the loads to send to it."""

    name: str
    config: RuntimeConfig
    loads: tuple[Load, ...]
    theirs: RuntimeConfig | None = None
    """The configuration for the other commit, if it needs a different one."""


def before(effort: Effort) -> Report:
    """Compare throughput, and at one connection the p50 and p99 latency."""
    with fresh_profiles(), tempfile.TemporaryDirectory() as folder:
        tree = export_commit(BASE, Path(folder) / "before")
        cases = [case for case in _list_cases(Path(folder), tree) if ONLY in case.name]
        rows = [row for case in cases for row in _compare(case, tree, effort)]
    return Report(
        f"With `BASE={BASE}`. {MEMBERS} tiny MLPs, or {len(WIDTHS)} CNNs; binary bodies, wrk with "
        f"one thread on the same cores; {effort.rounds} alternating runs of {effort.seconds:g} s after each of "
        f"{STARTS} starts, since one start is some percent faster than the next. Ratios are means of the starts, with "
        "their standard error.",
        ["ensemble", "rows per request, connections", "metric", BASE, OURS, "times as fast"],
        rows,
    )


def _list_cases(folder: Path, tree: Path) -> Iterator[Case]:
    tiny, heavy = tiny_torch(folder, MEMBERS), convolutional(folder, WIDTHS)
    config = planned("tiny", tiny, TINY_INPUT.shape, BATCHES)
    supports_fusion = any((tree / "runtime/ensemble_runtime" / path).exists() for path in ("folds.py", "engines"))
    theirs = None if supports_fusion else planned("tiny", tiny, TINY_INPUT.shape, BATCHES, fuse=False)
    yield Case("MLPs as planned", config, SMALL + LARGE, theirs)
    for hosting in ON_CORES:
        yield Case(f"MLPs, {hosting}", dealt_out("tiny", tiny, TINY_INPUT, hosting), SMALL)
        yield Case(f"MLPs everywhere, {hosting}", everywhere("tiny", tiny, TINY_INPUT, hosting, [512] * MEMBERS), LARGE)
        yield Case(f"CNNs, {hosting}", everywhere("cnn", heavy, IMAGE_INPUT, hosting, [8] * len(heavy)), IMAGES)


def _compare(case: Case, tree: Path, effort: Effort) -> list[list[str]]:
    found: dict[Load, list[Results]] = {load: [] for load in case.loads}
    sides = [(BASE, case.theirs or case.config, tree), (OURS, case.config, HERE)]
    for start in range(STARTS):
        progress(f"{case.name}: start {start + 1} of {STARTS}")
        with ExitStack() as stack:
            bases = {side: stack.enter_context(runtime(config, at))[0] for side, config, at in sides[:: (-1) ** start]}
            for load, starts in found.items():
                starts.append(_measure(bases, case.config, load, effort))
    return [
        [case.name, f"{rows}, {connections}", metric, *_summarize(starts, metric)]
        for (rows, connections), starts in found.items()
        for metric in (("p50 ms", "p99 ms") if connections == 1 else ("requests/s",))
    ]


def _measure(bases: Mapping[str, str], config: RuntimeConfig, load: Load, effort: Effort) -> Results:
    """Load both sides in alternating rounds. The other commit is left out if it returns errors under this load."""
    rows, connections = load
    values = np.random.default_rng(0).random((rows, *config.inputs[0].shape), dtype=np.float32)
    targets = {side: infer(base, config.name, values) for side, base in bases.items()}
    wrk(targets[OURS], connections, 1)
    try:
        wrk(targets[BASE], connections, 1)
    except FailedRequestsError:
        del targets[BASE]
    results: Results = {side: defaultdict(list) for side in targets}
    for _ in range(effort.rounds):
        for side, target in targets.items():
            run = wrk(target, connections, effort.seconds)
            for metric, value in (("requests/s", run.per_second), ("p50 ms", run.p50_ms), ("p99 ms", run.p99_ms)):
                results[side][metric].append(value)
    return results


def _summarize(starts: Sequence[Results], metric: str) -> list[str]:
    is_latency = metric.endswith("ms")

    def format_median(side: str) -> str:
        value = median(chain.from_iterable(start[side][metric] for start in starts))
        return f"{value:.2f}" if is_latency else f"{value:,.0f}"

    if not all(BASE in start for start in starts):
        return ["errors", format_median(OURS), ""]
    numerator, denominator = (BASE, OURS) if is_latency else (OURS, BASE)
    speeds = [ratio(start[numerator][metric], start[denominator][metric]) for start in starts]
    error = stdev(speeds) / math.sqrt(len(speeds))
    return [format_median(BASE), format_median(OURS), f"{mean(speeds):.3f} ± {error:.3f}"]


if __name__ == "__main__":
    main(before, seconds=1, rounds=3)
