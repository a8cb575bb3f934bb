"""Executes a gateway's commands for saved record functions, one record at a time, in the main thread.

A task is one record, or a group of small ones. The gateway sends the next only after its end. Nothing interrupts the
user's code: if it exceeds its time, the supervisor replaces the process.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from itertools import chain as flatten

import numpy as np

from ensemble_runtime.backends.base import Model
from ensemble_runtime.config import DeviceKind, ModelFormat, RuntimeConfig
from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.config.transforms.spec import keeps_outputs
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.functions.layout import TokenPadding
from ensemble_runtime.functions.transform import SavedRecordFunctions
from ensemble_runtime.shm.transform_channel import Answered, Dropped, Failed, Finished, Reply, Start
from ensemble_runtime.shm.transform_table import TransformTable
from ensemble_runtime.transforms.base import Tensors
from ensemble_runtime.transforms.records import UNKNOWN_CATEGORIES, Outcome, RecordTransform, RunContext
from ensemble_runtime.workers.transform.cell_members import CellMembers, TaskDropped
from ensemble_runtime.workers.transform.gpu import check_context
from ensemble_runtime.workers.transform.guarded_members import GuardedMembers, MemberGuards
from ensemble_runtime.workers.transform.local_members import LocalMembers
from ensemble_runtime.workers.transform.padder import Padder
from ensemble_runtime.workers.transform.session import WorkerSession

_REPORT_SECONDS = 0.05
"""The results of a group wait this long for further ones, because each reply wakes the gateway."""


class RecordRunner:
    """Runs a chain whose only transform is a `RecordTransform`."""

    def __init__(
        self,
        transform: RecordTransform,
        models: Mapping[str, Model],
        config: RuntimeConfig,
        table: TransformTable,
        session: WorkerSession,
    ) -> None:
        """`models` are the members that were loaded for an ensemble that runs in place."""
        self._transform = transform
        self._session = session
        self._keeps_outputs = keeps_outputs(config)
        self._has_gpu = config.has_gpu_workers
        self._commands = flatten.from_iterable(session.receive())
        guards = MemberGuards(config, table, session.worker)
        self._members: GuardedMembers
        if config.in_place:
            self._members = LocalMembers(guards, session, config, models)
        else:
            is_first_worker = session.worker % table.count == 0
            sampled = _list_sampled_members(config, transform) if is_first_worker else frozenset()
            worker_set = table.find_set(session.worker)
            padder = Padder(_list_paddings(transform), config, table.has_stopped_padding[worker_set : worker_set + 1])
            specs = transform.context.parts.inputs
            self._members = CellMembers(guards, session, self._commands, specs, sampled, padder)

    def serve(self) -> None:
        """Run each task, until the gateway has gone.

        Raises:
            DeviceUnavailableError: A record has broken the CUDA context, so the process must be replaced.
        """
        for command in self._commands:
            if not isinstance(command, Start):  # the gateway has dropped a task that had already ended
                continue
            try:
                with self._session.time_task(len(command.group) or 1):
                    reply = self._run_task(command)
            except TaskDropped:
                reply = Dropped(command.task)
            self._session.send(reply)
            if self._has_gpu and isinstance(reply, Failed):
                check_context()

    def _run_task(self, start: Start) -> Reply:
        """Run the records of a task, and return the reply that ends it."""
        session = self._session
        members = self._members
        session.count_items(len(start.group) or 1)
        members.begin(start)
        hands_over = self._keeps_outputs and not start.group
        if isinstance(members, CellMembers):
            members.hands_over = hands_over
            members.reads_members = self._transform.options.reads_members or any(map(is_member_output, start.wanted))
        context = RunContext(start.wanted, members, session.read_config, session.can_merge, session.stop_merging)
        if start.group:
            return self._run_group(start, context)

        outcome = self._describe_outcome(start, self._transform.try_record(start.inputs, context))
        if isinstance(outcome, EnsembleError):
            return Failed(start.task, outcome)
        return Finished(start.task, None if hands_over else outcome)

    def _run_group(self, start: Start, context: RunContext) -> Reply:
        outcomes: dict[int, Tensors | EnsembleError] = {}
        report_time = time.monotonic() + _REPORT_SECONDS
        for position, outcome in enumerate(self._transform.run_group(start.group, context)):
            if self._has_gpu and isinstance(outcome, Exception):
                check_context()  # if it raises, each record starts again alone
            outcomes[position] = self._describe_outcome(start, outcome)
            self._members.position = position + 1
            has_further_records = position + 1 < len(start.group)
            if has_further_records and time.monotonic() >= report_time:
                self._session.send(Answered(start.task, outcomes, is_last=False))
                outcomes = {}
                report_time = time.monotonic() + _REPORT_SECONDS
        return Answered(start.task, outcomes, is_last=True)

    def _describe_outcome(self, start: Start, outcome: Outcome) -> Tensors | EnsembleError:
        """Return the outcome of the running record as the gateway gets it."""
        unknown_categories = self._members.take_unknown_categories(self._members.position)
        if isinstance(outcome, Exception):
            return self._session.report_failure(start.task, outcome).error
        if unknown_categories:
            return {**outcome, UNKNOWN_CATEGORIES: np.array(unknown_categories, object)}
        return outcome


def _list_paddings(transform: RecordTransform) -> list[TokenPadding]:
    assert isinstance(transform, SavedRecordFunctions)
    return [function.padding for function in transform.layout.functions if function.padding is not None]


def _list_sampled_members(config: RuntimeConfig, transform: RecordTransform) -> frozenset[str]:
    """Return the members whose cells are compared with the own methods. A Python member has the same code."""
    if any(device.kind is DeviceKind.SIMULATED for device in config.devices):
        return frozenset()
    converted = {member.name for member in config.members if member.model.format != ModelFormat.PYTHON}
    return transform.fast_members & converted
