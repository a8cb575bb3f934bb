"""Runs the experiments of both papers on every visible GPU, and writes one report.

The exit code is 1 if a part fails. The other parts run regardless.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.metadata import distributions
from pathlib import Path

from benchmarks.harness.common import describe_origin, machine, progress
from benchmarks.harness.servers import without_thread_variables
from benchmarks.papers.experiment import FULL_SCALE, REHEARSAL_SCALE, SHORT_SCALE, Experiment, Scale, list_gpu_counts
from benchmarks.papers.install import OUTPUT
from benchmarks.papers.machine import build_stub_driver, list_gpus, uses_stub_driver
from benchmarks.papers.parts import Part, list_parts, list_short_parts
from benchmarks.papers.report import REHEARSAL_NOTICE, format_status, render_report
from benchmarks.papers.runner import Outcome, run_part
from ensemble_runtime.models.devices.nvidia import Gpu

_REHEARSAL_MINUTES = 5
_SHORT_MINUTES = 7.25
"""The time limit of all parts of the short run. Stopping the last one may take another half minute."""
_GPU_PACKAGES = ("torchvision", "nvidia-cuda-runtime", "nvidia-cudnn")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--short", action="store_true", help="run the main comparisons on one GPU, within 8 minutes")
    parser.add_argument("--rehearse", action="store_true", help="run tiny models over a stub driver, without a GPU")
    parser.add_argument("--parts", nargs="+", metavar="PART", help="default: all")
    parser.add_argument("--minutes", type=float, help="the time limit of each part")
    parser.add_argument("--output", type=Path, default=OUTPUT, help="the folder for the report, results and logs")
    options = parser.parse_args()
    names = [part.name for part in list_all_parts(options, FULL_SCALE, 1)]
    options.parts = options.parts or names
    if not set(options.parts) <= set(names):
        parser.error(f"--parts: got {', '.join(options.parts)}, expected some of {', '.join(names)}; see also --short")
    return options


def list_all_parts(options: argparse.Namespace, scale: Scale, gpus: int) -> list[Part]:
    return list_short_parts(scale) if options.short else list_parts(scale, len(list_gpu_counts(gpus)))


def select_scale(options: argparse.Namespace) -> Scale:
    if options.rehearse:
        return REHEARSAL_SCALE
    return SHORT_SCALE if options.short else FULL_SCALE


def build_environment(scratch: Path, *, is_rehearsal: bool) -> dict[str, str]:
    """Return the variables of the parts."""
    environment = without_thread_variables(os.environ)
    if is_rehearsal:
        environment |= build_stub_driver(scratch)
    environment["XDG_CACHE_HOME"] = str(scratch / "cache")  # no profile or tuning result of an earlier run applies
    environment["no_proxy"] = "127.0.0.1"
    return environment


def select_parts(options: argparse.Namespace, scale: Scale, gpus: int) -> list[Part]:
    parts = [part for part in list_all_parts(options, scale, gpus) if part.name in options.parts]
    minutes = options.minutes or (_REHEARSAL_MINUTES if options.rehearse else None)
    return [replace(part, minutes=minutes or part.minutes) for part in parts]


def describe_environment(gpus: Sequence[Gpu], *, is_rehearsal: bool) -> dict[str, str]:
    description = {"code": describe_origin(), "host": machine()}
    for index, gpu in enumerate(gpus):
        properties = f"{gpu.free_bytes >> 20:,} MiB free, driver {gpu.driver}, compute capability {gpu.capability}"
        description[f"GPU {index}"] = "a stub, without hardware" if is_rehearsal else f"{gpu.product}, {properties}"
    packages = (package for package in distributions() if package.name.startswith(_GPU_PACKAGES))
    description["packages"] = ", ".join(sorted({f"{package.name} {package.version}" for package in packages}))
    return description


def run_parts(options: argparse.Namespace, scratch: Path, environment: Mapping[str, str]) -> list[Outcome]:
    """Run the parts, and rewrite the report after each, so that it survives an interruption."""
    has_deadline = options.short and not (options.minutes or options.rehearse)
    deadline = time.monotonic() + 60 * _SHORT_MINUTES if has_deadline else math.inf
    gpus = list_gpus(environment)
    if not gpus:
        sys.exit("GPUs: got none that is visible and free, expected at least one; without a GPU, pass --rehearse")
    scale = select_scale(options)
    parts = select_parts(options, scale, len(gpus))
    is_rehearsal = uses_stub_driver(environment)
    description = describe_environment(gpus, is_rehearsal=is_rehearsal)
    report = options.output / ("rehearsal.html" if is_rehearsal else "report.html")
    if is_rehearsal:
        progress(REHEARSAL_NOTICE)

    outcomes: list[Outcome] = []
    for index, planned in enumerate(parts, 1):
        part = replace(planned, minutes=min(planned.minutes, (deadline - time.monotonic()) / 60))
        log = options.output / f"{report.stem}-{part.name}.log"
        progress(f"{part.name}: running for at most {part.minutes:.3g} minutes, with its log in {os.path.relpath(log)}")
        experiment = Experiment(scale, tuple(gpu.uuid for gpu in gpus), scratch, log.with_suffix(".jsonl").absolute())
        outcome = run_part(part, experiment, environment, log)
        progress(f"{part.name}: after {outcome.seconds:.0f} s, {format_status(outcome)}")
        outcomes.append(outcome)
        pending = [later.name for later in parts[index:]]
        report.write_text(render_report(outcomes, pending, description, is_rehearsal=is_rehearsal), "utf-8")
    print(f"The report is in {os.path.relpath(report)}")
    return outcomes


def main() -> None:
    options = parse_options()
    for number in (signal.SIGTERM, signal.SIGHUP):  # a part has its own session, so only this process can stop it
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    options.output.mkdir(parents=True, exist_ok=True)
    # The models take several GiB, which a temporary folder in memory may not have.
    with tempfile.TemporaryDirectory(prefix="scratch-", dir=options.output, ignore_cleanup_errors=True) as folder:
        scratch = Path(folder).absolute()
        outcomes = run_parts(options, scratch, build_environment(scratch, is_rehearsal=options.rehearse))
    sys.exit(int(any(outcome.failures for outcome in outcomes)))


if __name__ == "__main__":
    main()
