"""Serves the requests to saved record functions: it opens their bodies, runs their records, and writes their JSON.

The user's code runs in the main thread, and nothing interrupts it. If it exceeds its time, the supervisor replaces the
process. No record may then run again, so the worker publishes each task before it starts, and sends each result before
the next task starts. Only tasks that share a call of the members run together, and their code has no side effects.

A message costs more than many functions do, so a worker holds several short tasks. It holds few long ones, because a
task that waits in one worker cannot start in another. `Pace` derives those limits from the time of the latest tasks.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from ensemble_runtime.config import DeviceKind, ModelFormat, RuntimeConfig
from ensemble_runtime.config.capacity.sizes import MAX_TABLE_ROWS
from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.config.transforms.spec import keeps_outputs
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.tables.sent_records import pack_record, unpack_record
from ensemble_runtime.data.tables.sent_requests import RequestReader
from ensemble_runtime.errors import DataError
from ensemble_runtime.programs.calls.guarded_members import GuardedMembers, MemberGuards
from ensemble_runtime.programs.calls.local_members import LocalMembers
from ensemble_runtime.programs.calls.padder import Padder
from ensemble_runtime.programs.functions.inputs.record_arguments import Items, RecordArguments
from ensemble_runtime.programs.functions.inputs.tables import get_table_key
from ensemble_runtime.programs.functions.layout import TokenPadding
from ensemble_runtime.programs.functions.transform import (
    RecordFailure,
    RequestOutcome,
    SavedRecordFunctions,
    VectorizedResults,
)
from ensemble_runtime.programs.transforms.base import InvalidItemError, slice_rows
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.worker_interface import RunContext
from ensemble_runtime.server.shm.transform_channel import (
    Answered,
    Command,
    Dropped,
    Failed,
    Opened,
    RecordSettings,
    RecordTask,
    Reply,
    Run,
)
from ensemble_runtime.server.shm.transform_table import TransformTable
from ensemble_runtime.server.workers.cell_members import CallFailedError, CellMembers, TaskDropped
from ensemble_runtime.server.workers.gpu import check_context
from ensemble_runtime.server.workers.program import LoadedProgram
from ensemble_runtime.server.workers.session import WorkerSession

_REPORT_SECONDS = 0.05
"""The results of tasks that run together wait this long for further ones, because each reply wakes the gateway."""
_SAMPLE_SECONDS = 0.005
"""The pace follows every task that takes this long, and a sample of the shorter ones."""
_NO_PARAMS = "params: no function of this ensemble has the argument `params`; remove them, or add it and save again"

_MAX_TASKS = 64
_QUEUE_SECONDS = 0.04
"""The work that a worker holds if each task runs alone. The gateway collects the results of half of it at once."""
_LONG_TASK_SECONDS = 0.02
"""Beside such a task, the wait for the next one is negligible."""
_SHARED_SECONDS = 0.05
"""The time of the code of tasks that share a call of the members. The first one waits that long for the others."""
_VECTORIZED_SECONDS = 0.5
"""The same for a vectorized function. Most of its time is fixed, so a smaller batch would hardly be faster."""
_SLICE_SECONDS = 0.01
"""The time of the records in one task. A request with more is divided among the workers."""
_MAX_SLICE_RECORDS = 1024
_VECTORIZED_RECORDS = 8192
_SHORTEST_SECONDS = 1e-6


@dataclass(slots=True)
class _OpenTask:
    number: int
    first_item: int
    records: Sequence[RecordArguments]
    count: int
    """One element of `records` may hold all the tensors of a batch."""


class RecordRunner:
    """Runs a chain whose only transform is a saved one."""

    _cell_members_class = CellMembers

    def __init__(
        self,
        transform: SavedRecordFunctions,
        program: LoadedProgram,
        table: TransformTable,
        session: WorkerSession,
        flush_files: Callable[[], None],
        commands: Iterator[Command],
    ) -> None:
        """`transform` is the only one of the program, and `commands` yields those of the gateway."""
        config = program.version.config
        self._flush_files = flush_files if transform.options.side_effects else None
        self._transform = transform
        self._session = session
        self._table = table
        self._worker = session.worker
        self._keeps_outputs = keeps_outputs(config)
        self._is_batched = transform.options.batched
        self._has_rule = not transform.options.reads_members
        self._has_gpu = config.has_gpu_workers
        self._commands = commands
        self._requests = RequestReader(list(map(str, transform.layout.record.names)))
        self._get_settings = lru_cache(self._create_settings)
        self._pace = Pace(
            shares_calls=transform.shares_calls, is_vectorized=transform.is_vectorized, can_queue=config.is_in_process
        )
        self._members = self._create_members(program)
        table.shares_calls[self._worker] = transform.shares_calls
        table.has_only_models[self._worker] = transform.has_only_models
        table.started_task[self._worker] = 0
        self._publish_pace()

    def _create_members(self, program: LoadedProgram) -> GuardedMembers:
        config = program.version.config
        table = self._table
        transform = self._transform
        worker_set = table.find_set(self._worker)
        samples = program.version.models.get(SAMPLES_KEY)
        guards = MemberGuards(config, transform.layout, samples, table.switched_off[worker_set])
        if config.is_in_process:
            return LocalMembers(guards, self._session, config, program.models)
        sampled = _list_sampled_members(config, transform)
        padder = Padder(_list_paddings(transform), config, table.has_stopped_padding[worker_set : worker_set + 1])
        specs = transform.context.parts.inputs
        has_own_methods = transform.options.predict
        return self._cell_members_class(
            guards, self._session, self._commands, specs, sampled, padder, has_own_methods=has_own_methods
        )

    def serve(self) -> None:
        """Run each task, until the gateway has gone.

        Raises:
            DeviceUnavailableError: A record has broken the CUDA context, so the process must be replaced.
        """
        sample_time = -math.inf
        for command in self._read_runs():
            started = self._session.read_code_seconds()
            if self._transform.shares_calls:
                self._session.time_group(is_running=len(command.tasks) > 1)
                records = self._run_together(command.tasks)
                self._session.time_group(is_running=False)
            else:
                records = sum(self._run_together([task]) for task in command.tasks)
            self._session.publish_cpu_time()
            finished = self._session.read_code_seconds()
            if records and finished >= sample_time:
                sample_time = finished + _SAMPLE_SECONDS
                self._pace.record(finished - started, len(command.tasks), records)
                self._publish_pace()

    def _read_runs(self) -> Iterator[Run]:
        for command in self._commands:
            assert isinstance(command, Run)
            yield command

    def _publish_pace(self) -> None:
        self._table.held_tasks[self._worker] = self._pace.held_tasks
        self._table.task_records[self._worker] = self._pace.task_records
        self._table.task_nanoseconds[self._worker] = round(1e9 * self._pace.task_seconds)

    def _run_together(self, tasks: Sequence[RecordTask]) -> int:
        """Run some tasks with equal settings, reply to each, and return the number of their records."""
        session = self._session
        opened = []
        count = 0
        for number, first_item, source, fields in tasks:
            settings, context = self._get_settings(fields)
            task = self._open(number, first_item, source, settings)
            if task is not None:
                opened.append(task)
                count += task.count
        if opened:
            self._table.items[self._worker] += count
            if self._transform.calls_members:
                self._begin(opened, count, settings)
            try:
                self._run_open_tasks(opened, context)
            finally:  # a worker that has lost its GPU exits without closing the files
                if self._flush_files is not None:
                    self._flush_files()
        session.send_held()
        return count

    def _claim(self, number: int) -> bool:
        """Publish that a task starts. If the gateway has revoked it, hold the reply that ends it, and return False."""
        # The order matters: the gateway revokes first, and later takes back the tasks that have not been published.
        if number > self._table.started_task[self._worker]:  # an ASGI worker publishes a record before its thread does
            self._table.started_task[self._worker] = number
        is_revoked = number <= self._table.revoked_task[self._worker]
        if is_revoked:
            self._session.hold(Dropped(number))
        return not is_revoked

    def _open(self, number: int, first_item: int, source: object, settings: RecordSettings) -> _OpenTask | None:
        """Return the records of a task, or else None after a reply that ends it."""
        if not self._claim(number):
            return None
        if isinstance(source, dict):
            count = count_rows(source)
            layout = self._transform.layout.record
            rows = [Items(layout, slice_rows(source, row, 1)) for row in range(count)]
            return _OpenTask(number, first_item, rows, count)
        if isinstance(source, list):
            records = list(map(self._read_item, source))
            return _OpenTask(number, first_item, records, sum(record.count for record in records))
        assert isinstance(source, bytes)
        try:
            records = self._open_body(number, source, settings)
            return _OpenTask(number, 0, records, len(records))
        except DataError as error:
            self._session.hold(Failed(number, InvalidItemError(error.message)))
        except RecursionError:
            self._session.hold(Failed(number, InvalidItemError("a record has too many levels of nesting")))
        return None

    def _read_item(self, item: object) -> RecordArguments:
        if isinstance(item, bytes):
            return self._transform.reader.read(*unpack_record(item))
        assert isinstance(item, Mapping)
        return Items(self._transform.layout.record, item) if self._is_batched else self._transform.read_tensors(item)

    def _open_body(self, number: int, body: bytes, settings: RecordSettings) -> list[RecordArguments]:
        """Return the first records of a request. The gateway gets the others back, for any worker."""
        records, params, request_id, is_columnar = self._requests.read(body, MAX_TABLE_ROWS)
        if params is not None and not self._transform.takes_params:
            raise DataError(_NO_PARAMS)
        limit = self._limit_task(records, settings)
        if len(records) > limit or settings.keeps_records:
            packed = [pack_record(record, params) for record in records]
            self._session.send(Opened(number, len(records), request_id, is_columnar, packed, min(limit, len(records))))
        elif len(records) > 1 or request_id is not None or is_columnar:
            self._session.hold(Opened(number, len(records), request_id, is_columnar, (), len(records)))
        return [self._transform.reader.read(record, params) for record in records[:limit]]

    def _limit_task(self, records: Sequence[dict[str, Any]], settings: RecordSettings) -> int:
        """Return the most records of a request in one task."""
        if not self._is_batched:
            return 1 if settings.needs_own_rows else self._pace.task_records
        reader = self._transform.reader
        is_ragged = bool(reader.layout.leaves) and len({get_table_key(reader.read(record)) for record in records}) > 1
        return 1 if is_ragged else settings.max_rows

    def _begin(self, tasks: Sequence[_OpenTask], count: int, settings: RecordSettings) -> None:
        members = self._members
        members.begin()
        if isinstance(members, CellMembers):
            members.owners = [(task.number, task.first_item + row) for task in tasks for row in range(task.count)]
            members.max_rows = settings.max_rows
            members.hands_over = self._keeps_outputs and len(tasks) == 1 and (count == 1 or self._is_batched)
            has_member_outputs = any(map(is_member_output, settings.wanted))
            members.reads_members = self._transform.options.reads_members or has_member_outputs
        elif self._has_rule and isinstance(members, LocalMembers):
            members.set_rule(settings.weights, settings.wanted)

    def _create_settings(self, fields: tuple[Any, ...]) -> tuple[RecordSettings, RunContext]:
        settings = RecordSettings(*fields)
        session = self._session
        callbacks = (session.read_config, session.can_merge, session.stop_merging)
        return settings, RunContext(settings.wanted, self._members, *callbacks, writes_json=settings.writes_json)

    def _run_open_tasks(self, tasks: Sequence[_OpenTask], context: RunContext) -> None:
        outcomes = self._transform.run_requests([task.records for task in tasks], context)
        report_time = time.monotonic() + _REPORT_SECONDS
        position = 0
        for index, task in enumerate(tasks):
            try:
                outcome = next(outcomes)
            except TaskDropped:
                self._session.hold(*(Dropped(task.number) for task in tasks[index:]))
                return
            self._session.hold(self._describe_outcome(task, position, outcome))
            position += task.count
            if self._has_gpu:  # also after a result, because the function may have caught the error
                self._session.send_held()
                check_context()
            if time.monotonic() >= report_time:
                self._session.send_held()
                report_time = time.monotonic() + _REPORT_SECONDS

    def _describe_outcome(self, task: _OpenTask, position: int, outcome: RequestOutcome) -> Reply:
        """Return the reply that ends a task, whose first record has a position among all that run together."""
        if isinstance(outcome, RecordFailure):
            if isinstance(outcome.error, CallFailedError):
                return Dropped(task.number)
            return self._session.report_failure(task.number, outcome.error)._replace(item=outcome.record)

        members = self._members
        if isinstance(members, CellMembers) and members.hands_over:
            return Answered(task.number, None, None, ())
        categories = members.take_unknown_categories(position, task.count) if self._transform.calls_members else ()
        if isinstance(outcome, VectorizedResults):
            batches = None if outcome.tensors is None else [outcome.tensors]
            return Answered(task.number, outcome.texts, batches, categories)
        texts = None if outcome[0].text is None else [result.text for result in outcome]
        tensors = None if outcome[0].tensors is None else [result.tensors for result in outcome]
        return Answered(task.number, texts, tensors, categories)


def _list_paddings(transform: SavedRecordFunctions) -> list[TokenPadding]:
    return [function.padding for function in transform.layout.functions if function.padding is not None]


def _list_sampled_members(config: RuntimeConfig, transform: SavedRecordFunctions) -> frozenset[str]:
    """Return the members whose cells are compared with the own methods. A Python member has the same code."""
    if any(device.kind is DeviceKind.SIMULATED for device in config.devices):
        return frozenset()
    converted = {member.name for member in config.members if member.model.format != ModelFormat.PYTHON}
    return transform.fast_members & converted


class Pace:
    """Until something has been measured, a worker holds one task of one record."""

    def __init__(self, *, shares_calls: bool, is_vectorized: bool, can_queue: bool) -> None:
        """Without `can_queue`, a worker waits for cells, whose batches other workers must fill meanwhile."""
        self.held_tasks = 1
        self.task_records = _VECTORIZED_RECORDS if is_vectorized else 1
        self._shares_calls = shares_calls
        self._is_vectorized = is_vectorized
        self._can_queue = can_queue
        self._task_seconds: float | None = None
        self._record_seconds: float | None = None

    @property
    def task_seconds(self) -> float:
        """The recent time of a task, or 0 if none has run."""
        return self._task_seconds or 0.0

    def record(self, seconds: float, tasks: int, records: int) -> None:
        """Update the limits after some tasks have run."""
        self._task_seconds = _smooth(self._task_seconds, seconds / tasks)
        self._record_seconds = _smooth(self._record_seconds, seconds / records)
        self.held_tasks = self._count_tasks(self._task_seconds)
        if self._is_vectorized:
            return
        if self._shares_calls:
            self.task_records = _count_fitting(_SHARED_SECONDS, self._record_seconds, _MAX_TASKS)
        elif self._can_queue:
            self.task_records = _count_fitting(_SLICE_SECONDS, self._record_seconds, _MAX_SLICE_RECORDS)

    def _count_tasks(self, task_seconds: float) -> int:
        if self._shares_calls:
            seconds = _VECTORIZED_SECONDS if self._is_vectorized else _SHARED_SECONDS
            return _count_fitting(seconds, task_seconds, _MAX_TASKS)
        if not self._can_queue or task_seconds > _LONG_TASK_SECONDS:
            return 1
        return 1 + _count_fitting(_QUEUE_SECONDS, task_seconds, _MAX_TASKS - 1)


def _smooth(earlier: float | None, seconds: float) -> float:
    seconds = max(seconds, _SHORTEST_SECONDS)
    return seconds if earlier is None else (earlier + seconds) / 2


def _count_fitting(budget_seconds: float, seconds: float, limit: int) -> int:
    return max(1, min(limit, int(budget_seconds / seconds)))
