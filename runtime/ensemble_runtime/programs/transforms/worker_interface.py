"""The interface between saved functions and their worker. Unlike `base`, it is not public, and passes whole batches.

A record's code runs from its start to its end in the calling thread, and waits in each call of its `Members`.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import orjson

from ensemble_runtime.config.call_outcomes import UNFIT, CallOutcome
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.programs.transforms.base import Array, InvalidItemError, Tensors, Transform, TransformError
from ensemble_runtime.programs.transforms.chain import Chain

WHOLE_RESULT = "#result"
"""The only output of results that do not fit their tensors, if it is wanted. Each element is a `WholeResult`."""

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


class HttpStatusError(InvalidItemError):
    """A function has raised or returned an HTTP error, whose status and message its client gets."""

    def __init__(self, message: str, status: Any) -> None:
        super().__init__(message)
        self.status = int(status)

    def __reduce__(self) -> tuple[Any, ...]:
        return HttpStatusError, (str(self), self.status)


class MemberCall(NamedTuple):
    """Rows for the members, whose outputs the code waits for."""

    rows: Tensors
    """At least one row, in the datatypes of the inputs. Those that `members` do not read may be absent."""
    members: tuple[str, ...] | None = None
    """None for all."""
    owners: Sequence[int] = ()
    """If it has the rows of several records: the position of each row's record in their group."""


def are_equal_rows(rows: Tensors, others: Tensors) -> bool:
    """Return whether each tensor of some rows has the same bits, or the same texts, in other rows."""
    for name, values in rows.items():
        other = others[name]
        if values.shape != other.shape:
            return False
        has_texts = values.dtype.kind in "OS"
        is_equal = values.tolist() == other.tolist() if has_texts else values.tobytes() == other.tobytes()
        if not is_equal:
            return False
    return True


class Place(Enum):
    """The place in which a call within `predict` runs."""

    MEMBER = auto()
    OWN_METHOD = auto()
    PLAIN_METHOD = auto()
    """The own method, which has won so often that the next calls need not be routed."""
    BOTH = auto()


class CallSample(NamedTuple):
    """A call that has run in both places."""

    member: str
    size: Hashable
    """The size class of its arguments."""
    own_seconds: float
    member_seconds: float | None = None
    """With the guards and the conversions. It is None if the call did not fit the member."""
    expected: Any = None
    """The own method's output."""
    actual: Any = None
    obstacle: CallOutcome | None = None
    """Why the call did not fit the member. There are then no outputs."""
    list_arrays: Callable[[Any], list[Array]] = list
    """Returns the arrays of either output, which may be any object of the user's."""


class CallGuard:
    """The decisions of `guarded_calls.call_guarded`. By default, the member computes each call that fits."""

    served = CallOutcome.CELL
    """The outcome of a call that a member has served."""
    read_clock: Callable[[], float] = staticmethod(time.perf_counter)

    def choose_place(self, member: str, size: Hashable) -> Place:
        """Return where a call runs, given the size class of its arguments. Count it if that is the own method."""
        return Place.MEMBER

    def record_sample(self, sample: CallSample) -> bool:
        """Receive a call that has run in both places, and return whether the member's output is valid."""
        return True

    def handle_missed_error(self, member: str) -> None:
        """Receive a call on which the own method has raised an exception, and the member has not."""
        self.switch_off(member, "that method has raised an exception where the member has not")

    def switch_off(self, member: str, reason: str) -> None:
        """Keep all further calls from a member. Only a server has further calls."""

    def count_call(self, member: str, outcome: CallOutcome) -> None:
        """Count a call that `choose_place` has offered to a member."""


class Members(CallGuard, ABC):
    """The members, as a record's code reaches them."""

    runs_side_by_side = True
    """Whether a call of several members takes no longer than one of the slowest."""
    overlaps_calls = False
    """Whether several threads may be in `predict` at once."""
    position = 0
    """That of the running record among those that run together."""

    @abstractmethod
    def predict(self, call: MemberCall) -> Tensors:
        """Return the outputs for some rows. `predict` runs the own method of a member whose outputs are absent."""

    def pad_rows(self, rows: Tensors) -> Tensors:
        """Return the rows in the shape in which `predict` computes them, or the same object if that is theirs."""
        return rows

    def trim_outputs(self, call: MemberCall, outputs: Tensors) -> Tensors:
        """Return the outputs of a call, given those for its rows from `pad_rows`."""
        return outputs

    def is_in_domain(self, member: str, rows: Tensors, get_argument: Callable[[], Any]) -> bool:
        """Return whether a member is known to equal its model on a call. `get_argument` returns its first argument."""
        return True

    def count_call(self, member: str, outcome: CallOutcome) -> None:
        """See `CallGuard.count_call`."""
        if outcome in UNFIT:
            self.count_original_call()

    def count_original_call(self) -> None:
        """Count a call that did not fit its member."""


@dataclass(frozen=True, slots=True)
class RunContext:
    """The request and the worker for which code runs."""

    wanted: frozenset[str]
    """The outputs that are needed as tensors."""
    members: Members
    read_ensemble: Callable[[], Transformable | None] = lambda: None
    """Returns the ensemble with its current members and weights, if they can differ from those at load time."""
    can_merge: Callable[[], bool] = lambda: True
    """Returns whether records may share a call."""
    stop_merging: Callable[[str], None] = lambda _: None
    """Reports an output that has depended on other records."""
    writes_json: bool = False
    """Whether the results are needed as JSON. They then have tensors only if some are `wanted`."""


class RecordTransform(Transform[FunctionsOptions]):
    """Runs saved functions on records. Its `split` serves the commands that run transforms without a server."""

    turn: threading.RLock
    """Held while `split` runs code. Code from a notebook has never run in several threads."""
    fast_members: frozenset[str] = frozenset()
    """The members of `predict` whose own methods are fast enough on a CPU to check a GPU while it serves."""
    reserved_bytes: int = 0
    """The memory of what it may load on demand."""

    @abstractmethod
    def run_records(self, items: Sequence[Tensors], context: RunContext) -> list[Tensors]:
        """Return the result of one item, or those of several if the function is batched."""

    def find_written_file(self) -> Path | None:
        """Return a file that the code has written in an earlier server, and that may change its results."""
        return None

    def find_replaced_members(self, ensemble: Transformable | None) -> frozenset[str]:
        """Return the members of `predict` whose files are not those that `save` has built from its models."""
        return frozenset()


def find_predict_function(chain: Chain) -> RecordTransform | None:
    """Return the transform of a saved `predict`. Its later calls depend on the outputs, which must be real ones."""
    transform = chain.transforms[0]
    return transform if isinstance(transform, RecordTransform) and transform.options.predict else None
