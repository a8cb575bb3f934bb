"""Executes a gateway's commands for saved record functions. A task is one record, or a group of small ones."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial

from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.shm.transform_channel import (
    Answered,
    Command,
    Dropped,
    Failed,
    Fill,
    Filled,
    Finished,
    Merge,
    Merged,
    Offer,
    Reply,
    Start,
)
from ensemble_runtime.transforms.base import Tensors
from ensemble_runtime.transforms.chain import Chain
from ensemble_runtime.transforms.records import RecordTransform, RunAborted, RunContext, WorkerBusyError
from ensemble_runtime.workers.transform.items import ItemRunner, WorkerTask
from ensemble_runtime.workers.transform.record_executor import RecordExecutor
from ensemble_runtime.workers.transform.record_group import CallKey, RecordGroup
from ensemble_runtime.workers.transform.session import WorkerSession

_PATIENCE_SHARE = 1 / 8
"""Of the timeout. A record may wait that long in a group, and twice that beside an endless loop, before it moves."""


@dataclass(slots=True)
class _Records:
    start: Start
    group: RecordGroup
    offered: CallKey | None = None


class RecordRunner(ItemRunner):
    """Runs a chain whose only transform is a `RecordTransform`."""

    def __init__(self, chain: Chain, session: WorkerSession, timeout: float, *, keeps_outputs: bool) -> None:
        super().__init__(chain, session, keeps_outputs=keeps_outputs)
        (transform,) = chain.transforms
        assert isinstance(transform, RecordTransform)
        patience = _PATIENCE_SHARE * timeout if transform.options.predict else math.inf
        self._executor = RecordExecutor(transform, session, patience)
        self._records: dict[int, _Records] = {}

    def _execute(self, task: WorkerTask, command: Command) -> Reply | None:
        last_reply: Reply | None
        try:
            last_reply = self._execute_command(task, command)
        except (RunAborted, WorkerBusyError):
            last_reply = Failed(task.number, WorkerBusyError("a record's code does not end"))
        except Exception as error:
            last_reply = self._session.report_failure(task.number, error)
        if last_reply is not None and task.number in self._records:
            self._records.pop(task.number).group.close()
        return last_reply

    def _execute_command(self, task: WorkerTask, command: Command) -> Reply | None:
        if isinstance(command, Start):
            return self._continue(self._start(task, command), [])
        if not isinstance(command, Fill | Merge):
            return Dropped(task.number)
        records = self._records[task.number]
        if isinstance(command, Merge):
            records.group.add_outputs(self._session.copy_outputs(command))
            # The rows are returned first, because the code may take long.
            self._session.send(Merged(task.number, records.group.progress))
            return self._continue(records, [])

        assert records.offered is not None
        records.group.write_rows(records.offered, self._session.view_inputs(command, records.offered.shapes))
        records.offered = None
        if self._keeps_outputs and not records.start.group:  # the gateway reads the outputs itself
            self._session.send(Filled(task.number))
            return Finished(task.number, None)
        return self._continue(records, [Filled(task.number)])

    def _start(self, task: WorkerTask, start: Start) -> _Records:
        session = self._session
        items = start.group or [start.inputs]
        session.count_items(len(items))
        should_abort = partial(self._should_abort, task)
        context = RunContext(start.wanted, session.read_config, session.count_original_call, should_abort)
        self._records[task.number] = _Records(start, RecordGroup(self._executor, items, context))
        return self._records[task.number]

    def _should_abort(self, task: WorkerTask, seconds: float) -> bool:
        is_group = bool(self._records[task.number].start.group)
        return task.is_dropped or (is_group and seconds > self._executor.patience)

    def _continue(self, records: _Records, replies: list[Reply]) -> Reply | None:
        """Run the code that can continue. Send its replies after `replies`, except one that ends the task."""
        group = records.group
        group.advance()
        if not group.unfinished:
            return self._report_outcomes(records)
        if group.outcomes:
            replies.append(self._report_outcomes(records))
        if records.offered is None:
            replies += self._offer_rows(records)
        self._session.send(*replies)
        return None

    def _offer_rows(self, records: _Records) -> list[Offer]:
        start = records.start
        next_rows = records.group.find_next_rows(start.max_rows)
        if next_rows is None:
            return []
        key, owners = next_rows
        records.offered = key
        offer = Offer(
            start.task,
            len(owners),
            key.shapes,
            expected_rows=records.group.rows_per_record,
            needs_members=self._chain.reads_members or any(map(is_member_output, start.wanted)),
            only=key.members,
            owners=owners,
        )
        return [offer]

    def _report_outcomes(self, records: _Records) -> Reply:
        task = records.start.task
        outcomes: dict[int, Tensors | EnsembleError] = {}
        for position, outcome in records.group.outcomes.items():
            if isinstance(outcome, Exception):
                outcomes[position] = self._session.report_failure(task, outcome).error
            else:
                outcomes[position] = outcome
        records.group.outcomes.clear()
        if records.start.group:
            return Answered(task, outcomes, is_last=not records.group.unfinished)
        only = outcomes[0]
        return Failed(task, only) if isinstance(only, EnsembleError) else Finished(task, only)
