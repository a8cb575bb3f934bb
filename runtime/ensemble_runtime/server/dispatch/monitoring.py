"""Reads health, member agreement and batch timings from the arena."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from ensemble_runtime.checks.subsets import MAX_VALUES, spread_positions
from ensemble_runtime.config import DeviceKind, RuntimeConfig
from ensemble_runtime.config.call_outcomes import CONVERSION, NOT_OFFERED, UNFIT, CallOutcome
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.models.combine.disagreement import predicted_classes
from ensemble_runtime.server.dispatch.leases import Array, RowLease
from ensemble_runtime.server.dispatch.port import (
    Agreement,
    CellStatus,
    Health,
    MemberBatch,
    RemoteStatus,
    RequestOptions,
    TransformWorkerStatus,
)
from ensemble_runtime.server.shm.arena import SERVICES, Arena
from ensemble_runtime.server.shm.codes import ARRIVED, FAILED, PROPAGATES_TRACE, READY, ROW_COUNT, STATE_NAMES, TIMED
from ensemble_runtime.server.shm.request_table import CELL_SHIFT, ROWS_MASK, TAKEN
from ensemble_runtime.server.shm.transform_table import (
    CALL_COUNTERS,
    MEMBER_COUNTERS,
    format_transform_role,
)

_MAX_SAMPLED_ROWS = 64
"""Maximum rows compared per sampled request; more would delay other requests."""
_MAX_EXITS = 5
"""Exits without becoming ready in between, after which only a new container is likely to help."""


class HealthReader:
    """Reads the state of every cell and process."""

    def __init__(self, arena: Arena, needed: int) -> None:
        """`needed` is the minimum number of members in a response."""
        self._arena = arena
        self._config = config = arena.config
        self._needed = needed
        self._names = [member.name for member in config.members]
        self._combined = [i for i, member in enumerate(config.members) if not member.shadow]
        real = {device.name for device in config.devices if device.kind is not DeviceKind.SIMULATED}
        self._real_cells = {c for c, cell in enumerate(config.cells) if cell.device in real}
        self._columns: dict[tuple[str, str], list[int]] = {}
        """Cell indices by (device, member): one cell, or one per connection for a remote."""
        for c, cell in enumerate(config.cells):
            self._columns.setdefault((cell.device, cell.member), []).append(c)

    def read(self) -> Health:
        """See `port.Pipeline.health`."""
        arena = self._arena
        cells = tuple(self._cell(indices) for indices in self._columns.values())
        served = {cell.member for cell in cells if cell.state == STATE_NAMES[READY]}
        unserved = [self._names[m] for m in self._combined if self._names[m] not in served]
        processes = {name: arena.service_pids[i] for i, name in enumerate(arena.services) if arena.service_pids[i]}
        reasons = self._explain_missing_members(cells, unserved)
        reasons += self._explain_missing_transform_workers()
        if is_combiner_missing(arena):
            error = arena.combiner_error.get()
            detail = f"; its last error: {error}" if error else ""
            reasons.append(f"the combiner is restarting{detail}")
        queued = {name: queued_rows(arena, m) for name, m in zip(self._names, arena.geometry.leaders, strict=True)}
        remotes = tuple(self._remote(i) for i in range(len(self._config.remotes)))
        held = sum(held[0] for held in arena.gateway_tables.held)
        return Health(
            not reasons,
            "; ".join(reasons),
            cells,
            processes,
            queued,
            remotes,
            in_flight=max(held, sum(arena.transforms.requests)),
            lost_wakeups=sum(arena.lost_wakeups),
            live=not reasons or not self._is_crash_looping(unserved),
            unknown_categories=arena.gateway_tables.unknown_categories.read_totals(),
            transform_workers=tuple(map(self._read_transform_worker, self._list_serving_workers())),
            calls=self._read_calls(),
        )

    def _read_call_counters(self, worker: int) -> Array:
        """Return the calls of a worker, as (members and estimators, outcomes)."""
        return np.array(self._arena.transforms.call_counters[worker], np.int64).reshape(-1, CALL_COUNTERS)

    def _read_calls(self) -> dict[str, dict[str, int]]:
        table = self._arena.transforms
        calls: dict[str, dict[str, int]] = {name: {} for name in self._names}
        for worker in table.workers:
            names = [*self._names, *table.estimator_names[worker].get().split()]
            counters = self._read_call_counters(worker)[: len(names)]
            for model, outcome in np.argwhere(counters).tolist():
                counts = calls.setdefault(names[model], {})
                label = CallOutcome(outcome).label
                counts[label] = counts.get(label, 0) + int(counters[model, outcome])
        return {name: counts for name, counts in calls.items() if counts}

    def _explain_missing_members(self, cells: Sequence[CellStatus], unserved: Sequence[str]) -> list[str]:
        """Return a reason if too few members are served, or if the server is still starting some."""
        if len(self._combined) - len(unserved) < self._needed:
            return [f"no cell is ready for {', '.join(unserved)}{self._format_errors(unserved)}"]
        if self._arena.starting[0] and self._arena.transforms.has_loaded(0):
            late = [*dict.fromkeys(cell.member for cell in cells if cell.state != STATE_NAMES[READY])]
            return [f"still starting {', '.join(late)}{self._format_errors(late)}".rstrip()]
        return []

    def _explain_missing_transform_workers(self) -> list[str]:
        """Return a reason if some worker has never been ready, or if none is ready now."""
        table = self._arena.transforms
        workers = self._list_serving_workers()
        has_ready_worker = any(table.ready[worker] for worker in workers)
        if not workers or (has_ready_worker and table.has_loaded(table.find_set(workers[0]))):
            return []
        error = next(filter(None, (table.load_errors[worker].get() for worker in workers)), "")
        return [f"the transform workers are starting ({error})" if error else "the transform workers are starting"]

    def _list_serving_workers(self) -> range:
        return self._arena.transforms.list_set(self._arena.versions.read().current.worker_set)

    def _read_transform_worker(self, worker: int) -> TransformWorkerStatus:
        """A worker shares its name and counters with its counterpart in the other set, so an update resets none."""
        table = self._arena.transforms
        position = worker % table.count
        both_sets = slice(position, None, table.count)
        counters = [self._read_call_counters(each)[: len(self._names)] for each in table.workers[both_sets]]
        calls = np.stack(counters).sum(axis=(0, 1)).tolist()
        return TransformWorkerStatus(
            name=format_transform_role(position),
            ready=bool(table.ready[worker]),
            pid=table.pids[worker],
            restarts=sum(table.restarts[both_sets]),
            items=sum(table.items[both_sets]),
            rows=sum(table.rows[both_sets]),
            busy_seconds=sum(table.cpu_nanoseconds[both_sets]) / 1e9,
            errors=sum(table.errors[both_sets]),
            original_calls=sum(table.original_calls[both_sets]) + sum(calls[outcome] for outcome in UNFIT),
            own_calls=sum(calls[outcome] for outcome in NOT_OFFERED),
            merging_stopped=bool(table.has_stopped_merging[table.find_set(worker)]),
        )

    def _is_crash_looping(self, unserved: Sequence[str]) -> bool:
        """Return whether the combiner, the transform workers or a cell of an unserved member keep failing to start."""
        arena = self._arena
        exits = [arena.transforms.exits_since_ready[worker] for worker in self._list_serving_workers()]
        if min(exits, default=0) >= _MAX_EXITS:
            return True
        cells = [c for c, cell in enumerate(self._config.cells) if cell.member in unserved and arena.was_ready[c]]
        return any(arena.exits_since_ready[index] >= _MAX_EXITS for index in (*cells, -1))

    def _remote(self, index: int) -> RemoteStatus:
        remote = self._config.remotes[index]
        indices = next((indices for (device, _), indices in self._columns.items() if device == remote.name), [])
        up = sum(self._arena.state[cell] == READY for cell in indices)
        return RemoteStatus(remote.name, remote.url, up, *self._arena.remotes[index])

    def _format_errors(self, members: Sequence[str]) -> str:
        """Format the errors of these members' failed cells and unreachable shards."""
        remotes = {remote.name for remote in self._config.remotes}
        errors = []
        for index, cell in enumerate(self._config.cells):
            if cell.member not in members:
                continue
            if cell.device in remotes or self._arena.state[index] == FAILED:
                error = self._arena.errors[index].get()
                if error and error not in errors:
                    errors.append(error)
        return f" ({'; '.join(errors)})" if errors else ""

    def _cell(self, cells: list[int]) -> CellStatus:
        """Return a cell's status. A remote has one cell per connection, and is ready if any of them is."""
        arena = self._arena
        index = next((c for c in cells if arena.state[c] == READY), cells[0])
        cell, process = self._config.cells[index], arena.geometry.hosts[index]
        batches, rows, nanoseconds, errors = arena.counters[cells].sum(axis=0).tolist()
        # The leader of a fused group decides for the whole group.
        worker_set = arena.versions.read().current.worker_set
        tuning_caches = arena.list_tuning_caches(worker_set)
        caches = [tuning_caches[each] for each in (arena.geometry.reporters[index], index)]
        demoted = [name for cache in caches for name in cache.list_demoted()]
        if arena.transforms.switched_off[worker_set][arena.geometry.member_of[index]]:
            demoted.append(CONVERSION)
        status = CellStatus(
            device=cell.device,
            member=cell.member,
            batch_size=cell.batch_size,
            state=STATE_NAMES[arena.state[index]],
            pid=arena.pids[process],
            restarts=arena.restarts[index],
            batches=batches,
            rows=rows,
            busy_seconds=nanoseconds / 1e9,
            errors=errors,
            observed_device=arena.observed[process].get(),
            engines=tuple(caches[0].list_active()) if index in self._real_cells else (),
            demoted_engines=tuple(dict.fromkeys(demoted)),
            decisions=tuple(caches[1].read_shared_decisions().items()),
            verification=caches[1].get_verification() if arena.versions.read().current.config.verification else None,
        )
        return self._add_worker_counters(status, index) if self._config.is_in_process else status

    def _add_worker_counters(self, status: CellStatus, cell: int) -> CellStatus:
        """In-process, the workers are dealt out to the devices, and each cell reports those of its device."""
        table = self._arena.transforms
        devices = [device.name for device in self._config.devices]
        first = self._arena.geometry.member_of[cell] * MEMBER_COUNTERS
        workers = [worker for worker in table.workers if devices[worker % table.count % len(devices)] == status.device]
        counters = np.zeros(MEMBER_COUNTERS, np.uint64)
        for worker in workers:
            counters += np.asarray(table.member_counters[worker][first : first + MEMBER_COUNTERS])
        batches, rows, nanoseconds, errors = counters.tolist()
        serving = [table.pids[worker] for worker in self._list_serving_workers() if worker in workers]
        member = self._arena.geometry.member_of[cell]
        times = table.call_nanoseconds[self._arena.versions.read().current.worker_set]
        own_time, member_time = times[2 * member : 2 * member + 2]
        return replace(
            status,
            speedup=round(own_time / member_time, 2) if member_time else None,
            pid=next(iter(serving), 0),
            restarts=sum(table.restarts[worker] for worker in workers),
            batches=batches,
            rows=rows,
            busy_seconds=nanoseconds / 1e9,
            errors=errors,
        )


def is_combiner_missing(arena: Arena) -> bool:
    """Return whether requests need the combiner, and it is not ready. An ensemble that runs in-process has none."""
    return not arena.config.is_in_process and not arena.service_pids[SERVICES.index("combiner")]


def required_members(config: RuntimeConfig) -> int:
    """Return the minimum number of members in a response."""
    combined, quorum = sum(not member.shadow for member in config.members), config.serving.quorum
    return min(quorum.min_members, combined) if quorum else combined


def queued_rows(arena: Arena, member: int) -> int:
    """Return the number of rows in a member's queues."""
    return sum(int(queue.peek(max(0, len(queue)))[:, ROW_COUNT].sum()) for queue in arena.queues[member])


class AgreementTracker:
    """Compares one output of members with the ensemble's output before a request's rows are freed.

    One tracker covers the shadow members, for every request. Another covers the other members, for sampled requests.
    Both run on the event loop, so they estimate the agreement of a large output from a subset of its positions.
    """

    def __init__(self, arena: Arena, gateway: int = 0, *, shadows: bool) -> None:
        self._status = arena.status
        self._max_rows = None if shadows else _MAX_SAMPLED_ROWS
        config = arena.config
        output = compared_output(config.outputs)
        self._output = (output or 0) if any(spec.kind for spec in config.outputs) else 0
        spec = config.outputs[self._output]
        self._classes = predicted_classes(
            spec, (config.combination.of(spec) if spec.kind else config.combination).predictions
        )
        self._class_axis = spec.axis_index + 1 if self._classes and spec.shape else None
        # A shard combines nothing; the head pod does the comparison. Boxes cannot be compared by position.
        has_no_result = config.shard or not rule_traits(config.combination.rule).combines
        members = [] if has_no_result or output is None else enumerate(config.members)
        self._members = {m: member.name for m, member in members if member.shadow is shadows}
        self._counts = arena.gateway_tables.agreements
        self._own_counts = self._counts[gateway]

    def __len__(self) -> int:
        return len(self._members)

    def compare(self, lease: RowLease) -> None:
        """Update the counts for a completed request. Call this before its rows are freed."""
        for member, name in self._members.items():
            if not (self._status[member, lease.base : lease.base + lease.rows] == ARRIVED).all():
                continue
            combined = lease.output(self._output)[: self._max_rows]
            own = lease.member_output(name, self._output)[: self._max_rows]
            if combined.shape != own.shape:
                continue
            self._own_counts[member] += (len(combined), self._compare_rows(combined, own))

    def _compare_rows(self, combined: Array, own: Array) -> float:
        """Return the sum over rows of the share of equal classes or texts, or else of the mean absolute difference."""
        rows = len(combined)
        if combined.size > MAX_VALUES:
            combined = _select_positions(combined, self._class_axis)
            own = _select_positions(own, self._class_axis)
        if self._classes:
            results = self._classes(combined) == self._classes(own)
        else:
            results = np.abs(combined.astype(np.float64) - own.astype(np.float64))
        return float(rows * results.sum() / results.size)

    def read(self) -> tuple[Agreement, ...]:
        """Return the counts of all gateways."""
        found = []
        for member, name in self._members.items():
            rows, total = self._counts[:, member].sum(axis=0).tolist()
            agreeing, distance_sum = (total, None) if self._classes else (None, total)
            found.append(Agreement(name, round(rows), agreeing, distance_sum))
        return tuple(found)


def _select_positions(values: Array, class_axis: int | None) -> Array:
    """Return about `MAX_VALUES` values of a batch. Each position becomes a row, with all its classes on their axis."""
    if class_axis is None:
        return values.reshape(-1)[spread_positions(values.size, MAX_VALUES)]
    classes = values.shape[class_axis]
    inner_size = math.prod(values.shape[class_axis + 1 :])
    positions = spread_positions(values.size // classes, max(1, MAX_VALUES // classes))
    outer, inner = np.divmod(positions, inner_size)
    selected = values.reshape(-1, classes, inner_size)[outer, :, inner]
    shape = [1] * values.ndim
    shape[0] = len(positions)
    shape[class_axis] = classes
    return selected.reshape(shape)


def begin_trace(arena: Arena, lease: RowLease, options: RequestOptions) -> int:
    """Start tracing a request that is about to be sent; return the bits to set in its flags."""
    trace, traces = options.trace, arena.traces
    assert trace is not None
    lease.trace = trace
    if traces.propagates:
        traces.put_context(lease.slot, str(trace.context), trace.context.state)
    records_batches = TIMED if trace.records_batches and len(traces.times) else 0
    trace.sent(options.only)
    return records_batches | (PROPAGATES_TRACE if traces.propagates else 0)


def read_batches(arena: Arena, lease: RowLease, since: int) -> list[MemberBatch]:
    """Return the batches that have processed a traced request. Call this when no cell holds its rows any more."""
    times, batches = arena.traces.times[:, lease.base : lease.base + lease.rows], []
    for member, row in np.argwhere(times[:, :, TAKEN] >= since).tolist():
        taken, began, ended, cell_and_rows = times[member, row].tolist()
        cell, rows = arena.config.cells[cell_and_rows >> CELL_SHIFT], cell_and_rows & ROWS_MASK
        name = arena.config.members[member].name
        batches.append(MemberBatch(name, cell.device, cell.batch_size, rows, taken, began, ended))
    return batches
