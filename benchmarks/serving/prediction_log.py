"""Measures the throughput that the prediction log costs when it samples 1% of the requests."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles

import numpy as np
import pyarrow.parquet as pq

from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.configurations import BATCH
from benchmarks.harness.load import infer, throughput, wrk
from benchmarks.harness.models import PIXELS, TINY_INPUT, tiny_onnx
from benchmarks.harness.planned import fresh_profiles, planned
from benchmarks.harness.serving import runtime
from ensemble_runtime.config.prediction_log import PredictionLog

MEMBERS, CONNECTIONS, SAMPLE_RATIO = 4, 64, 0.01
TARGET = 0.98
OFF = "no log"
SIDES = {OFF: None, "no log, a second server": None, "1% of requests": False, "1% of requests, with inputs": True}
"""Whether each side logs inputs. The second server shows the noise of the comparison."""


def prediction_log(effort: Effort) -> Report:
    """Compare the sides on tiny members, where the gateway is the bottleneck and logging costs the most."""
    row = np.random.default_rng(0).random((1, PIXELS), dtype=np.float32)
    with fresh_profiles(), tempfile.TemporaryDirectory() as name:
        folders = {side: Path(name) / f"log-{i}" for i, side in enumerate(SIDES)}
        config = planned("tiny", tiny_onnx(Path(name), MEMBERS), TINY_INPUT.shape, (1, 8, BATCH))
        with ExitStack() as stack:
            targets = {}
            for side, inputs in SIDES.items():
                # One file for each run keeps the writer's work within the side's own runs.
                log = PredictionLog(
                    uri=folders[side].as_uri(),
                    sample_ratio=SAMPLE_RATIO,
                    include_inputs=bool(inputs),
                    flush_seconds=effort.seconds,
                )
                serving = config.serving.model_copy(update={"prediction_log": None if inputs is None else log})
                base, _ = stack.enter_context(runtime(config.model_copy(update={"serving": serving})))
                targets[side] = infer(base, "tiny", row)
                wrk(targets[side], CONNECTIONS, 1)
            sides = {side: throughput(target, CONNECTIONS, effort.seconds) for side, target in targets.items()}
            rates = alternate(sides, effort.rounds)
        logged = {side: sum(pq.read_metadata(x).num_rows for x in folders[side].glob("*.parquet")) for side in SIDES}
    rows = []
    for side, inputs in SIDES.items():
        if inputs is not None and not logged[side]:
            raise RuntimeError(f"{side}: nothing was logged")
        share = ratio(rates[side], rates[OFF])
        low, _, high = quantiles([a / b for a, b in zip(rates[side], rates[OFF], strict=True)], method="inclusive")
        judged = "" if inputs is None else f" ({verdict(share, TARGET)})"
        rate = f"{median(rates[side]):,.0f}"
        rows.append([side, rate, f"{share:.3f}{judged}", f"{low:.3f} to {high:.3f}", f"{logged[side]:,}"])
    return Report(
        f"{MEMBERS} ONNX MLPs ({PIXELS} -> 256 -> 10) as `ensemblectl up` plans them, one row a request, binary bodies "
        f"without IDs, {CONNECTIONS} connections of wrk on the same cores, one local Parquet file a run; "
        f"medians of {effort.rounds} alternating runs of {effort.seconds:g} s.",
        ["server", "requests/s", "to no log", "quartiles", "logged requests"],
        rows,
    )


if __name__ == "__main__":
    main(prediction_log, seconds=2, rounds=17)
