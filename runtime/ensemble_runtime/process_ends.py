"""How a process ended, in words, and what to do where a library crashed in native code and left none."""

from __future__ import annotations

import signal

_CRASH_SIGNALS = {
    signal.SIGSEGV,
    signal.SIGBUS,
    signal.SIGILL,
    signal.SIGFPE,
    signal.SIGABRT,
    signal.SIGTRAP,
    signal.SIGSYS,
}


def describe_exit(code: int) -> str:
    """What an exit code says, which is negative where a signal ended the process."""
    return f"was killed by signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with code {code}"


def crash_hint(code: int) -> str:
    """What to do about it, to be appended; empty where a process ended otherwise than by a crash."""
    if -code not in _CRASH_SIGNALS:
        return ""
    return (
        ": a library crashed in native code; export the model anew, in another precision or format, or install another "
        "version of that library"
    )
