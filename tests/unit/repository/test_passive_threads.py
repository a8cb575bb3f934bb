"""The settings that keep the test process's threads from spinning do not reach the programs that it starts."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import subprocess

import pytest

from support.passive_threads import PASSIVE_THREADS


def read_native_variable(name: str) -> bytes | None:
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_char_p
    return getenv(name.encode())


@pytest.mark.parametrize("name", PASSIVE_THREADS)
def test_libraries_of_the_test_process_see_the_variable(name: str) -> None:
    assert read_native_variable(name)


@pytest.mark.parametrize("name", PASSIVE_THREADS)
def test_subprocess_gets_only_what_the_user_has_set(name: str) -> None:
    printed = subprocess.run(["printenv", name], capture_output=True, text=True).stdout

    assert printed.strip() == os.environ.get(name, "")


@pytest.mark.parametrize("name", PASSIVE_THREADS)
def test_spawned_interpreter_gets_only_what_the_user_has_set(name: str) -> None:
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(os.getenv, [name]) == os.environ.get(name)
    assert read_native_variable(name)
