"""A transform worker's access to its gateway, to the arena's rows and to its counters."""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import cast

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.config.capacity.sizes import row_stride
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.runtime_config import SEPARATE_CALLS_VARIABLE
from ensemble_runtime.config.transforms.apps import get_graceful_seconds
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.combine.disagreement import SIGNALS, output_disagreement
from ensemble_runtime.programs.functions.process.event_loop import run_until_readable
from ensemble_runtime.programs.transforms.base import (
    Array,
    InvalidItemError,
    ItemTooLargeError,
    Tensors,
    TransformError,
)
from ensemble_runtime.programs.transforms.worker_interface import HttpStatusError
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.rings import view_packed_rows
from ensemble_runtime.server.shm.transform_channel import (
    SIGNAL_PREFIX,
    Command,
    Failed,
    Fill,
    FrameDecoder,
    Merge,
    Reply,
    Responded,
    Shapes,
    encode_frame,
)
from ensemble_runtime.server.shm.transform_table import CALL_COUNTERS, MAX_ESTIMATORS, MEMBER_COUNTERS

logger = logging.getLogger(__name__)

_RECEIVE_BYTES = 2**18


class WorkerSession:
    """The connection of one worker. All methods but `receive` may be called from any thread."""

    def __init__(self, arena: Arena, worker: int, connection: socket.socket) -> None:
        self._arena = arena
        self._table = arena.transforms
        self.worker = worker
        self._connection = connection
        self._send_lock = threading.Lock()
        self._counter_lock = threading.Lock()
        self._combined_outputs = arena.config.combined_outputs
        self._member_counters = self._table.member_counters[worker]
        self._paused_nanoseconds = 0
        self._held: list[Reply] = []
        self._members = [member.name for member in arena.config.members]
        self._call_counters: dict[str, memoryview] = {}
        # The counter continues that of earlier processes, and leaves out the time of loading.
        self._cpu_offset = self._table.cpu_nanoseconds[worker] - time.process_time_ns()

    def receive(self) -> Iterator[list[Command]]:
        """Yield the commands that arrive together, until the gateway has gone."""
        decoder = FrameDecoder()
        buffer = memoryview(bytearray(_RECEIVE_BYTES))
        while True:
            run_until_readable(self._connection)
            size = self._connection.recv_into(buffer)
            if not size:
                return
            yield cast(list[Command], decoder.feed(buffer[:size]))

    def fileno(self) -> int:
        """Return the descriptor that is readable when `receive` has more."""
        return self._connection.fileno()

    def stop_receiving(self) -> None:
        """End `receive` as if the gateway had gone."""
        with suppress(OSError):  # it has
            self._connection.shutdown(socket.SHUT_RD)

    def read_graceful_deadline(self) -> float:
        """Return the `time.monotonic` until which a web app may work in the background, or 0 without a regular stop."""
        stopped = self._table.find_stop_time(self._table.find_set(self.worker))
        return 0.0 if stopped is None else stopped + get_graceful_seconds(self._arena.config)

    def hold(self, *replies: Reply) -> None:
        """Keep replies for the next frame."""
        with self._send_lock:
            self._held += replies

    def send_held(self) -> None:
        """Send the replies that `hold` has kept, if there are any."""
        with self._send_lock:
            if self._held:
                self._write_frame(self._held)
                self._held.clear()

    def send(self, *replies: Reply) -> None:
        """Send replies in one frame, after those that are held."""
        if not replies:
            return
        with self._send_lock:
            self.publish_cpu_time()
            self._write_frame([*self._held, *replies])
            self._held.clear()

    def send_piece(self, piece: Responded) -> None:
        """Like `send`, without reading the CPU time, which takes a system call."""
        with self._send_lock:
            self._write_frame([*self._held, piece])
            self._held.clear()

    def _write_frame(self, replies: Sequence[Reply]) -> None:
        for piece in encode_frame(replies):
            self._connection.sendall(piece)

    def publish_cpu_time(self) -> None:
        """Update the counter of this worker's CPU time."""
        self._table.cpu_nanoseconds[self.worker] = self._cpu_offset + time.process_time_ns()

    def view_inputs(self, fill: Fill, shapes: Shapes) -> list[Array]:
        """Return the writable rows of each input, and count them."""
        arena = self._arena
        views = []
        for index, shape in enumerate(shapes):
            stride = arena.geometry.input_strides[index]
            dtype = arena.config.inputs[index].numpy
            views.append(view_packed_rows(arena.inputs[index], stride, dtype, shape, fill.base, fill.base, fill.rows))
        self._increment(self._table.rows, fill.rows)
        return views

    def copy_outputs(self, merge: Merge) -> Tensors:
        """Return a copy of the outputs of some rows, which a transform may keep."""
        return {name: rows.copy() for name, rows in self.view_outputs(merge).items()}

    def view_outputs(self, merge: Merge) -> Tensors:
        """Return the outputs of some rows in the arena. They are valid until `Merged` is sent."""
        specs = self._combined_outputs
        areas = self._arena.outputs
        if merge.member is not None:
            specs = self._arena.config.outputs
            areas = self._arena.member_outputs[self._members.index(merge.member)]
        if not merge.shapes:  # only some members have predicted the rows
            return self._view_member_outputs(merge)
        outputs = {}
        for spec, area, shape in zip(specs, areas, merge.shapes, strict=True):
            if merge.member is None or not spec.is_derived:
                rows = view_packed_rows(area, row_stride(spec), spec.numpy, shape, merge.base, merge.base, merge.rows)
                outputs[spec.name] = rows
        return outputs | self._view_member_outputs(merge)

    def _view_member_outputs(self, merge: Merge) -> dict[str, Array]:
        outputs = {}
        for member, shapes in (merge.member_shapes or {}).items():
            areas = self._arena.member_outputs[self._members.index(member)]
            for spec, area, shape in zip(self._arena.config.outputs, areas, shapes, strict=True):
                rows = view_packed_rows(area, row_stride(spec), spec.numpy, shape, merge.base, merge.base, merge.rows)
                outputs[format_member_output(spec.name, member)] = rows
        return outputs

    def add_disagreement(self, result: Tensors, weights: Mapping[str, float]) -> Tensors:
        """Return the result of one item with the signals of its members' disagreement, as ``disagreement.SIGNAL``."""
        config = self._arena.config
        spec = config.outputs[compared_output(config.outputs) or 0]
        present = [member for member in weights if format_member_output(spec.name, member) in result]
        values = np.stack([result[format_member_output(spec.name, member)][np.newaxis] for member in present])
        predictions = (config.combination.of(spec) if spec.kind else config.combination).predictions
        signals = output_disagreement(spec, values, [weights[member] for member in present], predictions)
        return {**result, **{SIGNAL_PREFIX + name: signals[:, i] for i, name in enumerate(SIGNALS)}}

    @property
    def has_stopped_merging(self) -> bool:
        """Whether each request must get a call of its own."""
        return bool(self._table.has_stopped_merging[self._table.find_set(self.worker)])

    def can_merge(self) -> bool:
        """Return whether requests may share a call."""
        return not self.has_stopped_merging and SEPARATE_CALLS_VARIABLE not in os.environ

    def stop_merging(self, tensor: str) -> None:
        """Make all workers with these transforms run each request alone, because a tensor depends on its batch."""
        self._table.has_stopped_merging[self._table.find_set(self.worker)] = 1
        logger.error(
            "stopped merging requests, because the transforms return another '%s' for an item alone than in its "
            "batch; earlier responses may be wrong, so make each row independent of the others",
            tensor,
        )

    def count_items(self, items: int) -> None:
        """Count started items."""
        self._increment(self._table.items, items)

    def count_original_call(self) -> None:
        """Count a call that has run on an original model."""
        self._increment(self._table.original_calls, 1)

    def count_call(self, model: str, outcome: CallOutcome) -> None:
        """Count a call of a member, or of a class of estimators without one."""
        if model not in self._call_counters:
            self._call_counters[model] = self._view_call_counters(model)
        self._call_counters[model][outcome] += 1

    def _view_call_counters(self, model: str) -> memoryview:
        """An estimator keeps the counters that an earlier process of this worker has given it."""
        shared_names = self._table.estimator_names[self.worker]
        with self._counter_lock:
            estimators = shared_names.get().split()
            if model not in self._members and model not in estimators:
                if len(estimators) == MAX_ESTIMATORS:
                    return memoryview(bytearray(8 * CALL_COUNTERS)).cast("Q")
                estimators.append(model)
                shared_names.set(" ".join(estimators))
        start = [*self._members, *estimators].index(model) * CALL_COUNTERS
        return self._table.call_counters[self.worker][start : start + CALL_COUNTERS]

    def publish_call_times(self, member: int, own_seconds: float, member_seconds: float) -> None:
        """Publish the times of a call that has run both on the model's own method and on its member."""
        times = self._table.call_nanoseconds[self._table.find_set(self.worker)]
        times[2 * member] = round(1e9 * own_seconds)
        times[2 * member + 1] = round(1e9 * member_seconds)

    def count_batch(self, member: int, rows: int, started: int, *, has_failed: bool) -> None:
        """Count a batch that a member has computed in this process, since a `perf_counter_ns`."""
        amounts = (1, rows, time.perf_counter_ns() - started, has_failed)
        for index, amount in enumerate(amounts, member * MEMBER_COUNTERS):
            self._member_counters[index] += amount

    def read_code_seconds(self) -> float:
        """Return a clock that stands still while members compute for calls that records may share."""
        return (time.monotonic_ns() - self._paused_nanoseconds) / 1e9

    def time_group(self, *, is_running: bool) -> None:
        """Publish whether several tasks run together. The supervisor ends a worker in which one holds up the others."""
        self._table.group_since[self.worker] = time.monotonic_ns() if is_running else 0

    @contextmanager
    def pause_group_timer(self) -> Iterator[None]:
        """Leave the block out of `time_group` and `read_code_seconds`, because the members compute meanwhile."""
        started = time.monotonic_ns()
        is_group = bool(self._table.group_since[self.worker])
        self._table.group_since[self.worker] = 0
        try:
            yield
        finally:
            now = time.monotonic_ns()
            self._paused_nanoseconds += now - started
            self._table.group_since[self.worker] = now if is_group else 0

    def read_config(self) -> RuntimeConfig | None:
        """Return the version that this worker serves now, whose members and weights may have changed in place."""
        versions = self._arena.versions.read()
        worker_set = self._table.find_set(self.worker)
        is_current = versions.current.worker_set == worker_set
        version = versions.current if is_current else versions.find_worker_version(worker_set)
        return None if version is None else version.config

    def report_failure(self, task: int, error: Exception) -> Failed:
        """Count an error, log it unless a transform has rejected the item, and return the reply that ends its task."""
        self._increment(self._table.errors, 1)
        if isinstance(error, HttpStatusError):
            return Failed(task, error)
        # A transform's own subclass could not be unpickled in the gateway.
        kind: type[EnsembleError] = TransformError
        if isinstance(error, InvalidItemError):
            kind = ItemTooLargeError if isinstance(error, ItemTooLargeError) else InvalidItemError
            if error.logs_traceback:
                logger.warning("a transform rejected an item", exc_info=error)
        else:
            logger.error("a transform failed", exc_info=error)
        return Failed(task, kind(str(error) or type(error).__name__))

    def _increment(self, counters: memoryview, amount: int) -> None:
        with self._counter_lock:
            counters[self.worker] += amount
