"""Helpers for tests that run one engine, or decide the outcome of autotuning."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from ensemble_runtime.models.engines import autotune
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.engines.registry import load_engine


def build_with(name: str, target: object) -> Any:
    """Build a target with the named engine, which must apply to it."""
    engine = load_engine(name)
    if isinstance(target, FusionGroup):
        target = replace(target, models=list(map(unwrap_engine, target.models)))
    assert engine.applies(target)
    return engine.build(target)


def fake_timings(monkeypatch: pytest.MonkeyPatch, seconds: Callable[[], Sequence[float]]) -> None:
    """Make each comparison report `seconds()`: the time of the best model so far, and that of the challenger."""
    monkeypatch.setattr(autotune, "time_calls", lambda *_: seconds())
