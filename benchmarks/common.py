"""Shared benchmark code: command line, machine description, alternating rounds, and recording in docs/."""

from __future__ import annotations

import argparse
import os
import platform
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import median

RECORD = Path(__file__).parent.parent / "docs" / "design/performance.md"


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


def main(benchmark: Callable[[Effort], Report], *, seconds: float = 8, rounds: int = 3) -> None:
    """Run a benchmark from the command line and print its report; `--record` also writes it into the docs."""
    script = Path(sys.argv[0]).name
    module = sys.modules[benchmark.__module__]
    parser = argparse.ArgumentParser(description=module.__doc__)
    parser.add_argument("--seconds", type=float, default=seconds, help=f"of each timed run (default {seconds:g})")
    parser.add_argument("--rounds", type=int, default=rounds, help=f"timed runs of each side (default {rounds})")
    parser.add_argument("--record", action="store_true", help="write the report into docs/design/performance.md")
    options = parser.parse_args()
    try:
        report = benchmark(Effort(options.seconds, options.rounds))
    except RuntimeError as error:
        sys.exit(f"{script}: {error}")
    publish(script, report, file=RECORD if options.record else None)


def publish(script: str, report: Report, *, file: Path | None) -> None:
    """Print a script's report, and record it in `file` if given."""
    print(_rendered(script, report))
    if file is not None:
        record(script, report, file)


def record(script: str, report: Report, file: Path) -> None:
    """Write a report into its script's section of a file."""
    file.parent.mkdir(parents=True, exist_ok=True)
    document = file.read_text() if file.exists() else "# Benchmarks\n"
    file.write_text(replace_section(document, Path(script).stem, _rendered(script, report)))


def _rendered(script: str, report: Report) -> str:
    return render(f"python benchmarks/{script}", report)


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


def replace_section(document: str, title: str, text: str) -> str:
    """Replace the section `## title` of a document, or append it."""
    section = f"## {title}\n\n{text}"
    pattern = re.compile(rf"^## {re.escape(title)}\n.*?(?=^## |\Z)", re.MULTILINE | re.DOTALL)
    if pattern.search(document):
        return pattern.sub(lambda found: section + ("\n" if found.end() < len(document) else ""), document)
    return f"{document.rstrip()}\n\n{section}"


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
