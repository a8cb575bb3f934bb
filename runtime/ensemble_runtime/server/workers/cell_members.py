"""Sends the calls of a record to the planned cells, and waits for their outputs; see `shm.transform_channel`."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from functools import partial

import numpy as np

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.programs.calls.guarded_members import GuardedMembers, MemberGuards
from ensemble_runtime.programs.calls.padder import Padder
from ensemble_runtime.programs.transforms.base import Tensors, TransformError
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.worker_interface import CallSample, MemberCall, Place
from ensemble_runtime.server.shm.transform_channel import (
    CallEnded,
    CallFailed,
    Command,
    Fill,
    Filled,
    Merge,
    Merged,
    Offer,
    Shapes,
)
from ensemble_runtime.server.workers.session import WorkerSession

_SAMPLE_INTERVAL = 200
"""After a sample, a member computes for this multiple of the own method's time."""


class TaskDropped(BaseException):
    """A call of `predict` has no outputs, and its request has ended. The code may catch an `Exception`."""


class CallFailedError(TransformError):
    """Any other call has no outputs. Unless records have shared it, the gateway has ended its request."""


class CellMembers(GuardedMembers):
    """The members of a worker whose ensemble has cells."""

    def __init__(
        self,
        guards: MemberGuards,
        session: WorkerSession,
        commands: Iterator[Command],
        specs: Sequence[ItemSpec],
        sampled: frozenset[str],
        padder: Padder,
        *,
        has_own_methods: bool,
    ) -> None:
        """`specs` are the inputs of a row. Some calls of the `sampled` members also run on their own methods."""
        super().__init__(guards, session)
        self._session = session
        self._commands = commands
        self._specs = specs
        self._padder = padder
        self._calls_until_sample = dict.fromkeys(sampled, 0)
        self._has_own_methods = has_own_methods
        self.owners: Sequence[tuple[int, int]] = ()
        """By the position of each running record; see `Offer.owners`."""
        self.max_rows = 1
        """The most rows in one offer."""
        self.reads_members = False
        """Whether the code needs each member's own outputs."""
        self.hands_over = False
        """Whether the gateway reads the outputs itself, so that a call ends once its rows are written."""

    def begin(self) -> None:
        """See `GuardedMembers.begin`."""
        self._is_dropped = False
        self._has_sampled = False

    def choose_place(self, member: str, size: Hashable) -> Place:
        """A record repeats at most one call, because the own method may be far slower than a GPU."""
        if self._guards.is_switched_off(member):
            return self._choose_own_method(member, CallOutcome.SWITCHED_OFF)
        if member not in self._calls_until_sample:
            return Place.MEMBER
        self._calls_until_sample[member] -= 1
        if self._calls_until_sample[member] >= 0 or self._has_sampled:
            return Place.MEMBER
        self._has_sampled = True
        return Place.BOTH

    def record_sample(self, sample: CallSample) -> bool:
        """See `Members.record_sample`."""
        if sample.member_seconds is not None:
            cost = max(1.0, sample.own_seconds / sample.member_seconds)
            self._calls_until_sample[sample.member] = round(_SAMPLE_INTERVAL * cost)
        return super().record_sample(sample)

    def count_original_call(self) -> None:
        """The cells have no outputs of this record for the gateway to read."""
        self.hands_over = False
        super().count_original_call()

    def predict(self, call: MemberCall) -> Tensors:
        """See `Members.predict`.

        Raises:
            TaskDropped, CallFailedError: The call has no outputs.
        """
        rows = self.pad_rows(call.rows)
        outputs = self._predict_exactly(call._replace(rows=rows))
        return outputs if rows is call.rows or not outputs else self.trim_outputs(call, outputs)

    def pad_rows(self, rows: Tensors) -> Tensors:
        """See `Members.pad_rows`. Outputs that the gateway reads itself could be neither trimmed nor checked."""
        return rows if self.hands_over else self._padder.pad(rows)

    def trim_outputs(self, call: MemberCall, outputs: Tensors) -> Tensors:
        """See `Members.trim_outputs`."""
        return self._padder.trim(call.rows, outputs, partial(self._predict_exactly, call))

    def _predict_exactly(self, call: MemberCall) -> Tensors:
        if self._is_dropped:
            raise TaskDropped
        with self._session.pause_group_timer():
            return self._exchange(call)

    def _exchange(self, call: MemberCall) -> Tensors:
        task, _ = self._find_owner(call.owners[0] if call.owners else self.position)
        count = count_rows(call.rows)
        shapes = self._list_shapes(call.rows)
        written = 0
        received = 0
        pieces = []
        self._session.send(self._make_offer(task, call, shapes, written))
        for command in self._commands:
            if isinstance(command, CallFailed):
                self._session.send(CallEnded(task))
                return self._handle_failure(command)
            if isinstance(command, Fill):
                self._write_rows(call.rows, written, command, shapes)
                written += command.rows
                offers = [self._make_offer(task, call, shapes, written)] if written < count else []
                self._session.send(Filled(task), *offers)
                if self.hands_over:
                    return {}
            elif isinstance(command, Merge):
                pieces.append(self._session.copy_outputs(command))
                received += command.rows
                self._session.send(Merged(task, received / count))
                if received == count:
                    return _join_outputs(pieces)
        raise TaskDropped  # the gateway has gone

    def _find_owner(self, position: int) -> tuple[int, int]:
        return self.owners[position]

    def _handle_failure(self, failure: CallFailed) -> Tensors:
        """Return no outputs, so that the model's own method computes the call."""
        if not self._has_own_methods:
            raise CallFailedError("the members have failed")
        if failure.can_continue:
            return {}
        self._is_dropped = True
        raise TaskDropped

    def _list_shapes(self, rows: Tensors) -> Shapes:
        shapes = []
        for spec in self._specs:
            values = rows.get(spec.name)
            shapes.append(tuple(map(abs, spec.shape)) if values is None else values.shape[1:])
        return tuple(shapes)

    def _make_offer(self, task: int, call: MemberCall, shapes: Shapes, first: int) -> Offer:
        count = count_rows(call.rows)
        rows = min(count - first, self.max_rows)
        positions = call.owners[first : first + rows] or [self.position] * rows
        return Offer(
            task,
            rows,
            shapes,
            expected_rows=count // max(1, len(set(call.owners))),
            needs_members=self.reads_members,
            only=call.members,
            owners=list(map(self._find_owner, positions)),
            hands_over=self.hands_over,
        )

    def _write_rows(self, rows: Tensors, first: int, fill: Fill, shapes: Shapes) -> None:
        for spec, view in zip(self._specs, self._session.view_inputs(fill, shapes), strict=True):
            # An input that its members do not read must not keep the values of an earlier request.
            view[...] = rows[spec.name][first : first + fill.rows] if spec.name in rows else view.dtype.type()


def _join_outputs(pieces: Sequence[Tensors]) -> Tensors:
    if len(pieces) == 1:
        return pieces[0]
    names = set(pieces[0]).intersection(*pieces)  # with a quorum, a member may miss some rows
    return {name: np.concatenate([piece[name] for piece in pieces]) for name in names}
