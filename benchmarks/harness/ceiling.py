"""The comparison that compute.py and bulk.py share: an ensemble on all cores against the bare models."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np
from numpy.typing import NDArray

from benchmarks.harness.bare_members import BareMembers, bare_cells, bare_members, loaders
from benchmarks.harness.common import Effort, Rounds, alternate, cores, progress
from benchmarks.harness.configurations import ON_CORES, everywhere
from benchmarks.harness.load import infer, throughput
from benchmarks.harness.serving import runtime
from ensemble_runtime.config import Hosting, RuntimeConfig, TensorSpec

WARM = 2.0
"""Warm-up duration in seconds."""
SCAN = 1.0
"""Duration in seconds of a run that selects batch sizes."""


_CELLS = "bare, one process a cell"


@dataclass(frozen=True)
class Workload:
    """The models and the load of a benchmark."""

    name: str
    paths: Sequence[Path]
    input: TensorSpec
    rows: int
    """Rows per request."""
    connections: int
    sizes: Sequence[int]
    """Batch sizes to choose from."""

    def on_all_cores(self, batches: Sequence[int], hosting: Hosting) -> RuntimeConfig:
        """Return a configuration with every member on every core."""
        return everywhere(self.name, self.paths, self.input, hosting, batches)


@dataclass(frozen=True)
class Outcome:
    """Rows/s of each variant, and the batch sizes used."""

    bare: dict[str, Rounds]
    bare_cells: Rounds
    """The bare models in one process per cell, with the loader and batch sizes of the upper bound."""
    served: dict[Hosting, Rounds]
    batches: dict[str, list[int]]
    """The best batch sizes for "bare" and for each hosting mode."""

    @property
    def ceiling(self) -> Rounds:
        """The rates of the faster bare loader."""
        return max(self.bare.values(), key=median)


def against_bare(workload: Workload, effort: Effort) -> Outcome:
    """Measure all variants in alternating rounds on the same models and cores, each at its best batch sizes."""
    pool = np.random.default_rng(0).random((max(64, 4 * max(workload.sizes)), *workload.input.shape), dtype=np.float32)
    with ExitStack() as stack:
        bare = {
            name: stack.enter_context(bare_members(workload.paths, loader, pool, cores()))
            for name, loader in loaders(workload.input).items()
        }
        batches = {"bare": _best_bare(bare, workload.sizes, effort)}
        request = pool[: workload.rows]
        targets = {}
        for hosting in ON_CORES:
            batches[hosting] = _best_served(workload, hosting, batches["bare"], request, effort)
            base, _ = stack.enter_context(runtime(workload.on_all_cores(batches[hosting], hosting)))
            targets[hosting] = infer(base, workload.name, request)
        progress(f"best batch sizes: {batches}")
        bare_sides = {name: _bare_rate(members, batches["bare"], effort) for name, members in bare.items()}
        rates = {name: side() for name, side in bare_sides.items()}
        best = max(rates, key=rates.__getitem__)
        cells = stack.enter_context(bare_cells(workload.paths, loaders(workload.input)[best], pool, cores()))
        rows = _as_many_rows(rates[best] / len(cores()) * effort.seconds, batches["bare"])
        served_sides = {
            str(hosting): throughput(target, workload.connections, effort.seconds, WARM)
            for hosting, target in targets.items()
        }
        bare_sides[_CELLS] = lambda: cells.rows_per_second(batches["bare"], rows)
        found = alternate({**bare_sides, **served_sides}, effort.rounds)
    served = {hosting: [workload.rows * rate for rate in found[str(hosting)]] for hosting in ON_CORES}
    return Outcome({name: found[name] for name in bare}, found[_CELLS], served, batches)


def _as_many_rows(rows: float, batches: Sequence[int]) -> int:
    """Round a row count to a multiple of the largest batch."""
    largest = max(batches)
    return max(1, round(rows / largest)) * largest


def _bare_rate(members: BareMembers, batches: Sequence[int], effort: Effort) -> Callable[[], float]:
    return lambda: members.rows_per_second(batches, effort.seconds)


def _best_bare(bare: Mapping[str, BareMembers], sizes: Sequence[int], effort: Effort) -> list[int]:
    """Return the best batch sizes of the faster loader."""
    seconds = min(SCAN, effort.seconds)
    choices = {name: members.best_batches(sizes, seconds) for name, members in bare.items()}
    rates = {name: bare[name].rows_per_second(choices[name], effort.seconds) for name in bare}
    return choices[max(rates, key=lambda name: rates[name])]


def _best_served(
    workload: Workload, hosting: Hosting, best_bare: list[int], request: NDArray[np.float32], effort: Effort
) -> list[int]:
    """Try the best bare batch sizes and each uniform size, as `plan --measure` would, and return the fastest."""
    seconds = min(2 * SCAN, effort.seconds)
    rates: dict[tuple[int, ...], float] = {}
    choices: list[list[int]] = [best_bare, *([size] * len(workload.paths) for size in workload.sizes)]
    for choice in choices:
        with runtime(workload.on_all_cores(choice, hosting)) as (base, _):
            target = infer(base, workload.name, request)
            rates[tuple(choice)] = throughput(target, workload.connections, seconds, SCAN)()
    return list(max(rates, key=rates.__getitem__))


def sizes_used(outcome: Outcome) -> str:
    """Format the batch sizes of each variant."""
    return "; ".join(f"{side} {', '.join(map(str, sizes))}" for side, sizes in outcome.batches.items())
