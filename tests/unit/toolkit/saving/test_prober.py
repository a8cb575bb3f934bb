"""The time limit of a call on a synthetic input."""

from __future__ import annotations

import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from ensemblectl.saving.running import prober
from ensemblectl.saving.running.prober import Prober, call_with_limit


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setattr(prober, "_FIRST_LIMIT_SECONDS", 0.02)


def loop():
    while True:
        with suppress(Exception):
            sum(range(100))


def swallow_one_interrupt():
    with suppress(BaseException):
        loop()
    loop()


def backtrack():
    return re.fullmatch(r"(a+)+b", "a" * 64)


@pytest.mark.parametrize("function", [loop, swallow_one_interrupt, backtrack])
def test_endless_call_is_interrupted(short_limit, function):
    own = Prober()
    assert own.attempt(function) is None
    assert own.timeouts == 1
    assert own.list_warnings()


def test_endless_call_is_interrupted_outside_the_main_thread(short_limit):
    own = Prober()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(own.attempt, loop).result() is None
        assert pool.submit(own.attempt, abs, -1).result() == 1
    assert own.timeouts == 1


def call_here(function, *arguments):
    return function(*arguments)


def call_in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.mark.parametrize("call", [call_here, call_in_thread])
def test_limit_counts_cpu_time_and_not_the_wait_for_a_core(call, monkeypatch):
    monkeypatch.setattr(prober, "_MAX_WAITING_FACTOR", 10_000)
    with monkeypatch.context() as starved:
        starved.setattr(time, "process_time", lambda: 0.0)
        assert call(call_with_limit, lambda: time.sleep(0.1), 0.02) is None
    with pytest.raises(TimeoutError):
        call(call_with_limit, loop, 0.02)


def test_outer_limit_ends_an_inner_call_that_has_time_left():
    def call_inner():
        with suppress(TimeoutError):
            call_with_limit(loop, 1000)

    with pytest.raises(TimeoutError):
        call_with_limit(call_inner, 0.02)


def test_callers_alarm_is_restored():
    def handler(*_):
        raise AssertionError

    earlier = signal.signal(signal.SIGALRM, handler)
    signal.alarm(1000)
    try:
        assert Prober().attempt(abs, -1) == 1
        assert signal.getsignal(signal.SIGALRM) is handler
    finally:
        remaining = signal.alarm(0)
        signal.signal(signal.SIGALRM, earlier)
    assert remaining > 900


def test_keyboard_interrupt_ends_the_caller():
    def interrupt():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Prober().attempt(interrupt)
