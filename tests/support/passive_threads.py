"""Keeps idle threads of the test process from spinning, while the programs that it starts get a user's environment.

The test workers share the cores. An OpenMP thread that spins at a barrier takes the core from the thread that it waits
for, which makes LightGBM, XGBoost and torch many times slower. The product must prevent that by itself.
"""

from __future__ import annotations

import functools
import multiprocessing.util
import os
import subprocess
from collections.abc import Mapping

PASSIVE_THREADS = {
    "OMP_WAIT_POLICY": "PASSIVE",
    # The threads of OpenBLAS spin for 2 to the power of this many cycles, after the import and after each call.
    "OPENBLAS_THREAD_TIMEOUT": "4",
}
"""Add these to the environment of a training script or a peer, but never to that of the product."""

_init_popen = subprocess.Popen.__init__
_spawn_interpreter = multiprocessing.util.spawnv_passfds


def make_threads_passive() -> None:
    """Set the variables for the libraries that this process loads from now on, but not for its children."""
    set_native_variables()
    # By default, both pass on the C library's environment instead of `os.environ`.
    subprocess.Popen.__init__ = _init_popen_without_variables
    multiprocessing.util.spawnv_passfds = _spawn_interpreter_without_variables


def _list_added_variables() -> list[str]:
    """Return the variables that the user has not set."""
    return [name for name in PASSIVE_THREADS if name not in os.environ]


def set_native_variables() -> None:
    """Set the variables for the libraries of this process. A test that patches one of them also removes it there."""
    # Native libraries see what `putenv` sets, but `os.environ` and its copies do not.
    for name in _list_added_variables():
        os.putenv(name, PASSIVE_THREADS[name])


@functools.wraps(_init_popen)
def _init_popen_without_variables(*arguments: object, env: Mapping[str, str] | None = None, **options: object) -> None:
    _init_popen(*arguments, env=os.environ if env is None else env, **options)


def _spawn_interpreter_without_variables(*arguments: object) -> int:
    for name in _list_added_variables():
        os.unsetenv(name)
    try:
        return _spawn_interpreter(*arguments)
    finally:
        set_native_variables()
