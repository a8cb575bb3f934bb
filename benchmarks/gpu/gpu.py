"""Benchmarks ensembles on one GPU: the runtime against the GPU's ceiling, a baseline, and other servers.

It takes at most ten minutes and needs no network (see gpu_packages.py). A variant ("side") that fails or runs out of
time is marked in its row. `--small` runs the same variants with small models, and `--device cpu` runs those on CPU.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from benchmarks.gpu import gpu_packages
from benchmarks.gpu.gpu_cases import Case, Work, cases
from benchmarks.gpu.gpu_load import responses_per_second
from benchmarks.gpu.gpu_sides import (
    AS_ONE,
    BASELINE,
    CEILING,
    FASTAPI,
    LITSERVE,
    MOSEC,
    PRECISIONS,
    RUNTIME,
    find_device,
    probabilities,
    program,
)
from benchmarks.harness.common import RESULTS, Report, Rounds, cores, progress, publish, ratio, record, verdict
from benchmarks.harness.load import Target
from benchmarks.harness.servers import Server, ask, free_port, last_line

PEERS = (FASTAPI, LITSERVE, MOSEC)
RESIDENT = "the same, rows there already"
FOLDS = "the same as folds, weights stacked"
SIDES = (CEILING, RESIDENT, FOLDS, BASELINE, RUNTIME, AS_ONE, FASTAPI, LITSERVE, MOSEC)
MEASUREMENT_ORDER = (RUNTIME, CEILING, BASELINE, AS_ONE, FOLDS, RESIDENT, *PEERS)
"""The order of measurement. The last variants are dropped if time runs out."""
HEADER = ("ensemble", "side", "rows/s", "the runtime to it", "asked")
NAIVE_TARGET = 3.0
"""The target speedup over a naive web server. Up to 10 is expected."""
BATCHING_TARGET = 1.0
"""The target speedup over servers that batch."""

WARM = 1.0
"""Seconds of warm-up load before each timed run."""
SHORTEST = 0.5
"""The shortest meaningful run, in seconds."""
STARTUP_TIMEOUT = 150.0
"""The startup timeout of a variant, in seconds."""
TUNING = 12.0
"""Seconds that the ceiling may spend on finding its best batch sizes."""
TOLERANCE = 0.05
"""The allowed difference between variants, relative to the largest probability. They compute in FP16."""


@dataclass
class Outcome:
    """The results of one ensemble, by variant."""

    rates: dict[str, Rounds] = field(default_factory=dict)
    """Rows/s of each round."""
    reasons: dict[str, str] = field(default_factory=dict)
    """The reason why a variant was not measured, or not completely."""


@dataclass(frozen=True)
class Plan:
    """The time budget."""

    seconds: float
    """The maximum duration of a timed run."""
    rounds: int
    end: float
    """The overall deadline, on the monotonic clock."""

    def left(self) -> float:
        """Return the seconds until the deadline."""
        return self.end - time.monotonic()


def benchmark(chosen: Sequence[Case], kind: str, device: Mapping[str, Any], plan: Plan) -> Iterator[Report]:
    """Measure each ensemble within its share of the remaining time, and yield a report after each."""
    precision = {"float16": "FP16", "float32": "FP32"}[PRECISIONS[kind]]
    where = f"On one {device['type']}, in {precision}"
    outcomes = {case.name: Outcome(reasons=dict.fromkeys(SIDES, "ended before")) for case in chosen}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        exported = _export(chosen, kind, folder, plan)
        for i, case in enumerate(chosen):
            share = replace(plan, end=time.monotonic() + plan.left() / (len(chosen) - i))
            files = exported[case.name]
            if isinstance(files, str):
                outcomes[case.name] = Outcome(reasons=dict.fromkeys(SIDES, files))
            else:
                outcomes[case.name] = Ensemble(Work(case, kind, files), device, folder, share).measured()
            yield _report(chosen, outcomes, plan, where)


def without_gpu(chosen: Sequence[Case], plan: Plan) -> Report:
    """Return the table for a machine without a GPU."""
    outcome = Outcome(reasons=dict.fromkeys(SIDES, "no GPU"))
    return _report(chosen, {case.name: outcome for case in chosen}, plan, "There was no GPU")


def _export(chosen: Sequence[Case], kind: str, folder: Path, plan: Plan) -> dict[str, tuple[str, ...] | str]:
    """Return each ensemble's files, or the reason why the export failed."""
    progress("exporting the models")
    wanted = {(case, architecture): [] for case in chosen for architecture in case.members}
    for case in chosen:
        for i, architecture in enumerate(case.members):
            wanted[case, architecture].append(str(folder / f"{case.name}-{i}.pt2"))
    with ThreadPoolExecutor(max(2, len(cores()) // 2)) as pool:
        tasks = {key: pool.submit(_export_one, *key, PRECISIONS[kind], files, plan) for key, files in wanted.items()}
        faults = {case.name: reason for (case, _), task in tasks.items() if (reason := task.result())}
    return {
        case.name: faults.get(case.name)
        or tuple(str(folder / f"{case.name}-{i}.pt2") for i in range(len(case.members)))
        for case in chosen
    }


def _export_one(case: Case, architecture: str, precision: str, files: Sequence[str], plan: Plan) -> str | None:
    """Write one architecture's files, and return the reason if that fails."""
    script, shape = str(Path(__file__).parent / "gpu_models.py"), ",".join(map(str, case.shape))
    with tempfile.TemporaryFile() as log:
        command = [sys.executable, script, architecture, case.datatype, shape, precision, *files]
        try:
            done = subprocess.run(command, stdout=log, stderr=log, timeout=max(1.0, plan.left() / 2))
        except subprocess.TimeoutExpired:
            return f"no time left to export {architecture}"
        return f"exporting {architecture}: {last_line(log)}" if done.returncode else None


class Ensemble:
    """Runs all variants of one ensemble at the same time, and measures them alternately."""

    def __init__(self, work: Work, device: Mapping[str, Any], folder: Path, plan: Plan) -> None:
        self._work, self._device, self._folder, self._plan = work, device, folder, plan
        self._outcome = Outcome()
        self._targets: dict[str, Target] = {}
        self._servers: dict[str, Server] = {}
        self._reference: np.ndarray[Any, Any] | None = None

    def measured(self) -> Outcome:
        """Start all variants, measure them in rounds, and stop them."""
        progress(f"{self._work.case.name}: {self._work.case.title}")
        with ExitStack() as stack:
            # The baseline starts first, because it finds the best batch size of each member.
            self._start(stack, [BASELINE])
            self._await([BASELINE], self._plan.left() / 3)
            self._work = replace(self._work, batches=self._best_batches())
            self._start(stack, [CEILING, RUNTIME, *PEERS])
            # The two runtime variants start one after the other, because both autotune. The others load meanwhile.
            self._await([RUNTIME], self._spare(MEASUREMENT_ORDER[:3]))
            if len(set(self._work.case.members)) > 1:
                self._outcome.reasons[AS_ONE] = "members of several architectures"
            else:
                self._start(stack, [AS_ONE])
            self._await([CEILING, *PEERS, AS_ONE], self._spare())
            for side, words in ((RUNTIME, "ms with '"), (AS_ONE, "fusion group")):
                if side not in self._outcome.reasons:
                    for line in self._servers[side].said(words):  # the autotuning results
                        progress(line)
            self._attempt(CEILING, self._tune)
            if CEILING in self._outcome.reasons:
                self._outcome.reasons |= dict.fromkeys((RESIDENT, FOLDS), self._outcome.reasons[CEILING])
            self._attempt(FOLDS, self._tune_folds)
            self._rounds()
            for started in self._servers.values():
                started.terminate()  # all at once, since some are slow to stop
        return self._outcome

    def _spare(self, sides: Sequence[str] = SIDES) -> float:
        """Return the seconds available for startup, reserving one short run for each of these variants."""
        return self._plan.left() - TUNING - len(sides) * (WARM + SHORTEST)

    def _start(self, stack: ExitStack, sides: Sequence[str]) -> None:
        for side in sides:
            made = program(side, self._work, self._device, self._folder, free_port())
            self._targets[side] = made.target
            server = Server(made.arguments, made.environment, is_ours=side in (RUNTIME, AS_ONE))
            self._servers[side] = stack.enter_context(closing(server))

    def _await(self, sides: Sequence[str], patience: float) -> None:
        """Wait up to `patience` seconds for all these variants."""
        end = time.monotonic() + min(STARTUP_TIMEOUT, patience)
        for side in sides:
            self._attempt(side, partial(self._compare, side, end))

    def _compare(self, side: str, end: float) -> None:
        """Wait for a variant, and check that its outputs match the first variant's.

        Raises:
            RuntimeError: The outputs differ, or the variant did not start in time.
        """
        response = self._servers[side].first_answer(self._targets[side], max(1.0, end - time.monotonic()))
        found = probabilities(self._work, response)
        if self._reference is None:
            self._reference = found
        if not np.allclose(found, self._reference, rtol=0, atol=TOLERANCE * float(self._reference.max())):
            raise RuntimeError("it answers differently from the others")

    def _best_batches(self) -> tuple[int, ...]:
        if BASELINE in self._outcome.reasons:
            return (max(self._work.case.sizes),) * len(self._work.files)
        sizes = json.loads(ask(replace(self._targets[BASELINE], body=b""), 10))
        progress(f"best batch sizes: {sizes}")
        return tuple(sizes)

    def _tune(self) -> None:
        progress(f"ceiling, rows/s by batch size: {self._tuned('/tune')}")

    def _tune_folds(self) -> None:
        if len(set(self._work.case.members)) > 1:
            raise RuntimeError("members of several architectures")
        progress(f"as folds, rows/s by batch size: {self._tuned('/tune-folds')}")

    def _tuned(self, path: str) -> Any:
        """Return the ceiling's tuning results. A trial that has started may overrun the budget."""
        patience = max(2.0, self._spare() + TUNING)
        return self._command(f"{path}?seconds={min(TUNING, patience / 2)}", patience)

    def _rounds(self) -> None:
        active = sum(side not in self._outcome.reasons for side in SIDES)
        seconds_each = self._plan.left() / max(1, active)
        rounds = max(1, min(self._plan.rounds, int(seconds_each / (WARM + SHORTEST))))
        seconds = max(SHORTEST, min(self._plan.seconds, seconds_each / rounds - WARM))
        for turn in range(rounds):
            for side in MEASUREMENT_ORDER:
                if side in self._outcome.reasons:
                    continue
                if self._plan.left() > seconds / 2:
                    self._attempt(side, partial(self._run, side, seconds, turn))
                elif side not in self._outcome.rates:  # results of earlier rounds are kept
                    self._outcome.reasons[side] = "no time left"

    def _run(self, side: str, seconds: float, turn: int) -> None:
        rate = self._rate(side, seconds)
        self._outcome.rates.setdefault(side, []).append(rate)
        progress(f"round {turn + 1}: {side} {rate:,.0f} rows/s")

    def _rate(self, side: str, seconds: float) -> float:
        case = self._work.case
        if side in (CEILING, RESIDENT, FOLDS):
            ways = f"copies={int(side != RESIDENT)}&folds={int(side == FOLDS)}"
            return float(self._command(f"/loop?seconds={seconds}&{ways}", seconds + self._request_timeout()))
        clients = 1 if len(cores()) < 8 else 2
        return case.rows * responses_per_second(self._targets[side], case.connections, seconds, WARM, clients)

    def _request_timeout(self) -> float:
        """Return the timeout of a request, so that a hanging variant does not use up the time of the others."""
        return max(5.0, min(30.0, self._plan.left() / 4))

    def _command(self, path: str, timeout: float) -> Any:
        base = self._targets[CEILING].url.removesuffix("/predict")
        return json.loads(ask(Target(base + path, {}, b""), timeout))

    def _attempt(self, side: str, step: Callable[[], None]) -> None:
        """Run a step for a variant. If it fails, drop the variant and continue with the others."""
        if side in self._outcome.reasons:
            return
        try:
            step()
        except (RuntimeError, OSError, ValueError) as error:
            self._outcome.reasons[side] = str(error)
            progress(f"{side}: {error}")
            if side in self._servers:
                progress(self._servers[side].tail())
                self._servers[side].close(patience=1.0)  # it must not compete with the others


def _report(chosen: Sequence[Case], outcomes: Mapping[str, Outcome], plan: Plan, where: str) -> Report:
    requests = ", ".join(f"{case.name} {case.rows} on {case.connections}" for case in chosen)
    return Report(
        f"{where}; torch.export archives with random weights, the same for all sides. Ceiling: one process at its "
        "best batch size, members as CUDA graphs with batch norms folded, copies through pinned memory beside the "
        "kernels, no HTTP; as folds: members of one architecture as one module, whose weights have one more axis. "
        "One synchronous process a member: each at its best batch size, behind an HTTP front that "
        "joins requests. The runtime: `ensemble-runtime serve`, a cell a member at the same batch sizes; folds as one: "
        "in one cell, as one model where that is no slower. FastAPI, "
        "LitServe and mosec: all members in one process. Rows of a request, and connections: "
        f"{requests}; binary bodies, clients on the same machine; medians of up to {plan.rounds} alternating runs of "
        f"at most {plan.seconds:g} s. Asked is what the runtime is to reach on an H200, as a multiple of each side.",
        HEADER,
        [_row(case, side, outcomes[case.name]) for case in chosen for side in SIDES],
    )


def _row(case: Case, side: str, outcome: Outcome) -> list[str]:
    name = f"{case.name}: {case.title}" if side == SIDES[0] else case.name
    target = _target_ratio(case, side)
    wanted = "" if target is None else f"at least {target:g}"
    reason = _cell(outcome.reasons.get(side, ""))
    rates, own = outcome.rates.get(side, []), outcome.rates.get(RUNTIME, [])
    if not rates:
        return [name, side, f"not measured: {reason}", "", wanted]
    rate = f"{median(rates):,.0f}" + (f"; then: {reason}" if reason else "")
    if side == RUNTIME or not own:
        return [name, side, rate, "1" if side == RUNTIME else "", wanted]
    both = min(len(own), len(rates))  # time may have run out in the middle of a round
    share = ratio(own[:both], rates[:both])
    judged = wanted if case.trial or target is None else verdict(share, target)
    return [name, side, rate, f"{share:.2f}", judged]


def _target_ratio(case: Case, side: str) -> float | None:
    """Return the runtime's target throughput, as a multiple of a variant's."""
    others = {FASTAPI: NAIVE_TARGET, LITSERVE: BATCHING_TARGET, MOSEC: BATCHING_TARGET}
    return {CEILING: case.of_ceiling, BASELINE: case.of_baseline, **others}.get(side)


def _cell(text: str) -> str:
    return " ".join(text.replace("|", "/").split())


def _publish_all(reports: Iterable[Report], file: Path | None) -> None:
    """Record each report and print the last, so that results survive an interruption."""
    last = None
    try:
        for last in reports:
            if file is not None:
                record("gpu.py", last, file)
    finally:
        if last is not None:
            publish("gpu.py", last, file=None)


def main() -> None:
    """Run from the command line."""
    default_file = RESULTS / "gpu.md"
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu: small models on cores")
    parser.add_argument("--small", action="store_true", help="small models: whether all sides work, in minutes")
    parser.add_argument("--ensembles", default="ABCD", help="which of A, B, C and D (default all)")
    parser.add_argument("--seconds", type=float, default=5, help="of each timed run, at most (default 5)")
    parser.add_argument("--rounds", type=int, default=2, help="timed runs of each side (default 2)")
    parser.add_argument("--minutes", type=float, default=9.5, help="for everything (default 9.5)")
    parser.add_argument(
        "--record", nargs="?", type=Path, const=default_file, metavar="FILE",
        help="write the report into a file (default benchmarks/results/gpu.md)",
    )  # fmt: skip
    options = parser.parse_args()
    small = options.small or options.device == "cpu"
    if small and options.record == default_file:
        parser.error("--record: what small models reach is no result; leave out --small and --device cpu")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the servers are stopped
    plan = Plan(options.seconds, options.rounds, time.monotonic() + 60 * options.minutes)
    chosen = [case for case in cases(small=small) if case.name in options.ensembles]
    with tempfile.TemporaryDirectory() as packages:
        try:
            os.environ |= gpu_packages.provide(Path(packages))
            device = find_device(options.device)
        except RuntimeError as error:
            sys.exit(f"gpu.py: {error}")
        if device is None and options.record == default_file:
            sys.exit("gpu.py: there is no GPU on this machine, so nothing is recorded")
        reports = benchmark(chosen, options.device, device, plan) if device else [without_gpu(chosen, plan)]
        _publish_all(reports, options.record)


if __name__ == "__main__":
    main()
