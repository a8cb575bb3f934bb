"""Whether serving has become slower: this tree beside another commit, under the loads of plumbing, bulk and compute.

In the environment, BASE names the commit; HEAD by default, which compares what is not committed. ONLY is a part of the
names of the ensembles to compare, e.g. "planned". STARTS says how often both sides are started.
"""

from __future__ import annotations

import io
import math
import os
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from statistics import mean, median, stdev

import numpy as np
from common import Effort, Report, Rounds, alternate, main, progress, ratio, verdict
from compute import WIDTHS
from configurations import ON_CORES, dealt_out, everywhere
from load import FailedRequestsError, infer, latency, throughput, wrk
from models import IMAGE_INPUT, TINY_INPUT, convolutional, tiny_torch
from planned import fresh_profiles, planned
from serving import runtime

from ensemble_runtime.config import RuntimeConfig

BASE = os.environ.get("BASE", "HEAD")
ONLY = os.environ.get("ONLY", "")
STARTS = max(2, int(os.environ.get("STARTS", "6")))
HERE = Path(__file__).parent.parent
OURS = "this tree"
MEMBERS = 4
BATCHES = (1, 8, 64, 512)
TARGET = 0.98

Load = tuple[int, int]
"""Rows of a request, and connections."""
SMALL, LARGE, IMAGES = ((1, 64), (1, 1)), ((1024, 4), (1024, 16)), ((1, 16),)


@dataclass(frozen=True)
class Case:
    """An ensemble, and what it is asked."""

    name: str
    config: RuntimeConfig
    loads: tuple[Load, ...]
    theirs: RuntimeConfig | None = None
    """What the other commit serves in its place."""


def before(effort: Effort) -> Report:
    """Compare both by answers a second, and at one connection by the median latency."""
    with fresh_profiles(), tempfile.TemporaryDirectory() as folder:
        tree = _exported(Path(folder) / "before")
        cases = [case for case in _cases(Path(folder), tree) if ONLY in case.name]
        rows = [row for case in cases for row in _compared(case, tree, effort)]
    return Report(
        f"With `BASE={BASE}`. The {MEMBERS} MLPs of plumbing and bulk, the CNNs of compute; binary bodies, wrk with "
        f"one thread on the same cores; {effort.rounds} alternating runs of {effort.seconds:g} s after each of "
        f"{STARTS} starts, since one start is some percent faster than the next. Ratios are means of the starts, with "
        "their standard error.",
        ["ensemble", "rows of a request, connections", BASE, OURS, "times as fast"],
        rows,
    )


def _cases(folder: Path, tree: Path) -> Iterator[Case]:
    tiny, heavy = tiny_torch(folder, MEMBERS), convolutional(folder, WIDTHS)
    config = planned("tiny", tiny, TINY_INPUT.shape, BATCHES)
    knows_folds = (tree / "runtime/ensemble_runtime/folds.py").exists()
    theirs = None if knows_folds else planned("tiny", tiny, TINY_INPUT.shape, BATCHES, fuse=False)
    yield Case("MLPs as planned", config, SMALL + LARGE, theirs)
    for hosting in ON_CORES:
        yield Case(f"MLPs, {hosting}", dealt_out("tiny", tiny, TINY_INPUT, hosting), SMALL)
        yield Case(f"MLPs everywhere, {hosting}", everywhere("tiny", tiny, TINY_INPUT, hosting, [512] * MEMBERS), LARGE)
        yield Case(f"CNNs, {hosting}", everywhere("cnn", heavy, IMAGE_INPUT, hosting, [8] * len(heavy)), IMAGES)


def _compared(case: Case, tree: Path, effort: Effort) -> list[list[str]]:
    found: dict[Load, list[dict[str, Rounds]]] = {load: [] for load in case.loads}
    sides = [(BASE, case.theirs or case.config, tree), (OURS, case.config, HERE)]
    for start in range(STARTS):
        progress(f"{case.name}: start {start + 1} of {STARTS}")
        with ExitStack() as stack:
            bases = {side: stack.enter_context(runtime(config, at))[0] for side, config, at in sides[:: (-1) ** start]}
            for load, starts in found.items():
                starts.append(_measured(bases, case.config, load, effort))
    return [
        [case.name, f"{rows}, {connections}", *_figures(starts, lone=connections == 1)]
        for (rows, connections), starts in found.items()
    ]


def _measured(bases: Mapping[str, str], config: RuntimeConfig, load: Load, effort: Effort) -> dict[str, Rounds]:
    """By side; without the other commit where that answers errors under this load."""
    rows, connections = load
    values = np.random.default_rng(0).random((rows, *config.inputs[0].shape), dtype=np.float32)
    targets = {side: infer(base, config.name, values) for side, base in bases.items()}
    wrk(targets[OURS], connections, 1)
    try:
        wrk(targets[BASE], connections, 1)
    except FailedRequestsError:
        del targets[BASE]
    measures = {
        side: latency(target, effort.seconds) if connections == 1 else throughput(target, connections, effort.seconds)
        for side, target in targets.items()
    }
    return alternate(measures, effort.rounds)


def _figures(starts: Sequence[Mapping[str, Rounds]], *, lone: bool) -> list[str]:
    def of(side: str) -> str:
        value = median(chain.from_iterable(start[side] for start in starts))
        return f"{value:.2f} ms, median" if lone else f"{value:,.0f} requests/s"

    if not all(BASE in start for start in starts):
        return ["errors", of(OURS), ""]
    speeds = [ratio(start[BASE], start[OURS]) if lone else ratio(start[OURS], start[BASE]) for start in starts]
    speed, error = mean(speeds), stdev(speeds) / math.sqrt(len(speeds))
    return [of(BASE), of(OURS), f"{speed:.3f} ± {error:.3f} ({verdict(speed, TARGET)})"]


def _exported(folder: Path) -> Path:
    """The code of the other commit."""
    command = ["git", "-C", HERE, "archive", BASE, "runtime", "operator"]
    done = subprocess.run(command, capture_output=True)
    if done.returncode:
        raise RuntimeError(done.stderr.decode().strip())
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder


if __name__ == "__main__":
    main(before, seconds=1, rounds=3)
