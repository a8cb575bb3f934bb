"""A capture has the GPU alone, and batches otherwise share it."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from ensemble_runtime.models.engines.cuda.capture_lock import CaptureLock

THREADS = 4


def test_batches_run_together_and_captures_alone():
    lock = CaptureLock()
    together = threading.Barrier(THREADS, timeout=10)
    computing = set()

    def run_cell(cell):
        with lock.share():
            together.wait()  # so that all want to capture while they hold their share
            with lock.reserve():
                computing.add(cell)
                time.sleep(0.01)
                seen = set(computing)
            time.sleep(0.01)  # the next capture must wait for the rest of this batch
            computing.remove(cell)
        return seen

    with ThreadPoolExecutor(THREADS) as pool:
        assert list(pool.map(run_cell, range(THREADS))) == [{cell} for cell in range(THREADS)]


def test_no_batch_starts_during_a_capture():
    lock = CaptureLock()
    has_started = threading.Event()

    def run_batch():
        with lock.share():
            has_started.set()

    with ThreadPoolExecutor(1) as pool:
        with lock.reserve():
            pool.submit(run_batch)
            assert not has_started.wait(0.05)
        assert has_started.wait(10)
