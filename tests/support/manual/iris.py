"""The first tutorial's ensemble `iris`, which the guides retrain while a client sends requests."""

from __future__ import annotations

import time
from collections.abc import Callable

from support.manual.reader import Reader
from support.manual.screen import TIMEOUT_SECONDS


def retrain_iris(reader: Reader, *, swap_labels: bool = False) -> None:
    """Train one member with fewer trees, and save the ensemble again. The tutorial's Python block must have run."""
    labels = "2 - species" if swap_labels else "species"
    reader.run_cell(f"lgb = LGBMClassifier(n_estimators=60, verbose=-1).fit(flowers, {labels})")
    reader.run_cell("ensemblectl.save('iris', {'lgb': lgb, 'xgb': xgb}, data=flowers, verify=False)")


def send_flowers_until(reader: Reader, is_done: Callable[[], bool]) -> None:
    """Send all flowers about once a second. No request may fail."""
    # The data set is sorted by species, and the analysis may copy only a part of a request.
    reader.run_cell("flowers.sample(frac=1, random_state=0).to_csv('flowers.csv', index=False)")
    body = "--header 'Content-Type: text/csv' --data-binary @flowers.csv"
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        assert time.monotonic() < deadline, "the analysis was not decided"
        reader.run(f"curl -sS --fail-with-body http://127.0.0.1:8000/invocations {body}")
        time.sleep(1)
