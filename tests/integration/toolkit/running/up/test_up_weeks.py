"""With the default analysis and under load, `up --watch` follows weekly trainings that add categories or words."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from support.main_job import read_json
from support.retrained import BROKEN_WEEK, read_week, train_week
from support.watching import WatchedFolder

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

REQUEST_RECORDS = 8


def send_records(url: str, folder: Path, stop: threading.Event) -> set[int]:
    """Compare each response with plain Python of the week that it names, and return those weeks."""
    records = read_week(folder, 0)["records"]
    starts = itertools.cycle(range(0, len(records), REQUEST_RECORDS))
    weeks = set()
    while not stop.wait(0.1):
        start = next(starts)
        rows = slice(start, start + REQUEST_RECORDS)
        response = read_json(url, {"instances": records[rows]})
        week = int(response["parameters"]["revision"]) - 1
        scores = [result["score"] if isinstance(result, dict) else result for result in response["predictions"]]
        np.testing.assert_allclose(scores, read_week(folder, week)["scores"][rows], rtol=1e-4)
        weeks.add(week)
    return weeks


@pytest.mark.parametrize("name", ["shops", "messages"])
def test_five_weeks_go_live_and_the_broken_one_does_not(name: str, tmp_path: Path) -> None:
    train_week(tmp_path, name, 0)
    project = WatchedFolder(tmp_path / name)
    stop = threading.Event()
    with project.serve(), ThreadPoolExecutor() as pool:
        project.expect("revision 1 is serving")
        client = pool.submit(send_records, f"{project.url}/v1/models/{name}:predict", tmp_path, stop)
        try:
            for week in range(1, 7):
                assert "can replace the earlier one in place" in train_week(tmp_path, name, week)
                if week == BROKEN_WEEK:
                    project.expect(f"revision {week + 1} is rejected: '", "differs by")
                else:
                    project.expect(f"revision {week + 1}: all checks passed", f"revision {week + 1} is serving")
        finally:
            stop.set()
            weeks = client.result()
    assert weeks - {6} == {0, 1, 2, 4, 5}
