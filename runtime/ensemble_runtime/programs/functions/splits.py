"""Presents the calls of a record as a `Split`, for commands without a server and for chains of transforms."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from ensemble_runtime.programs.transforms.base import Part, Split, Tensors, take_row
from ensemble_runtime.programs.transforms.chain import count_rows


class CallsSplit(Split):
    """Sends the rows of some calls to all members at once."""

    def __init__(self, calls: Sequence[Tensors], finish: Callable[[list[Tensors]], Tensors]) -> None:
        """`finish` gets the outputs of each call, and returns the record's result."""
        self._calls = calls
        self._counts = list(map(count_rows, calls))
        self.count = sum(self._counts)
        self._finish = finish
        self._outputs: dict[int, Tensors] = {}

    def parts(self) -> Iterator[Part]:
        """See `Split.parts`."""
        for rows, count in zip(self._calls, self._counts, strict=True):
            for row in range(count):
                yield take_row(rows, row)
        self._calls = ()

    def add(self, index: int, outputs: Tensors) -> None:
        """See `Split.add`."""
        self._outputs[index] = outputs

    def finish(self) -> Tensors:
        """See `Split.finish`."""
        by_call = []
        first = 0
        for count in self._counts:
            by_call.append(_stack_rows([self._outputs[row] for row in range(first, first + count)]))
            first += count
        return self._finish(by_call)


def _stack_rows(rows: Sequence[Tensors]) -> Tensors:
    stacked = {}
    for name in set(rows[0]).intersection(*rows):  # with a quorum, a member may miss some rows
        stacked[name] = np.stack([row[name] for row in rows])
    return stacked
