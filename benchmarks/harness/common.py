"""Shared benchmark code: command line, machine description, alternating rounds, and recorded results."""

from __future__ import annotations

import argparse
import os
import platform
import re
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import median

RESULTS = Path(__file__).parents[1] / "results"
_TARGET = r"(?:(?:growth|share|time) )?at (?:least|most) [^:(),]+: (?:met by threads|met|missed)"
_VERDICT = re.compile(rf" ?\((?:{_TARGET})\)|{_TARGET}|(?<=within chance): met|\d+ of \d+ met,.*")


@dataclass(frozen=True)
class Report:
    """A benchmark's method and its table of results."""

    method: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True)
class Effort:
    """The duration and number of timed runs."""

    seconds: float
    """Duration of each run."""
    rounds: int
    """Runs per variant; medians are reported."""


def main(benchmark: Callable[[Effort], Report], *, seconds: float = 8, rounds: int = 3, variant: str = "") -> None:
    """Run a benchmark from the command line and print its report; `--record` also saves it in results/.

    `variant` is the name of the option that selected another benchmark of the same script.
    """
    script = Path(sys.argv[0]).name
    module = sys.modules[benchmark.__module__]
    parser = argparse.ArgumentParser(description=module.__doc__)
    parser.add_argument("--seconds", type=float, default=seconds, help=f"of each timed run (default {seconds:g})")
    parser.add_argument("--rounds", type=int, default=rounds, help=f"timed runs of each side (default {rounds})")
    parser.add_argument("--record", action="store_true", help="save the report in benchmarks/results/")
    options = parser.parse_args()
    try:
        report = benchmark(Effort(options.seconds, options.rounds))
    except RuntimeError as error:
        sys.exit(f"{script}: {error}")
    name = Path(script).stem + (f"_{variant}" if variant else "")
    publish(
        f"{script} --{variant}" if variant else script, report, file=RESULTS / f"{name}.md" if options.record else None
    )


def publish(script: str, report: Report, *, file: Path | None) -> None:
    """Print a script's report, and record it in `file` if given."""
    print(_rendered(script, report))
    if file is not None:
        record(script, report, file)


def record(script: str, report: Report, file: Path) -> None:
    """Write a report to a file, with the date and the commit. Targets are left out: only the terminal shows them."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"# {Path(script).stem}\n\n{describe_origin()}\n\n{_rendered(script, without_verdicts(report))}")


def describe_origin() -> str:
    """Return a sentence with today's date and the commit."""
    commit = ""
    with suppress(FileNotFoundError):  # git is not installed
        describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
        commit = subprocess.run(describe, cwd=RESULTS.parent, capture_output=True, text=True).stdout.strip()
    return f"Measured on {datetime.now(UTC):%Y-%m-%d}, at commit {commit or 'unknown'}."


def without_verdicts(report: Report) -> Report:
    """Remove targets and verdicts, and the rows and columns that hold nothing else."""
    rows = [[_VERDICT.sub("", cell).strip(" ,:") for cell in row] for row in report.rows]
    rows = [row for row in rows if any(row[1:]) or len(row) == 1]
    kept = [i for i in range(len(report.header)) if any(row[i] for row in rows)]
    header = [report.header[i] for i in kept]
    return Report(_VERDICT.sub("", report.method), header, [[row[i] for i in kept] for row in rows])


def _rendered(script: str, report: Report) -> str:
    file, *options = script.split()
    (path,) = RESULTS.parent.glob(f"*/{file}")
    command = ["python", "-m", f"benchmarks.{path.parent.name}.{path.stem}", *options]
    return render(" ".join(command), report)


def render(command: str, report: Report) -> str:
    """Render a report as Markdown."""
    lines = [
        report.method,
        "",
        f"`{command}`, {machine()}.",
        "",
        f"| {' | '.join(report.header)} |",
        f"|{' --- |' * len(report.header)}",
        *(f"| {' | '.join(row)} |" for row in report.rows),
    ]
    return "\n".join(lines) + "\n"


def machine() -> str:
    """Describe the machine and the relevant package versions in one line."""
    info = Path("/proc/cpuinfo").read_text()
    name = re.search(r"model name\s*: (.*)", info)
    processor = f"{name[1] if name else platform.machine()}"
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    there = (p for p in ("torch", "onnxruntime", "onnxruntime-gpu", "aiohttp", "numpy") if _installed(p))
    packages = ", ".join(f"{package} {version(package)}" for package in there)
    return f"{len(cores())} cores of {processor}, {memory:.0f} GiB, Python {platform.python_version()}, {packages}"


def _installed(package: str) -> bool:
    with suppress(PackageNotFoundError):
        return bool(version(package))
    return False


def cores() -> tuple[int, ...]:
    """Return the cores that this process may use."""
    return tuple(sorted(os.sched_getaffinity(0)))


Rounds = list[float]
"""One variant's measurements, one per round."""


def alternate(sides: Mapping[str, Callable[[], float]], rounds: int) -> dict[str, Rounds]:
    """Measure the variants in alternating rounds, so that machine drift affects them equally."""
    found: dict[str, Rounds] = {side: [] for side in sides}
    for turn in range(rounds):
        for side, measure in sides.items():
            value = measure()
            found[side].append(value)
            progress(f"round {turn + 1} of {rounds}: {side} {value:.4g}")
    return found


def ratio(side: Rounds, other: Rounds) -> float:
    """Return the median of the per-round ratios, in which a slowdown of a whole round cancels out."""
    return median(a / b for a, b in zip(side, other, strict=True))


def progress(message: str) -> None:
    """Print a progress message to stderr; stdout is reserved for the report."""
    print(message, file=sys.stderr, flush=True)


def verdict(value: float, target: float, *, at_most: bool = False) -> str:
    """Format a target and whether the value meets it."""
    met = value <= target if at_most else value >= target
    return f"{'at most' if at_most else 'at least'} {target:g}: {'met' if met else 'missed'}"
