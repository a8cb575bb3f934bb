"""Guards a batched function that is served whole: an item's result must not depend on its neighbours.

All its code runs in the member, so no row shows a dependence. A sampled batch is therefore repeated with copies of one
item in place of the others. That keeps the batch size, and with it the rounding. This module does no I/O.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Sequence

import numpy as np

from ensemble_runtime.compare.tolerances import TF32
from ensemble_runtime.transforms.base import InvalidItemError, Tensors, TransformError
from ensemble_runtime.transforms.records import MemberCall, RecordTransform, RunContext
from ensemble_runtime.verification.comparison import is_same_result
from ensemble_runtime.workers.transform.guard import SAMPLE_INTERVAL


class WholeBatchGuard:
    """Decides when to sample a batch. Its budget is elapsed time, because another process computes."""

    def __init__(self, transform: RecordTransform, read_seconds: Callable[[], float] = time.monotonic) -> None:
        self._transform = transform
        self._read_seconds = read_seconds
        self._json_names = {spec.name for spec in transform.context.items.outputs if spec.is_json}
        self._next_sample_seconds = 0.0
        self._is_sampling = False
        self._random = np.random.default_rng(0)

    def is_sample_due(self) -> bool:
        """Return whether the budget allows a call of `find_dependent_output`."""
        return not self._is_sampling and self._read_seconds() >= self._next_sample_seconds

    def find_dependent_output(
        self, items: Sequence[Tensors], results: Sequence[Tensors], context: RunContext
    ) -> Generator[MemberCall, Tensors, str | None]:
        """Return the name of an output that a random item has only beside these neighbours, or None."""
        started = self._read_seconds()
        self._is_sampling = True
        position = int(self._random.integers(len(items)))
        try:
            among_copies = yield from self._transform.run_records([items[position]] * len(items), context)
            name = self._find_difference(results[position], among_copies[position])
            if name is None:
                return None
            # A function that is random, or reads the clock, also differs when the same batch is repeated.
            repeated = yield from self._transform.run_records(items, context)
            is_repeatable = self._find_difference(results[position], repeated[position]) is None
            return name if is_repeatable else None
        except (InvalidItemError, TransformError):  # there is no result to compare with
            return None
        finally:
            finished = self._read_seconds()
            self._next_sample_seconds = finished + SAMPLE_INTERVAL * (finished - started)
            self._is_sampling = False

    def _find_difference(self, result: Tensors, other: Tensors) -> str | None:
        for name, values in result.items():
            if not is_same_result(values, other[name], TF32, is_json=name in self._json_names):
                return name
        return None
