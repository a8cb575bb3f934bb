"""Flags between two processes: no wait returns early and no wake-up is lost, whether spinning or sleeping."""

from __future__ import annotations

import mmap
import os
import socket
import time
from collections.abc import Callable

import pytest

from ensemble_runtime.models.partition.execute.second_process import CACHE_LINE, FlagChannel, flag_view, next_sequence

TURNS = 50


class ProcessPair:
    """A flag channel between this process and a child that runs one function and exits."""

    def __init__(self, child: Callable[[FlagChannel, memoryview], None], flags: int = 2) -> None:
        shared = mmap.mmap(-1, flags * CACHE_LINE)
        self.flags = flag_view(shared, flags * CACHE_LINE)
        self.words = memoryview(shared).cast("I")
        here, there = (memoryview(mmap.mmap(-1, CACHE_LINE)).cast("I") for _ in range(2))
        one, other = os.eventfd(0), os.eventfd(0)
        ours, theirs = socket.socketpair()
        self.pid = os.fork()
        if not self.pid:
            ours.close()
            try:
                child(FlagChannel(other, one, theirs.fileno(), (there, here)), self.flags)
            finally:
                os._exit(0)
        theirs.close()
        self._socket = ours  # kept open
        self.channel = FlagChannel(one, other, ours.fileno(), (here, there))

    def end(self) -> None:
        """Wait for the child."""
        os.waitpid(self.pid, 0)


@pytest.mark.parametrize("pause", [0.0, 0.0002, 0.0009, 0.02])
def test_processes_alternate_on_flags(pause: float) -> None:
    """The pauses are shorter than, close to, and longer than the spin time."""

    def other(channel: FlagChannel, flags: memoryview) -> None:
        for sequence in range(1, TURNS + 1):
            channel.wait(flags, 0, sequence)
            time.sleep(pause)
            channel.set_flag(flags, 1, sequence)

    two = ProcessPair(other)
    for sequence in range(1, TURNS + 1):
        assert two.flags[1] == sequence - 1, "nothing passes before it is let"
        time.sleep(pause)
        two.channel.set_flag(two.flags, 0, sequence)
        two.channel.wait(two.flags, 1, sequence)
    two.end()


def test_flag_is_set_for_one_sequence_number() -> None:
    two = ProcessPair(lambda channel, flags: channel.wait(flags, 0, 2))
    two.channel.set_flag(two.flags, 0, 1)
    assert not two.channel.spin(two.flags, 0, 2)
    time.sleep(0.05)
    assert os.waitpid(two.pid, os.WNOHANG) == (0, 0), "the child still waits"
    two.channel.set_flag(two.flags, 0, 2)
    two.end()


def test_writes_before_flag_are_visible_after_it() -> None:
    """The other process sums many words that change in every round."""

    found, first = CACHE_LINE // 4 + 1, 2 * CACHE_LINE // 4

    def other(channel: FlagChannel, flags: memoryview) -> None:
        assert isinstance(flags.obj, mmap.mmap)
        words = memoryview(flags.obj).cast("I")
        for sequence in range(1, TURNS + 1):
            channel.wait(flags, 0, sequence)
            words[found] = sum(words[first:])
            channel.set_flag(flags, 1, sequence)

    two = ProcessPair(other, flags=66)
    for sequence in range(1, TURNS + 1):
        for i in range(first, len(two.words)):
            two.words[i] = sequence
        two.channel.set_flag(two.flags, 0, sequence)
        two.channel.wait(two.flags, 1, sequence)
        assert two.words[found] == sequence * 64 * CACHE_LINE // 4
    two.end()


@pytest.mark.parametrize("after", [0.0, 0.05])
def test_wait_exits_when_peer_dies(after: float) -> None:
    two = ProcessPair(lambda channel, flags: time.sleep(after))
    with pytest.raises(SystemExit):
        two.channel.wait(two.flags, 1, 1)
    two.end()


def test_flag_set_before_peer_exit_is_observed() -> None:
    two = ProcessPair(lambda channel, flags: channel.set_flag(flags, 1, 1))
    two.end()
    two.channel.wait(two.flags, 1, 1)


def test_no_wake_up_is_lost_when_both_sides_sleep_without_spinning() -> None:
    """Sleeps have no timeout, so a lost wake-up would hang this test."""
    rounds = 20_000

    def sleep_until_set(channel: FlagChannel, flags: memoryview, flag: int, sequence: int) -> None:
        while not channel.is_set(flags, flag, sequence):
            channel.sleep(flags, flag, sequence)

    def other(channel: FlagChannel, flags: memoryview) -> None:
        for sequence in range(1, rounds + 1):
            sleep_until_set(channel, flags, 0, sequence)
            channel.set_flag(flags, 1, sequence)

    two = ProcessPair(other)
    for sequence in range(1, rounds + 1):
        two.channel.set_flag(two.flags, 0, sequence)
        sleep_until_set(two.channel, two.flags, 1, sequence)
    two.end()
    assert two.flags[1] == rounds


def test_sequence_numbers_skip_zero() -> None:
    """Zero is the initial value of a flag."""
    assert next_sequence(0) == 1
    assert next_sequence(1) == 2
    assert next_sequence(2**32 - 1) == 1
