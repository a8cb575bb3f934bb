"""A clock for the load generator that does not depend on the speed of the machine."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ensemblectl.clients.gateway import load_generator

RESPONSES_PER_SECOND = 64


def use_response_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the load generator's time advance only with successful responses, at `RESPONSES_PER_SECOND`."""
    now = 0.0
    record = load_generator._Recorder.record

    def advance_and_record(recorder: load_generator._Recorder, sent: float, _: float) -> None:
        nonlocal now
        now += 1 / RESPONSES_PER_SECOND
        record(recorder, sent, now)

    monkeypatch.setattr(load_generator, "time", SimpleNamespace(perf_counter=lambda: now))
    monkeypatch.setattr(load_generator._Recorder, "record", advance_and_record)
