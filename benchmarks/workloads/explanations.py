"""Explanations of five tree folds, compared with shap's PermutationExplainer, and their effect on predictions."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from threading import Event
from typing import Any

import numpy as np

from benchmarks.harness.common import Effort, Report, alternate, main, progress, ratio, verdict
from benchmarks.harness.load import Target, wrk
from benchmarks.harness.servers import ask
from benchmarks.workloads import records_models as models
from benchmarks.workloads.records import FOLDS_METHOD, build_requests, read_records, serve_ensemble

sys.path.append(str(Path(__file__).parents[2] / "tests"))
from support.third_party import SHAP, provide_shap

RECORDS = 3
WARM_SECONDS = 0.5
HEADER = ("measurement", "ensemblectl", "baseline", "ratio")


def explain(url: str, record: dict[str, Any]) -> list[float]:
    """Return the values of a record, in the order of its columns."""
    body = json.dumps({"instances": [record]}).encode()
    response = ask(Target(url.replace(":predict", ":explain"), {"Content-Type": "application/json"}, body), 60)
    (explanation,) = json.loads(response)["explanations"]
    return [explanation["values"][name] for name in record]


def time_explanations(url: str, records: Sequence[dict[str, Any]]) -> float:
    """Return the seconds of one explanation."""
    start = time.perf_counter()
    for record in records:
        explain(url, record)
    return (time.perf_counter() - start) / len(records)


def measure_interference(url: str, folder: Path, effort: Effort) -> list[list[str]]:
    """Return the rows for single predictions beside a client that explains continuously."""
    target = build_requests(url, folder, 1)
    records = read_records(folder)[:RECORDS]
    explanation_seconds = []

    def measure_alone() -> float:
        return wrk(target, 1, effort.seconds, WARM_SECONDS).p99_ms

    def measure_beside() -> float:
        stop = Event()

        def explain_continuously() -> None:
            while not stop.is_set():
                explanation_seconds.append(time_explanations(url, records[:1]))

        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(explain_continuously)
            try:
                return measure_alone()
            finally:
                stop.set()
                client.result()

    p99 = alternate({"beside": measure_beside, "alone": measure_alone}, effort.rounds)
    slowdown = ratio(p99["beside"], p99["alone"])
    return [
        [
            "p99 of predictions beside explanations and alone, ms",
            f"{median(p99['beside']):.2f}",
            f"{median(p99['alone']):.2f}",
            f"{slowdown:.1f} ({verdict(slowdown, 5, at_most=True)})",
        ],
        ["an explanation beside predictions, ms", f"{1000 * median(explanation_seconds):,.0f}", "", ""],
    ]


def measure_explanations(effort: Effort) -> Report:
    """Measure the server, and then shap."""
    folder = models.provide_folder(40)
    folds = models.provide_folds("LightGBM", 40)
    records = read_records(folder)[:RECORDS]
    python = provide_shap()

    with serve_ensemble(folds, "--data", str(folder / "records.csv"), "--explain") as (url, manifest):
        values_file = manifest.with_name("values.npy")
        np.save(values_file, [explain(url, record) for record in records])
        seconds = median(time_explanations(url, records) for _ in range(effort.rounds))
        interference = measure_interference(url, folder, effort)
        progress("computing the reference, and timing shap")
        command = [python, "-P", Path(__file__).with_name("explanations_shap.py"), manifest, values_file, *folds]
        theirs = json.loads(subprocess.check_output(command))

    gain = theirs["seconds"] / seconds
    times = [f"{1000 * seconds:,.0f}", f"{1000 * theirs['seconds']:,.0f}", f"{gain:.1f} ({verdict(gain, 20)})"]
    errors = [f"{theirs['our_error']:.1%}", f"{theirs['error']:.1%}", ""]
    method = (
        f"{FOLDS_METHOD} Both sides explain {RECORDS} records, one at a time, with the same 100 background rows. "
        f"ensemblectl serves the manifest of `init --explain` over HTTP. The baseline is the PermutationExplainer of "
        f"{SHAP.replace('==', ' ')} over LightGBM, on all cores and with encoded arrays. It has "
        f"{theirs['permutations']} permutations, one fewer than it needs to reach our error, and is timed "
        "on one record. Errors are Euclidean "
        f"distances from shap's values for {theirs['reference_permutations']} permutations, relative to those. "
        f"Predictions are single records at one connection, in {effort.rounds} alternating runs of "
        f"{effort.seconds:g} s."
    )
    return Report(method, HEADER, [["an explanation, ms", *times], ["its error", *errors], *interference])


if __name__ == "__main__":
    main(measure_explanations, seconds=4, rounds=5)
