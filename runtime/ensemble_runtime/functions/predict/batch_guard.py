"""Guards a batched `predict`: a record's result must not depend on its neighbours.

A sampled batch is repeated with copies of one record in place of the others. That keeps the batch size, and with it
the rounding. This module does no I/O.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import TypeVar

import numpy as np

from ensemble_runtime.compare.tolerances import FP32
from ensemble_runtime.transforms.base import InvalidItemError, Tensors, TransformError
from ensemble_runtime.verification.comparison import ListVaryingKeys, is_same_result

_SAMPLE_INTERVAL = 50
"""After a sample, this multiple of its time passes, so samples take under 2% of the time."""

RecordT = TypeVar("RecordT")


class BatchGuard:
    """Decides when to sample a batch. Its budget is elapsed time, because another process may compute."""

    def __init__(
        self,
        json_names: Collection[str],
        read_seconds: Callable[[], float] = time.monotonic,
        list_varying_keys: ListVaryingKeys = lambda _: (),
    ) -> None:
        self._list_varying_keys = list_varying_keys
        self._json_names = json_names
        self._read_seconds = read_seconds
        self._next_sample_seconds = 0.0
        self._random = np.random.default_rng(0)

    def find_dependent_output(
        self, run: Callable[[Sequence[RecordT]], Sequence[Tensors]], items: Sequence[RecordT]
    ) -> str | None:
        """If a sample is due, return the name of an output that a random record has only beside these neighbours."""
        started = self._read_seconds()
        if started < self._next_sample_seconds:
            return None
        position = int(self._random.integers(len(items)))
        try:
            results = run(items)
            among_copies = run([items[position]] * len(items))
            name = self._find_difference(results[position], among_copies[position])
            if name is None:
                return None
            # A function that is random, or reads the clock, also differs when the same batch is repeated.
            is_repeatable = self._find_difference(results[position], run(items)[position]) is None
            return name if is_repeatable else None
        except (InvalidItemError, TransformError):  # there is no result to compare with
            return None
        finally:
            finished = self._read_seconds()
            self._next_sample_seconds = finished + _SAMPLE_INTERVAL * (finished - started)

    def _find_difference(self, result: Tensors, other: Tensors) -> str | None:
        for name, values in result.items():
            varying = self._list_varying_keys(name)
            if not is_same_result(values, other[name], FP32, is_json=name in self._json_names, varying=varying):
                return name
        return None
