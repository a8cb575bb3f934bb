"""Runs a part in a process of its own, within its time limit."""

from __future__ import annotations

import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.common import progress
from benchmarks.harness.servers import last_line
from benchmarks.papers.experiment import Experiment, Measurement, read_measurements
from benchmarks.papers.install import ROOT
from benchmarks.papers.parts import Part

_STOP_SECONDS = 30.0
_POLL_SECONDS = 0.5


@dataclass(frozen=True)
class Outcome:
    """All that a part has produced."""

    part: Part
    measurements: Sequence[Measurement]
    seconds: float
    log: str
    error: str | None = None
    """The reason why its process did not finish."""

    @property
    def failures(self) -> list[str]:
        failures = [f"{row.case}, {row.variant}: {row.failure}" for row in self.measurements if row.failure]
        return [*failures, self.error] if self.error else failures


def run_part(part: Part, experiment: Experiment, environment: Mapping[str, str], log_file: Path) -> Outcome:
    """Run a part, and return what it has recorded, even if it crashes or exceeds its time limit."""
    call = experiment.folder / f"{part.name}.pickle"
    call.write_bytes(pickle.dumps((part.module, (experiment, *part.arguments))))
    command = [sys.executable, "-m", "benchmarks.papers.parts", str(call)]
    experiment.results.unlink(missing_ok=True)
    start = time.monotonic()
    with log_file.open("ab+") as log:
        log.truncate(0)
        process = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True
        )
        try:
            code = _wait_and_print(process, part, experiment.results)
            error = f"the part ended with exit code {code}: {last_line(log)}" if code else None
        except subprocess.TimeoutExpired:
            error = f"the part exceeded its time limit of {part.minutes:.3g} minutes; set another with --minutes"
        finally:
            _stop(process)
    seconds = time.monotonic() - start
    return Outcome(part, read_measurements(experiment.results), seconds, log_file.read_text(errors="replace"), error)


def _wait_and_print(process: subprocess.Popen[bytes], part: Part, results: Path) -> int:
    """Print each measurement as soon as the part has recorded it, and return the part's exit code.

    Raises:
        subprocess.TimeoutExpired: The part has exceeded its time limit.
    """
    start = time.monotonic()
    printed = 0
    while True:
        with suppress(subprocess.TimeoutExpired):
            process.wait(_POLL_SECONDS)
        seconds = time.monotonic() - start
        for row in read_measurements(results)[printed:]:
            progress(f"{part.name}: after {seconds:.0f} s, {_format_measurement(row, part.unit)}")
            printed += 1
        if process.returncode is not None:
            return process.returncode
        if seconds > 60 * part.minutes:
            raise subprocess.TimeoutExpired(process.args, seconds)


def _format_measurement(row: Measurement, unit: str) -> str:
    facts = [f"{column}: {text}" for column, text in row.details.items() if text]
    if row.failure:
        facts.insert(0, f"failed: {row.failure}")
    elif row.measured:
        facts.insert(0, f"{row.measured:.4g} {unit}")
    return f"{row.case}, {row.variant}: {'; '.join(facts)}"


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Stop a part and its children, which would otherwise keep GPU memory from the next part."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM)
    with suppress(subprocess.TimeoutExpired):
        process.wait(_STOP_SECONDS)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
