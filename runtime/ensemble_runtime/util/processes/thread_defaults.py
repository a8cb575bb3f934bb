"""The settings that the model libraries read once, when they are imported."""

from __future__ import annotations

import os

_OPENMP_SPINS = 3000
"""By default, a thread spins 100 times as long at each barrier, even while the other one has no core."""


def set_thread_defaults() -> None:
    """Call this before any model library or NumPy is imported. `devices.threads` sizes the pools after the fork."""
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # its threads would not survive a fork
    limit_openmp_spins()


def limit_openmp_spins() -> None:
    """Keep OpenMP fast on busy cores, with the same threads and results. Call this before it is loaded."""
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", str(_OPENMP_SPINS))
