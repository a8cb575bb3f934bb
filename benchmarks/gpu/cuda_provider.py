"""Engines, graph captures and memory of real architectures on ONNX Runtime's CUDA provider, over the stub driver.

It needs no GPU, and measures no time. ONLY names some of the ensembles, separated by commas.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

from benchmarks.harness.common import Effort, Report, main, progress

sys.path.append(str(Path(__file__).parents[2] / "tests"))
from support.gpu import real_provider, wheels
from support.gpu.harness_runs import BATCH_SIZE, HarnessRun, profile_and_serve
from support.gpu.real_ensembles import ENSEMBLES

HEADER = ("ensemble", "member", "engine", "profiled MiB", "peak MiB", "captures", "plans when warm")


def format_rows(name: str, run: HarnessRun) -> list[list[str]]:
    """Return a row for the ensemble, and one for each member."""
    sizes = (f"{size >> 20:,}" for size in (run.profiled_bytes, run.peak_bytes))
    rows = [[name, "", "", *sizes, str(run.captures), str(run.warm_plans)]]
    for member, engine in run.engines.items():
        rows.append(["", member, engine, f"{run.member_bytes[member] >> 20:,}", "", "", ""])
    return rows


def describe_method() -> str:
    release = wheels.read_pins("runtime-full")["onnxruntime-gpu"]
    return (
        f"onnxruntime-gpu {release} over the stub driver, with kernels that do nothing. Each ensemble is profiled and "
        f"served at batch size {BATCH_SIZE}, with the stream engines pinned, and gets requests of alternating sizes. "
        "The classifiers are timm's at 224 x 224, from torch's tracing exporter. Memory is that of the device, without "
        "cuDNN's workspace and the CUDA context. An ensemble's profiled memory includes a copy of the queue's inputs."
    )


def benchmark(_: Effort) -> Report:
    rows = []
    with tempfile.TemporaryDirectory() as stub_folder:
        stubs = real_provider.environment(Path(stub_folder))
        for name in os.environ.get("ONLY", ",".join(ENSEMBLES)).split(","):
            progress(name)
            with tempfile.TemporaryDirectory() as folder:
                rows += format_rows(name, profile_and_serve(ENSEMBLES[name](Path(folder)), stubs))
    return Report(describe_method(), HEADER, rows)


if __name__ == "__main__":
    main(benchmark)
