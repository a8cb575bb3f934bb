"""Sizes the thread pools of a process by the cores that it may use.

A library sizes its pool when it is imported, which is usually in a fork server that may use every core. In a pinned
child, the surplus OpenMP threads then spin on the core of the thread that they wait for, once for each parallel loop.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from threadpoolctl import ThreadpoolController

_THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "LOKY_MAX_CPU_COUNT",  # joblib's meaning of `n_jobs=-1`
    "NUMBA_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OPENCV_FOR_THREADS_NUM",
)
_PROGRAM_VARIABLES = (
    "POLARS_MAX_THREADS",
    "RAYON_NUM_THREADS",  # tokenizers
    "TF_NUM_INTEROP_THREADS",
    "TF_NUM_INTRAOP_THREADS",
)


def limit_program_threads() -> None:
    """Like `limit_threads` with 1, and also for the libraries of a user's program that have not started a pool yet."""
    limit_threads(1)
    os.environ.update(dict.fromkeys(_PROGRAM_VARIABLES, "1"))


def limit_threads(count: int) -> None:
    """Give every thread pool of this process `count` threads, whether its library is imported before or after."""
    from threadpoolctl import ThreadpoolController  # lazy: the toolkit imports this package without the server

    for variable in _THREAD_VARIABLES:
        os.environ[variable] = str(count)

    pools = ThreadpoolController()
    pools.limit(limits=count)
    _limit_openmp_in_new_threads(pools.select(user_api="openmp"), count)

    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(count)
    if "numba" in sys.modules:
        with suppress(RuntimeError):  # its threads have been started
            sys.modules["numba"].config.reload_config()
    if "cv2" in sys.modules:
        sys.modules["cv2"].setNumThreads(count)


@contextmanager
def stop_opencv_threads() -> Iterator[None]:
    """End OpenCV's threads around a fork. In the child, `limit_threads` would wait forever for them to exit."""
    cv2 = sys.modules.get("cv2")
    if cv2 is None:
        yield
        return
    count = cv2.getNumThreads()
    cv2.setNumThreads(1)
    try:
        yield
    finally:
        cv2.setNumThreads(count)


def _limit_openmp_in_new_threads(openmp: ThreadpoolController, count: int) -> None:
    """OpenMP keeps its limit for each thread, and a new thread starts with the size from the time of the import."""

    def limit_once(*_: object) -> None:
        sys.setprofile(None)
        openmp.limit(limits=count)

    # This is the only hook that also runs in the threads which the user's code starts.
    threading.setprofile(limit_once)
