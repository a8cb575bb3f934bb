"""The shared-memory arena, which holds every tensor and queue of an ensemble.

It is one anonymous file in /dev/shm, so nothing can be left behind, and every process maps it. The layout is a pure
function of the RuntimeConfig, so processes agree on it without communicating. Comments name each array's writer.
"""

from __future__ import annotations

import copy
import errno
import logging
import mmap
import os
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemble_runtime.config.capacity.sharding import expand_config, shard_summed_members
from ensemble_runtime.config.capacity.sizes import (
    PREPROCESS_CACHE_BYTES,
    batches_in_flight,
    count_short_queue_rows,
    find_shared_processes,
    is_single_process,
    queue_rows,
    row_stride,
    shared_memory_bound,
    shared_preprocess_groups,
    tensor_bytes,
)
from ensemble_runtime.config.fusion import computed_cells, group_leaders, partial_sum_leaders
from ensemble_runtime.errors import SharedMemoryError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.devices.resources import available_memory
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.models.members.preprocess_cache import CACHE_LOCKS, CacheRegion, PreprocessCache
from ensemble_runtime.server.shm.analysis_table import AnalysisTable
from ensemble_runtime.server.shm.codes import ACTIVE, HIGH, NORMAL, RETRY, SLOT, TAILS
from ensemble_runtime.server.shm.gateway_tables import GatewayTables, RecordLock
from ensemble_runtime.server.shm.module_link import ModuleLink
from ensemble_runtime.server.shm.request_table import RequestTable, TraceTable
from ensemble_runtime.server.shm.rings import (
    ENTRY_BYTES,
    PRIORITY_RING_FACTOR,
    BumpAllocator,
    Entries,
    Journal,
    Ring,
    SharedText,
    view_packed_rows,
)
from ensemble_runtime.server.shm.transform_table import TransformTable
from ensemble_runtime.server.shm.versions import LiveVersion, VersionTable

logger = logging.getLogger(__name__)

SHM = Path("/dev/shm")  # noqa: S108  # no temporary file: the memory file system itself
TEXT_BYTES = 512
_PREPARED_LOCKS = 2**20
"""Offset of the locks for preprocessed rows, after those of members and devices."""

SERVICES = ("supervisor", "gateway", "combiner", "forge")


@dataclass(frozen=True, slots=True)
class Geometry:
    """Sizes and index tables that determine the arena's layout."""

    rows: int
    """Total over all gateways, as is `slots`."""
    slots: int
    gateways: int
    members: int
    cells: int
    processes: tuple[tuple[int, ...], ...]
    """The cells that each prediction process hosts."""
    hosts: tuple[int, ...]
    """For each cell the prediction process that hosts it."""
    member_of: tuple[int, ...]
    """For each cell the member that it runs."""
    cells_of: tuple[tuple[int, ...], ...]
    """For each member the cells that run it."""
    processes_of: tuple[tuple[int, ...], ...]
    """For each member the prediction processes that host these."""
    reporters: tuple[int, ...]
    """For each cell the cell that owns its report ring: itself, except in fused groups and remote connections."""
    in_flight: tuple[int, ...]
    """For each cell the maximum number of batches in flight."""
    segments: tuple[int, ...]
    """For each member the maximum rows in a queue entry: the smallest batch size among its cells."""
    leaders: tuple[int, ...]
    """For each member the member whose queue receives its requests: itself, or the leader of its fused group."""
    computed: tuple[tuple[int, ...], ...]
    """For each cell the cells whose members it computes; empty if the leader of its fused group computes it."""
    input_strides: tuple[int, ...]
    output_strides: tuple[int, ...]

    def own_rows(self, gateway: int) -> range:
        """Return the rows that a gateway allocates from."""
        return _gateway_range(self.rows, self.gateways, gateway)

    def own_slots(self, gateway: int) -> range:
        """Return the request slots that a gateway allocates from."""
        return _gateway_range(self.slots, self.gateways, gateway)

    def polling(self, config: RuntimeConfig) -> frozenset[int]:
        """Return the processes that need a pollable doorbell: remotes, and those with overlapping batches."""
        remotes = {remote.name for remote in config.remotes}
        busy = {i for i, cell in enumerate(config.cells) if self.in_flight[i] > 1 or cell.device in remotes}
        return frozenset(p for p, hosted in enumerate(self.processes) if not busy.isdisjoint(hosted))

    def create_module_links(self, config: RuntimeConfig) -> dict[int, ModuleLink]:
        """Return a link for each process that runs modules of the saved program. Each GPU has at most one."""
        processes = {self.hosts[cell] for cell in config.list_module_cells()}
        return {process: ModuleLink() for process in sorted(processes)}

    def siblings(self, process: int) -> frozenset[int]:
        """Return a prediction process and all processes that share a member with it."""
        return frozenset(p for cell in self.processes[process] for p in self.processes_of[self.member_of[cell]])

    @staticmethod
    def of(config: RuntimeConfig) -> Geometry:
        """Derive the geometry from the configuration."""
        rows, gateways = queue_rows(config), config.serving.gateway_count
        # A remote has one process for all its connections, so that its members can be batched together.
        together = {remote.name for remote in config.remotes}
        together |= {device.name for device in config.devices if is_single_process(config, device)}
        cell_groups = computed_cells(config)
        groups = {cell: place for place, cells in enumerate(cell_groups) for cell in cells}
        shared = find_shared_processes(config)
        hosts: list[object] = []
        for index, cell in enumerate(config.cells):
            group = groups[index]
            hosts.append(cell.device if cell.device in together else shared.get(group, group))
        hosts = _join_module_cells(config, hosts)
        numbers = {host: process for process, host in enumerate(dict.fromkeys(hosts))}
        processes = _group_indices([numbers[host] for host in hosts], len(numbers))
        places = {member.name: place for place, member in enumerate(config.members)}
        members = [places[cell.member] for cell in config.cells]
        cells_of = _group_indices(members, len(places))
        return Geometry(
            rows=rows * gateways,
            slots=min(config.serving.queue_requests, rows) * gateways,
            gateways=gateways,
            members=len(config.members),
            cells=len(config.cells),
            processes=processes,
            hosts=tuple(numbers[host] for host in hosts),
            member_of=tuple(members),
            cells_of=cells_of,
            processes_of=tuple(tuple(sorted({numbers[hosts[c]] for c in group})) for group in cells_of),
            reporters=_assign_reporters(config, groups),
            in_flight=tuple(batches_in_flight(config, cell) for cell in config.cells),
            segments=tuple(min(config.cells[c].batch_size for c in group) for group in cells_of),
            leaders=group_leaders(config),
            computed=cell_groups,
            input_strides=tuple(map(row_stride, config.inputs)),
            output_strides=tuple(map(row_stride, config.outputs)),
        )


class Arena:
    """Typed views of the shared memory.

    Words that are written one at a time on the fast path are `memoryview`s, which read and write faster than numpy
    scalars; what is computed on in bulk is a numpy array.
    """

    def __init__(self, config: RuntimeConfig, fd: int, tuning: Tuning = Tuning.BEFORE_SERVING) -> None:
        self.config = config
        self.tuning = tuning
        self.geometry = geo = Geometry.of(config)
        self.fd = fd
        allocator = BumpAllocator(_map_file(fd))
        rows, slots, members, cells = geo.rows, geo.slots, geo.members, geo.cells
        capacity = _next_power_of_two(rows)

        # Tensors. The owning gateway writes inputs, and cells write member outputs. Combined outputs are written by the
        # holder of the combiner's lock, or by the cells of a fused group that contains all members.
        self.inputs = [allocator.bytes(rows * stride) for stride in geo.input_strides]
        self.outputs = [allocator.bytes(rows * row_stride(spec)) for spec in config.combined_outputs]
        self.member_outputs = [
            [allocator.bytes(rows * stride) for stride in geo.output_strides] for _ in range(members)
        ]
        self.partials = {
            member: [allocator.bytes(rows * stride) for stride in geo.output_strides]
            for member in sorted((*shard_summed_members(config), *partial_sum_leaders(config)))
        }
        """Partial sums of shards and fused groups, by member; the combiner reads them instead of the outputs."""
        self.disagreement: NDArray[np.float32] = allocator.array((rows, 4), "f4")

        self.requests = RequestTable(allocator, slots, members, len(config.inputs), len(config.outputs))
        self.status = allocator.array((members, rows), "u1")
        """Report code of each row for each member; zeroed by the gateway, written by the combiner."""

        # Queues: RETRY, HIGH and NORMAL for each member, reports for each cell and for the supervisor, control messages
        # from each gateway to the combiner, and completions back.
        sizes = {RETRY: capacity, HIGH: PRIORITY_RING_FACTOR * capacity, NORMAL: capacity}
        self.queues = [[Ring.allocate(allocator, sizes[queue]) for queue in sorted(sizes)] for _ in range(members)]
        self.sending = allocator.words(TAILS + members)
        """Intent record of a gateway's current send, from which another process can finish it; see `codes`."""
        self.lock_owner = allocator.words(members)
        # Cells of one remote connection share a ring, so that their joint reports become visible atomically.
        sharing = Counter((*geo.reporters, cells))
        sharing[cells] = max(map(len, geo.computed))
        rings = {
            reporter: Ring.allocate(allocator, _next_power_of_two(rows * shared))
            for reporter, shared in sharing.items()
        }
        self.reports = [rings[reporter] for reporter in (*geo.reporters, cells)]
        messages = _next_power_of_two(4 * (slots // geo.gateways))
        self.controls = [Ring.allocate(allocator, messages) for _ in range(geo.gateways)]
        self.completions = [Ring.allocate(allocator, messages) for _ in range(geo.gateways)]

        # Cells. The in-flight log has a journal for each batch that a cell may have taken but not reported. The cell's
        # process writes it.
        self.journals = [
            [Journal(allocator.words(4), allocator.bytes(cell.batch_size * ENTRY_BYTES)) for _ in range(batches)]
            for cell, batches in zip(config.cells, geo.in_flight, strict=True)
        ]
        self.state = allocator.words(cells)
        self.batch_started = allocator.words(cells)
        """Start of the cell's current batch in CLOCK_MONOTONIC nanoseconds; 0 if there is none."""
        self.combining = allocator.words(3)
        """State of the combiner's lock."""
        self.combiner_busy_since = allocator.words(1)
        """Start of the combiner's current iteration, like `batch_started`: a stacking model can hang too."""
        self.counters: NDArray[np.uint64] = allocator.array((cells, 4), "u8")
        """BATCHES, ROWS, BUSY_NANOSECONDS and ERRORS."""
        self.was_ready = allocator.words(cells)
        """Whether a local cell has ever been ready."""
        self.starting = allocator.words(1)
        """Whether the runtime is still starting, so that a failing cell ends it. Written by the supervisor."""
        self.failed_batches = allocator.words(cells)
        """Consecutive failed batches of each cell."""
        self.backing_off = allocator.words(cells)
        """Whether a cell is backing off because it keeps failing while other cells of its member do better."""
        self.restarts = allocator.words(cells)
        self.exits_since_ready = allocator.words(cells + 1)
        """Exits of each cell's process since the cell was last ready. The last word counts those of the combiner."""
        self.remotes = [allocator.words(4) for _ in config.remotes]
        """REQUESTS, SENT_BYTES, RECEIVED_BYTES and LOST_CONNECTIONS; written by the remote's process."""
        self.idle = allocator.words(len(geo.processes))
        """Whether a process could take work at once: it has nothing in flight."""
        self.waits_for_device = allocator.words(len(geo.processes))
        """Whether a process is waiting for a shared device rather than for work."""
        self.asleep_since = allocator.words(len(geo.processes))
        """CLOCK_MONOTONIC nanoseconds since which a process on a shared device has slept; 0 while it is awake."""
        self.notified = allocator.words(len(geo.processes))
        """Whether a shared device was handed to a process that has not acted on it yet."""
        self.announced = allocator.words(cells)
        """For each cell, the tail of its report ring when it last woke the combiner or found that unnecessary."""
        self.lost_wakeups = allocator.words(len(geo.processes) + 1)
        """Timeouts that found work but no wake-up, for each prediction process and, last, for the combiner."""
        self.pids = allocator.words(len(geo.processes))
        self.services = (*SERVICES, *gateway_roles(geo.gateways)[1:])
        self.service_pids = allocator.words(len(self.services))
        self.errors = [SharedText(allocator.bytes(TEXT_BYTES)) for _ in range(cells)]
        self.tuning_caches = [TuningCache(SharedText(allocator.bytes(CACHE_BYTES))) for _ in range(cells)]
        """Each cell's autotuning results, kept for the process that replaces it after a crash."""
        self.combiner_error = SharedText(allocator.bytes(TEXT_BYTES))
        self.observed = [SharedText(allocator.bytes(TEXT_BYTES)) for _ in range(len(geo.processes))]

        # Preprocessed inputs that several members share. A row is written under its lock.
        together = shared_preprocess_groups(config)
        self.sent = allocator.array((rows if together else 0,), "u4")
        """The generation of each row's request; written by the gateway."""
        areas = [
            CacheRegion(allocator.bytes(PREPROCESS_CACHE_BYTES), fd, _PREPARED_LOCKS + i * CACHE_LOCKS)
            for i in range(len(together))
        ]
        self.prepared = {
            cell: PreprocessCache(area, self.sent)
            for cells, area in zip(together, areas, strict=True)
            for cell in cells
        }
        """The shared preprocessed rows of each cell that has any."""
        # After the locks of the queues, the devices, the combiner and the senders.
        lock = RecordLock(fd, members + len(config.devices) + 2)
        self.gateway_tables = GatewayTables(allocator, config, lock)
        self.traces = TraceTable(allocator, config, slots, rows)
        self.size = allocator.offset
        self.versions = VersionTable(config, len(geo.processes), geo.gateways)
        self.analysis = AnalysisTable(len(config.members), geo.gateways)
        self.transforms = TransformTable(config)
        self.module_links = geo.create_module_links(config)
        """By the number of each prediction process that runs modules of the saved program."""
        self.version_number = 0
        """The version that `config` belongs to; see `at`."""

    def list_tuning_caches(self, worker_set: int) -> list[TuningCache]:
        """Return the cache of each cell. In-process, a set of transform workers has one for all cells of a member."""
        if not self.config.is_in_process:
            return self.tuning_caches
        return [self.transforms.tuning_caches[worker_set][member] for member in self.geometry.member_of]

    def at(self, version: LiveVersion) -> Arena:
        """Return a view of the same memory with the configuration of a version. All versions have the same layout."""
        view = copy.copy(self)
        view.config, view.version_number = version.config, version.number
        return view

    @staticmethod
    def create(config: RuntimeConfig, tuning: Tuning = Tuning.BEFORE_SERVING) -> Arena:
        """Create the arena and reserve every page, so that no write can fail later.

        Raises:
            SharedMemoryError: /dev/shm or the available memory is too small; the message gives both sizes.
        """
        fd = None
        try:
            # Without O_TMPFILE, as under gVisor, this creates a named file and unlinks it.
            with tempfile.TemporaryFile(dir=SHM) as file:
                fd = os.dup(file.fileno())
            size = _measure_size(config, fd)
            _check_capacity(size, fd)
            os.ftruncate(fd, size)
            os.posix_fallocate(fd, 0, size)
            return Arena(config, fd, tuning)
        except (OSError, SharedMemoryError) as error:
            if fd is not None:
                os.close(fd)
            if isinstance(error, SharedMemoryError):
                raise
            raise SharedMemoryError(f"cannot reserve shared memory in {SHM}: {error.strerror}") from error

    def record_lost_wakeup(self, process: int, waiting_for: str) -> None:
        """Count and log a lost wake-up of a prediction process, or of the combiner if `process` is -1."""
        self.lost_wakeups[process] += 1
        logger.warning("lost wake-up", extra={"waiting_for": waiting_for})

    def active_slots(self, gateway: int) -> NDArray[np.intp]:
        """Return the slots of the requests that a gateway has sent and not yet freed."""
        own = self.geometry.own_slots(gateway)
        slots: NDArray[np.intp] = own.start + np.flatnonzero(self.requests.flags[own.start : own.stop] & ACTIVE)
        return slots

    def partial_rows(self, member: int, output: int) -> NDArray[np.generic]:
        """Return a member's partial sums of an output, shape (rows, *shape)."""
        return _as_rows(self.partials[member][output], self.config.outputs[output], self.geometry.rows)

    def member_rows(self, member: int, output: int) -> NDArray[np.generic]:
        """Return a member's fixed-shape output, shape (rows, *shape)."""
        return _as_rows(self.member_outputs[member][output], self.config.outputs[output], self.geometry.rows)

    def input_rows(self, index: int) -> NDArray[np.generic]:
        """Return a fixed-shape input, shape (rows, *shape)."""
        return _as_rows(self.inputs[index], self.config.inputs[index], self.geometry.rows)

    def output_rows(self, index: int) -> NDArray[np.generic]:
        """Return a fixed-shape combined output, shape (rows, *shape)."""
        return _as_rows(self.outputs[index], self.config.combined_outputs[index], self.geometry.rows)


def gateway_roles(gateways: int) -> tuple[str, ...]:
    """Return the role names of the gateways, in order."""
    return ("gateway", *(f"gateway-{number}" for number in range(2, gateways + 1)))


def _gateway_range(total: int, gateways: int, gateway: int) -> range:
    own = total // gateways
    return range(own * gateway, own * (gateway + 1))


def _as_rows(area: memoryview, spec: TensorSpec, rows: int) -> NDArray[np.generic]:
    table: NDArray[np.generic] = np.frombuffer(area, spec.numpy).reshape(rows, *spec.shape)
    return table


def _join_module_cells(config: RuntimeConfig, hosts: list[object]) -> list[object]:
    """Give the modules on each GPU one process of their own."""
    joined = list(hosts)
    for index in config.list_module_cells():
        joined[index] = ("modules", config.cells[index].device)
    return joined


def _group_indices(groups: Sequence[int], count: int) -> tuple[tuple[int, ...], ...]:
    """Return the indices in each of `count` groups, given the group of each index."""
    places: list[list[int]] = [[] for _ in range(count)]
    for place, group in enumerate(groups):
        places[group].append(place)
    return tuple(map(tuple, places))


def _assign_reporters(config: RuntimeConfig, groups: Mapping[int, int]) -> tuple[int, ...]:
    reporters = [groups[cell] for cell in range(len(config.cells))]
    for remote in config.remotes:
        cells = [i for i, cell in enumerate(config.cells) if cell.device == remote.name]
        width = max(1, len(cells) // remote.connections)
        for place, cell in enumerate(cells):
            reporters[cell] = cells[place // width * width]
    return tuple(reporters)


def _next_power_of_two(value: int) -> int:
    return 1 << max(0, value - 1).bit_length()


def fit_default_queue(config: RuntimeConfig) -> RuntimeConfig:
    """Return the configuration with a shorter queue, if /dev/shm is too small for the default one of a table.

    A user's `--shm-size` may have sized it for the shorter queue.
    """
    expanded = expand_config(config)
    rows = count_short_queue_rows(expanded)
    if rows == queue_rows(expanded):
        return config
    try:
        with tempfile.TemporaryFile(dir=SHM) as file:
            _check_capacity(shared_memory_bound(config), file.fileno())
    except (OSError, SharedMemoryError) as error:
        logger.warning("limiting the queue and each request to %d rows: %s", rows, error)
        return config.model_copy(update={"serving": config.serving.model_copy(update={"queue_rows": rows})})
    return config


def _map_file(fd: int) -> mmap.mmap:
    size = os.fstat(fd).st_size
    try:
        return mmap.mmap(fd, size)
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        raise SharedMemoryError(
            f"the arena needs {size / 2**20:.0f} MiB of address space, more than this process may have; raise "
            "`ulimit -v`, or lower serving.queueRows"
        ) from error


def _measure_size(config: RuntimeConfig, fd: int) -> int:
    """Return the size of the arena in bytes.

    Raises:
        SharedMemoryError: The tensors alone do not fit.
    """
    _check_capacity(config.serving.gateway_count * queue_rows(config) * tensor_bytes(config), fd)
    # Lay the arena out over a sparse file to measure it, so that no second list of sizes is needed.
    os.ftruncate(fd, shared_memory_bound(config))
    size = Arena(config, fd).size
    os.ftruncate(fd, 0)
    return size


def _check_capacity(size: int, fd: int) -> None:
    stats = os.fstatvfs(fd)
    free, memory = stats.f_bavail * stats.f_frsize, available_memory()
    needed = f"the arena needs {size / 2**20:.0f} MiB of shared memory"
    if size > free and stats.f_blocks:  # an unlimited file system reports no blocks
        remedy = "make it larger, or lower serving.queueRows"
        raise SharedMemoryError(f"{needed}, {SHM} has {free / 2**20:.0f} MiB free; {remedy}")
    if size > memory:  # reserving it would trigger the OOM killer
        raise SharedMemoryError(f"{needed}, {memory / 2**20:.0f} MiB of memory are available; lower serving.queueRows")


def batch_input_shapes(arena: Arena, batch: Entries) -> list[tuple[int, ...]]:
    """Return each input's shape, without the batch axis, for entries that share their shapes."""
    shapes = arena.requests.input_shapes[batch[0, SLOT]]
    return [tuple(shapes[i, : len(spec.shape)].tolist()) for i, spec in enumerate(arena.config.inputs)]


def read_variable_rows(arena: Arena, index: int, shape: tuple[int, ...], batch: Entries) -> Iterator[Array]:
    """Yield a view of a variable-shape input for each entry. A request's rows are packed from its first row."""
    area, stride = arena.inputs[index], arena.geometry.input_strides[index]
    datatype = arena.config.inputs[index].numpy
    for base, first, count in arena.requests.spans(batch):
        yield view_packed_rows(area, stride, datatype, shape, base, first, count)


def write_variable_rows(arena: Arena, member: int, batch: Entries, outputs: Sequence[Array]) -> NDArray[np.bool_]:
    """Write a member's variable-shape outputs and their shapes, which the combiner compares between members.

    Returns:
        A mask of the entries whose shape differs from the rest of their request; these are not written.
    """
    misfits = np.zeros(len(batch), np.bool_)
    for o, (spec, values) in enumerate(zip(arena.config.outputs, outputs, strict=True)):
        area, stride = arena.member_outputs[member][o], arena.geometry.output_strides[o]
        start = 0
        for i, (base, first, count) in enumerate(arena.requests.spans(batch)):
            shape = arena.requests.output_shapes[batch[i, SLOT], member, o, : len(spec.shape)]
            if shape.any() and tuple(shape.tolist()) != values.shape[1:]:
                misfits[i] = True
            else:
                shape[...] = values.shape[1:]
                rows = view_packed_rows(area, stride, spec.numpy, values.shape[1:], base, first, count)
                rows[...] = values[start : start + count]
            start += count
    return misfits
