"""Copies a function so that its `time.time` reads another clock. The user's own function and caches never see it."""

from __future__ import annotations

import io
import pickle
import time
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from cloudpickle.cloudpickle import subimport

from ensemblectl.saving.packing.pickling import pickle_objects
from ensemblectl.saving.reading.definition import Model

_FIRST_SHIFT_SECONDS = 20 * 365 * 86_400
"""It exceeds any age that the code allows for a record."""
_STEP_SECONDS = 37 * 86_400 + 5 * 3600 + 7 * 60 + 11.3
"""Each reading has another month, weekday and hour, and each measured duration is long."""


def copy_with_shifted_clock(function: Any, members: Sequence[Model]) -> Any:
    """Return a copy of a function or a model. Installed packages, and all other clocks, still read the real time."""
    pickled = pickle_objects("a step that reads the clock", {"step": function}, (), members=members)
    return _ShiftingUnpickler(pickled.content).load()["step"]


class _Reading(float):
    """A time that fails when it is compared with a deadline, which may come from outside and change later."""

    def __lt__(self, other: float) -> bool:
        raise ValueError("the step has a deadline")

    __le__ = __gt__ = __ge__ = __lt__


class _ShiftingUnpickler(pickle.Unpickler):
    def __init__(self, content: bytes) -> None:
        super().__init__(io.BytesIO(content))
        self._seconds = time.time() + _FIRST_SHIFT_SECONDS
        self._module = ModuleType("time")
        vars(self._module).update(vars(time), time=self._read_seconds, time_ns=self._read_nanoseconds)

    def find_class(self, module: str, name: str) -> Any:
        if module == "time":
            return getattr(self._module, name)
        target = super().find_class(module, name)
        return self._import_module if target is subimport else target

    def _import_module(self, name: str) -> Any:
        return self._module if name == "time" else subimport(name)

    def _read_seconds(self) -> float:
        self._seconds += _STEP_SECONDS
        return _Reading(self._seconds)

    def _read_nanoseconds(self) -> int:
        return int(self._read_seconds() * 1e9)
