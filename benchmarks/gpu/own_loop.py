"""Runs a project's own function in a loop, without a server. It runs in the project's folder.

It prints the results of the first records. Then, for each number of seconds on stdin, it prints the latencies of a run.
"""

from __future__ import annotations

import importlib
import itertools
import json
import sys
import time
from pathlib import Path

CHECKED_RECORDS = 16


def run_loops() -> None:
    """Follow stdin until it ends."""
    predict = importlib.import_module("infer").predict
    records = json.loads(Path("../requests.json").read_text())
    results = [predict(record) for record in records]  # each shape has then had its first call
    print(json.dumps(results[:CHECKED_RECORDS]), flush=True)
    turns = itertools.cycle(records)
    for line in sys.stdin:
        times = [time.perf_counter()]
        while times[-1] - times[0] < float(line):
            predict(next(turns))
            times.append(time.perf_counter())
        print(json.dumps([end - start for start, end in itertools.pairwise(times)]), flush=True)


if __name__ == "__main__":
    run_loops()
