"""The interface between saved functions and their worker. Unlike `base`, it is not public, and passes whole batches.

A record's code is a generator. It yields each `MemberCall`, receives the outputs, and returns the results. A worker
can therefore run many records until each needs members, and send their rows as one job.
"""

from __future__ import annotations

import threading
from abc import abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import orjson

from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.transforms.base import Tensors, Transform, TransformError
from ensemble_runtime.transforms.chain import Chain

WHOLE_RESULT = "#result"
"""The only output of results that do not fit their tensors, if it is wanted. Each element is a `WholeResult`."""
ON_ORIGINALS = "#originals"
"""If this is wanted, every call of `predict` runs on its original model."""

WholeResult = bytes | Mapping[str, bytes]
"""A result as JSON, or each value of one that is a mapping."""


def join_whole_result(result: WholeResult) -> bytes:
    """Return a result as one JSON value."""
    if isinstance(result, bytes):
        return result
    entries = [orjson.dumps(key) + b":" + value for key, value in result.items()]
    return b"{" + b",".join(entries) + b"}"


def measure_whole_result(result: WholeResult) -> int:
    """Return about the bytes of a result."""
    if isinstance(result, bytes):
        return len(result)
    return sum(map(len, result)) + sum(map(len, result.values()))


class UnfitResultError(TransformError):
    """The outputs cannot hold what a function has returned. A request that wants `WHOLE_RESULT` gets `tensors`."""

    def __init__(self, message: str, results: Sequence[WholeResult]) -> None:
        super().__init__(message)
        self.tensors = {WHOLE_RESULT: np.fromiter(results, object, len(results))}


class WorkerBusyError(TransformError):
    """Another record's code has occupied the worker for long. The gateway starts the task again elsewhere."""


class RunAborted(BaseException):
    """Ends a record's code. It is not an `Exception`, which that code may catch."""


class MemberCall(NamedTuple):
    """Rows for the members, whose outputs the code waits for."""

    rows: Tensors
    """At least one row, in the datatypes of the inputs. Those that `members` do not read may be absent."""
    members: tuple[str, ...] | None = None
    """None for all."""


Steps = Generator[MemberCall, Tensors, list[Tensors]]
"""The code of some records, which returns the result of each."""


@dataclass(frozen=True, slots=True)
class RunContext:
    """The request and the worker for which code runs."""

    wanted: frozenset[str]
    read_ensemble: Callable[[], Transformable | None] = lambda: None
    """Returns the ensemble with its current members and weights, if they can differ from those at load time."""
    count_original_call: Callable[[], None] = lambda: None
    should_abort: Callable[[float], bool] = lambda _: False
    """Polled with the seconds for which `predict` has run since its last call of a member."""


class RecordTransform(Transform[FunctionsOptions]):
    """Runs saved functions on records. Its `split` serves the commands that run transforms without a server."""

    turn: threading.RLock
    """Held while code runs. Code from a notebook has never run in several threads, and a fast tokenizer cannot."""
    keeps_state: bool
    """Whether the code keeps a value of its record in a shared object; see `isolate_steps`."""
    takes_batches: bool = False
    """Whether `run_records` takes more than one item."""
    is_whole: bool = False
    """Whether the user's code runs in the only member."""
    reserved_bytes: int = 0
    """The memory of what it may load on demand."""

    @abstractmethod
    def run_records(self, items: Sequence[Tensors], context: RunContext) -> Steps:
        """Return the code of some items. The caller holds `turn` whenever it advances or closes that."""


def advance_steps(steps: Steps, outputs: Tensors | None) -> MemberCall | list[Tensors]:
    """Run code until its next call or its end. `outputs` are those of its previous call, or None at its start."""
    try:
        return next(steps) if outputs is None else steps.send(outputs)
    except StopIteration as end:
        return list(end.value)


def replay_steps(steps: Steps, history: Sequence[Tensors]) -> MemberCall | list[Tensors]:
    """Run code from its start with the outputs of its earlier calls, and return its next call or its results."""
    with closing(steps):
        step = advance_steps(steps, None)
        for outputs in history:
            if not isinstance(step, MemberCall):
                raise TransformError(
                    "the code makes other calls when it is repeated; make it depend on the record only"
                )
            step = advance_steps(steps, outputs)
        return step


def isolate_steps(start: Callable[[], Steps]) -> Steps:
    """Repeat code from its start after each call, so that no other record can change what it has kept meanwhile."""
    history: list[Tensors] = []
    while True:
        step = replay_steps(start(), history)
        if not isinstance(step, MemberCall):
            return step
        history.append((yield step))


def find_predict_function(chain: Chain) -> RecordTransform | None:
    """Return the transform of a saved `predict`. Its later calls depend on the outputs, which must be real ones."""
    transform = chain.transforms[0]
    return transform if isinstance(transform, RecordTransform) and transform.options.predict else None


def run_record(transform: RecordTransform, item: Tensors, answer: Callable[[MemberCall], Tensors]) -> Tensors:
    """Return the result of one item, with a function in the place of the members."""
    with transform.turn, closing(transform.run_records([item], RunContext(frozenset()))) as steps:
        step = advance_steps(steps, None)
        while isinstance(step, MemberCall):
            step = advance_steps(steps, answer(step))
        return step[0]
