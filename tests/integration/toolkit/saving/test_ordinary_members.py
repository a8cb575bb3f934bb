"""Members without an engine get the threads of their cores, and batches that spread the cost of a call."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import numpy as np
import pandas as pd
import threadpoolctl
from sklearn.dummy import DummyRegressor
from sklearn.ensemble import RandomForestRegressor

import ensemblectl
from support.main_job import read_cells, read_json, serve

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
TABLE = pd.DataFrame({"x": [1.0, 2.0, 4.0]})


def test_first_start_sizes_the_threads_and_the_batches_of_a_slow_member(tmp_path, monkeypatch, new_interpreters):
    captured = RandomForestRegressor(2, n_jobs=3).fit(TABLE, TABLE.x)

    def count_threads(frame):
        time.sleep(0.1)
        largest_pool = max(pool["num_threads"] for pool in threadpoolctl.threadpool_info())
        # The sample has no negative value, so the stored results do not depend on the process.
        return np.where(frame.x < 0, max(largest_pool, captured.n_jobs), 0.0)

    # The second member makes the fork server import OpenMP.
    members = {"slow": count_threads, "zero": DummyRegressor().fit(TABLE, 0 * TABLE.x)}
    report = ensemblectl.save(tmp_path / "ordinary", members, data=TABLE, batched=True, verify=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    with serve(ENSEMBLECTL, report.manifest) as url:
        response = read_json(f"{url}/v1/models/ordinary:predict", {"instances": [{"x": -1.0}]})
        cells = read_cells(url, "ordinary")

    assert response["predictions"] == [0.5]  # the mean of one thread and zero
    assert min(cell["batch_size"] for cell in cells if cell["name"].startswith("slow@")) >= 16
