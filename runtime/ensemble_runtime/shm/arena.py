"""The shared-memory arena: where every tensor and every queue of an ensemble lives.

One anonymous file in /dev/shm (it has no name, so nothing can be left behind), mapped by every process. The layout is
a pure function of the RuntimeConfig: processes agree on it without talking. One writer for each array, named below.
"""

from __future__ import annotations

import errno
import mmap
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array
from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.fusion import computed_cells, group_leaders, partial_sum_leaders
from ensemble_runtime.config.sharding import shard_summed_members
from ensemble_runtime.config.sizes import (
    PREPROCESS_CACHE_BYTES,
    batches_in_flight,
    is_single_process,
    queue_rows,
    row_stride,
    shared_memory_bound,
    shared_preprocess_groups,
    tensor_bytes,
)
from ensemble_runtime.devices.resources import available_memory
from ensemble_runtime.errors import SharedMemoryError
from ensemble_runtime.members.preprocess_cache import CACHE_LOCKS, CacheRegion, PreprocessCache
from ensemble_runtime.shm.codes import ACTIVE, HIGH, NORMAL, RETRY, SLOT, TAILS
from ensemble_runtime.shm.gateway_tables import GatewayTables, RecordLock
from ensemble_runtime.shm.request_table import RequestTable, TraceTable
from ensemble_runtime.shm.rings import (
    ENTRY_BYTES,
    PRIORITY_RING_FACTOR,
    BumpAllocator,
    Entries,
    Journal,
    Ring,
    SharedText,
    view_packed_rows,
)

SHM = Path("/dev/shm")  # noqa: S108  # no temporary file: the memory file system itself
TEXT_BYTES = 512
_PREPARED_LOCKS = 2**20
"""Where the locks of prepared rows begin: behind those of members and devices."""


@dataclass(frozen=True, slots=True)
class Geometry:
    """Sizes that everything else follows from."""

    rows: int
    """Of all gateways; so are the slots."""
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
    """For each cell the one whose ring has its reports; itself, but in folds and for those of one connection to a
    remote."""
    in_flight: tuple[int, ...]
    """For each cell the most batches that it has in flight at once."""
    segments: tuple[int, ...]
    """For each member the most rows of one queue entry: the smallest batch size among its cells."""
    leaders: tuple[int, ...]
    """For each member the one whose queue its requests go to; see `folds`."""
    computed: tuple[tuple[int, ...], ...]
    """For each cell the cells whose members it computes; none where another does its work."""
    input_strides: tuple[int, ...]
    output_strides: tuple[int, ...]

    def own_rows(self, gateway: int) -> range:
        """The rows that a gateway hands out."""
        return _gateway_range(self.rows, self.gateways, gateway)

    def own_slots(self, gateway: int) -> range:
        """The same of the requests' slots."""
        return _gateway_range(self.slots, self.gateways, gateway)

    def polling(self, config: RuntimeConfig) -> frozenset[int]:
        """The prediction processes that await more than their doorbells: connections, or several batches in flight."""
        remotes = {remote.name for remote in config.remotes}
        busy = {i for i, cell in enumerate(config.cells) if self.in_flight[i] > 1 or cell.device in remotes}
        return frozenset(p for p, hosted in enumerate(self.processes) if not busy.isdisjoint(hosted))

    def siblings(self, process: int) -> frozenset[int]:
        """A prediction process, and those with which it shares a member."""
        return frozenset(p for cell in self.processes[process] for p in self.processes_of[self.member_of[cell]])

    @staticmethod
    def of(config: RuntimeConfig) -> Geometry:
        """Derive the geometry from the configuration."""
        rows, gateways = queue_rows(config), config.serving.gateway_count
        # A remote has one process for all its connections: members that go there together are taken together.
        together = {remote.name for remote in config.remotes}
        together |= {device.name for device in config.devices if is_single_process(config, device)}
        worked = computed_cells(config)
        workers = {cell: place for place, cells in enumerate(worked) for cell in cells}
        hosts = [cell.device if cell.device in together else workers[i] for i, cell in enumerate(config.cells)]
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
            processes_of=tuple(tuple(sorted({numbers[hosts[c]] for c in found})) for found in cells_of),
            reporters=_assign_reporters(config, workers),
            in_flight=tuple(batches_in_flight(config, cell) for cell in config.cells),
            segments=tuple(min(config.cells[c].batch_size for c in found) for found in cells_of),
            leaders=group_leaders(config),
            computed=worked,
            input_strides=tuple(map(row_stride, config.inputs)),
            output_strides=tuple(map(row_stride, config.outputs)),
        )


class Arena:
    """Typed views of the shared memory.

    Words that are written one at a time on the fast path are `memoryview`s, which read and write faster than numpy
    scalars; what is computed on in bulk is a numpy array.
    """

    def __init__(self, config: RuntimeConfig, fd: int) -> None:
        self.config = config
        self.geometry = geo = Geometry.of(config)
        self.fd = fd
        self._cut = BumpAllocator(_map_file(fd))
        rows, slots, members, cells = geo.rows, geo.slots, geo.members, geo.cells
        self.ring_capacity = capacity = _next_power_of_two(rows)

        # Tensors. Inputs: the rows' gateway. Members' outputs: their cells. Combined outputs: who holds `combine.lock`,
        # or the cells of a fold whose sum is the answer.
        self.inputs = [self._cut.bytes(rows * stride) for stride in geo.input_strides]
        self.outputs = [self._cut.bytes(rows * stride) for stride in geo.output_strides]
        self.member_outputs = [
            [self._cut.bytes(rows * stride) for stride in geo.output_strides] for _ in range(members)
        ]
        self.partials = {
            member: [self._cut.bytes(rows * stride) for stride in geo.output_strides]
            for member in sorted((*shard_summed_members(config), *partial_sum_leaders(config)))
        }
        """Partial sums, for members that shards sum and for the first of a fold: read in place of their outputs."""
        self.disagreement: NDArray[np.float32] = self._cut.array((rows, 4), "f4")

        self.requests = RequestTable(self._cut, slots, members, len(config.inputs), len(config.outputs))
        self.status = self._cut.array((members, rows), "u1")
        """What became of each row at each member; zeroed by the gateway, written by the combiner."""

        # Queues: AGAIN, HIGH and NORMAL for each member, reports for each cell and one for the supervisor,
        # controls from each gateway to the combiner, completions back.
        sizes = {RETRY: capacity, HIGH: PRIORITY_RING_FACTOR * capacity, NORMAL: capacity}
        self.queues = [[Ring.cut(self._cut, sizes[queue]) for queue in sorted(sizes)] for _ in range(members)]
        self.sending = self._cut.words(TAILS + members)
        """What a gateway sends to the queues, so that another process can finish it; see `codes`."""
        self.lock_owner = self._cut.words(members)
        # Cells of one connection to a remote share a ring: what they report together is seen together.
        sharing = Counter((*geo.reporters, cells))
        sharing[cells] = max(map(len, geo.computed))
        rings = {
            reporter: Ring.cut(self._cut, _next_power_of_two(rows * shared)) for reporter, shared in sharing.items()
        }
        self.reports = [rings[reporter] for reporter in (*geo.reporters, cells)]
        own_slots = slots // geo.gateways
        self.controls = [Ring.cut(self._cut, _next_power_of_two(4 * own_slots)) for _ in range(geo.gateways)]
        self.completions = [Ring.cut(self._cut, _next_power_of_two(4 * own_slots)) for _ in range(geo.gateways)]

        # Cells: the in-flight log, an entry here for each batch that a cell may have taken and not reported yet.
        # Written by its process.
        self.journals = [
            [Journal(self._cut.words(4), self._cut.bytes(cell.batch_size * ENTRY_BYTES)) for _ in range(batches)]
            for cell, batches in zip(config.cells, geo.in_flight, strict=True)
        ]
        self.state = self._cut.words(cells)
        self.batch_started = self._cut.words(cells)
        """CLOCK_MONOTONIC nanoseconds since which a cell waits for its device to finish a batch; 0: it has none."""
        self.combining = self._cut.words(3)
        """Who takes in reports, whether cells may, and whether some were left for later; see `combine.lock`."""
        self.combiner_busy_since = self._cut.words(1)
        """The same of the combiner's turn: a stacking model may hang as well."""
        self.counters: NDArray[np.uint64] = self._cut.array((cells, 4), "u8")
        """BATCHES, ROWS, BUSY_NANOSECONDS and ERRORS."""
        self.served = self._cut.words(cells)
        """Whether a cell of a device here has ever been ready."""
        self.starting = self._cut.words(1)
        """Whether a cell that fails would still end the runtime: it is not ready. Written by the supervisor."""
        self.failed_batches = self._cut.words(cells)
        """Those since a cell has last answered a request."""
        self.resting = self._cut.words(cells)
        """Whether a cell takes nothing now, since it has only failed of late while others do better."""
        self.restarts = self._cut.words(cells)
        self.remotes = [self._cut.words(4) for _ in config.remotes]
        """REQUESTS, SENT_BYTES, RECEIVED_BYTES and LOST_CONNECTIONS; written by the remote's process."""
        self.idle = self._cut.words(len(geo.processes))
        """Whether a process could take work at once: it has nothing in flight."""
        self.awaits_turn = self._cut.words(len(geo.processes))
        """Whether a process waits for its device, and not for work."""
        self.pids = self._cut.words(len(geo.processes))
        self.services = (*SERVICES, *gateway_roles(geo.gateways)[1:])
        self.service_pids = self._cut.words(len(self.services))
        self.errors = [SharedText(self._cut.bytes(TEXT_BYTES)) for _ in range(cells)]
        self.findings = [SharedText(self._cut.bytes(TEXT_BYTES)) for _ in range(cells)]
        """What loading a cell's model has shown, for the process that replaces its own."""
        self.combiner_error = SharedText(self._cut.bytes(TEXT_BYTES))
        self.observed = [SharedText(self._cut.bytes(TEXT_BYTES)) for _ in range(len(geo.processes))]

        # What graphs have made of the inputs, for several members. A row is written under its lock.
        together = shared_preprocess_groups(config)
        self.sent = self._cut.array((rows if together else 0,), "u4")
        """The generation of each row's request; written by the gateway."""
        areas = [
            CacheRegion(self._cut.bytes(PREPROCESS_CACHE_BYTES), fd, _PREPARED_LOCKS + i * CACHE_LOCKS)
            for i in range(len(together))
        ]
        self.prepared = {
            cell: PreprocessCache(area, self.sent)
            for cells, area in zip(together, areas, strict=True)
            for cell in cells
        }
        """By cell, where there is any."""
        # Behind the locks of queues, devices, the combiner, and gateways that send.
        lock = RecordLock(fd, members + len(config.devices) + 2)
        self.gateway_tables = GatewayTables(self._cut, config, lock)
        self.traces = TraceTable(self._cut, config, slots, rows)
        self.size = self._cut.offset

    @staticmethod
    def create(config: RuntimeConfig) -> Arena:
        """Make the arena, with every page reserved, so that no write can fail later.

        Raises:
            SharedMemoryError: /dev/shm or the memory has less room than the arena needs; the message names both.
        """
        fd = None
        try:
            fd = os.open(SHM, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
            size = _measure_size(config, fd)
            _check_capacity(size, fd)
            os.ftruncate(fd, size)
            os.posix_fallocate(fd, 0, size)
            return Arena(config, fd)
        except (OSError, SharedMemoryError) as error:
            if fd is not None:
                os.close(fd)
            if isinstance(error, SharedMemoryError):
                raise
            raise SharedMemoryError(f"cannot reserve shared memory in {SHM}: {error.strerror}") from error

    def active_slots(self, gateway: int) -> NDArray[np.intp]:
        """Slots of the requests that a gateway has sent, and whose rows it has not taken back."""
        own = self.geometry.own_slots(gateway)
        slots: NDArray[np.intp] = own.start + np.flatnonzero(self.requests.flags[own.start : own.stop] & ACTIVE)
        return slots

    def partial_rows(self, member: int, output: int) -> NDArray[np.generic]:
        """Partial sums of an output in a member's area, (rows, *shape)."""
        return _as_rows(self.partials[member][output], self.config.outputs[output], self.geometry.rows)

    def member_rows(self, member: int, output: int) -> NDArray[np.generic]:
        """A member's area of a fixed-shape output, (rows, *shape)."""
        return _as_rows(self.member_outputs[member][output], self.config.outputs[output], self.geometry.rows)

    def input_rows(self, index: int) -> NDArray[np.generic]:
        """A fixed-shape input, (rows, *shape)."""
        return _as_rows(self.inputs[index], self.config.inputs[index], self.geometry.rows)

    def output_rows(self, index: int) -> NDArray[np.generic]:
        """A fixed-shape combined output, (rows, *shape)."""
        return _as_rows(self.outputs[index], self.config.outputs[index], self.geometry.rows)


SERVICES = ("supervisor", "gateway", "combiner", "forge")


def gateway_roles(gateways: int) -> tuple[str, ...]:
    """What the gateways are called, in their order."""
    return ("gateway", *(f"gateway-{number}" for number in range(2, gateways + 1)))


def _gateway_range(total: int, gateways: int, gateway: int) -> range:
    own = total // gateways
    return range(own * gateway, own * (gateway + 1))


def _as_rows(area: memoryview, spec: TensorSpec, rows: int) -> NDArray[np.generic]:
    table: NDArray[np.generic] = np.frombuffer(area, spec.numpy).reshape(rows, *spec.shape)
    return table


def _group_indices(groups: Sequence[int], count: int) -> tuple[tuple[int, ...], ...]:
    """The places of each of so many groups, from the group of each place."""
    places: list[list[int]] = [[] for _ in range(count)]
    for place, group in enumerate(groups):
        places[group].append(place)
    return tuple(map(tuple, places))


def _assign_reporters(config: RuntimeConfig, workers: Mapping[int, int]) -> tuple[int, ...]:
    reporters = [workers[cell] for cell in range(len(config.cells))]
    for remote in config.remotes:
        cells = [i for i, cell in enumerate(config.cells) if cell.device == remote.name]
        width = max(1, len(cells) // remote.connections)
        for place, cell in enumerate(cells):
            reporters[cell] = cells[place // width * width]
    return tuple(reporters)


def _next_power_of_two(value: int) -> int:
    return 1 << max(0, value - 1).bit_length()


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
    """Bytes of the arena.

    Raises:
        SharedMemoryError: there is no room for its tensors alone.
    """
    _check_capacity(config.serving.gateway_count * queue_rows(config) * tensor_bytes(config), fd)
    # Laid out once over a sparse file: what it came to is the size, so no second list of sizes is kept.
    os.ftruncate(fd, shared_memory_bound(config))
    size = Arena(config, fd).size
    os.ftruncate(fd, 0)
    return size


def _check_capacity(size: int, fd: int) -> None:
    found = os.fstatvfs(fd)
    free, memory = found.f_bavail * found.f_frsize, available_memory()
    needed = f"the arena needs {size / 2**20:.0f} MiB of shared memory"
    if size > free and found.f_blocks:  # of a file system without a limit none are told
        remedy = "make it larger, or lower serving.queueRows"
        raise SharedMemoryError(f"{needed}, {SHM} has {free / 2**20:.0f} MiB free; {remedy}")
    if size > memory:  # to reserve it would end with the kernel's OOM killer
        raise SharedMemoryError(f"{needed}, {memory / 2**20:.0f} MiB of memory are available; lower serving.queueRows")


# Rows whose shapes vary from request to request: those of one request lie packed at the beginning of its place.


def batch_input_shapes(arena: Arena, batch: Entries) -> list[tuple[int, ...]]:
    """The shape of each input, without the batch axis, of entries that have the same ones."""
    found = arena.requests.input_shapes[batch[0, SLOT]]
    return [tuple(found[i, : len(spec.shape)].tolist()) for i, spec in enumerate(arena.config.inputs)]


def read_variable_rows(arena: Arena, index: int, shape: tuple[int, ...], batch: Entries) -> Iterator[Array]:
    """The rows of an input, a view of the arena for each entry."""
    area, stride = arena.inputs[index], arena.geometry.input_strides[index]
    datatype = arena.config.inputs[index].numpy
    for base, first, count in arena.requests.spans(batch):
        yield view_packed_rows(area, stride, datatype, shape, base, first, count)


def write_variable_rows(arena: Arena, member: int, batch: Entries, outputs: Sequence[Array]) -> NDArray[np.bool_]:
    """Write a member's rows, and their shape, which the combiner compares between members.

    Returns:
        Which entries have another shape than the rest of their request; these are not written.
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
