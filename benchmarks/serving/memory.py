"""Measures the memory overhead of each extra CPU cell, and checks that an all-ONNX runtime does not load torch."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np

from benchmarks.harness.common import Effort, Report, main, verdict
from benchmarks.harness.configurations import dealt_out
from benchmarks.harness.load import infer, wrk
from benchmarks.harness.models import PIXELS, TINY_INPUT, tiny_onnx, tiny_torch
from benchmarks.harness.serving import runtime
from ensemble_runtime.config import Hosting

FEW, MANY = 1, 9
TARGET_MIB = 60


def memory(effort: Effort) -> Report:
    """Compare runtimes with one and nine cells after both have served requests."""
    rows = []
    for name, make in (("TorchScript", tiny_torch), ("ONNX", tiny_onnx)):
        few, _ = _measure(make, FEW, effort)
        many, libraries = _measure(make, MANY, effort)
        each = (many - few) / (MANY - FEW) / 2**20
        rows.append(
            [
                name,
                f"{few / 2**20:.0f}",
                f"{many / 2**20:.0f}",
                f"{each:.1f} ({verdict(each, TARGET_MIB, at_most=True)})",
                ", ".join(sorted(libraries)) or "neither",
            ]
        )
    return Report(
        f"Proportional set size of all the runtime's processes, shared memory included, without the model files' own "
        f"bytes; members 784 -> 256 -> 10 with a process each (PerCell), after {effort.seconds:g} s of load.",
        ["format", f"{FEW} cell, MiB", f"{MANY} cells, MiB", "each further cell, MiB", "model libraries mapped"],
        rows,
    )


def _measure(make: Callable[[Path, int], list[Path]], cells: int, effort: Effort) -> tuple[float, set[str]]:
    """Return a runtime's memory in bytes, excluding its models, and the model libraries that it has mapped."""
    with tempfile.TemporaryDirectory() as folder:
        paths = make(Path(folder), cells)
        config = dealt_out("tiny", paths, TINY_INPUT, Hosting.PER_CELL)
        with runtime(config) as (base, process):
            row = np.zeros((1, PIXELS), dtype=np.float32)
            wrk(infer(base, config.name, row), 64, effort.seconds)
            folders = _processes(process.pid)
            total = sum(_proportional_set_size(folder) for folder in folders)
            libraries = {name for folder in folders for name in _model_libraries(folder)}
        return total - sum(path.stat().st_size for path in paths), libraries


def _processes(parent: int) -> list[Path]:
    """Return a process and its descendants."""
    found = [Path("/proc") / str(parent)]
    for thread in (found[0] / "task").iterdir():
        for child in (thread / "children").read_text().split():
            found += _processes(int(child))
    return found


def _proportional_set_size(process: Path) -> int:
    """Return the proportional set size in bytes."""
    found = re.search(r"^Pss:\s+(\d+) kB", (process / "smaps_rollup").read_text(), re.MULTILINE)
    assert found is not None
    return int(found[1]) * 1024


def _model_libraries(process: Path) -> set[str]:
    maps = (process / "maps").read_text()
    return {name for name, sign in (("torch", "libtorch"), ("onnxruntime", "onnxruntime_pybind11")) if sign in maps}


if __name__ == "__main__":
    main(memory, seconds=3, rounds=1)
