"""How much shared memory a configuration takes: known before anything starts, so that a pod can ask for it.

Beside the configuration the only module of the runtime that the control plane reads.
"""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config import (
    IN_FLIGHT,
    MAX_DIMENSIONS,
    Cell,
    Device,
    DeviceKind,
    Hosting,
    Member,
    ModelFormat,
    Precision,
    RuntimeConfig,
    TensorSpec,
)
from ensemble_runtime.config.fusion import computed_cells, partial_sum_leaders
from ensemble_runtime.config.sharding import expand_config, shard_summed_members

DEFAULT_ARENA_BYTES = 256 * 2**20
"""What the tensors of all rows in the pipeline may take where `serving.queueRows` does not say how many there are."""

MAX_ARENA_BYTES = 768 * 2**20
"""What they may take where rows are so large that `_MIN_QUEUE_ROWS` of them need more than that."""
_MIN_QUEUE_ROWS = 64

PREPROCESS_CACHE_BYTES = 128 * 2**20
"""Room for what a graph makes of rows that several members need; see `members.shared_rows`."""

GPU_CELL_BYTES = 1536 * 2**20
"""Main memory of a process on a GPU: libraries and CUDA context, which it shares with none."""

CONTEXT_BYTES = 640
"""Room for the trace context of a request: the two headers of W3C Trace Context."""
TIMED_WORDS = 4
"""Words of 64 bits that a cell writes for rows of requests whose spans are wanted."""

CLIENT_LINES = 4096
"""So many clients with keys are counted over all gateways, where there are several."""
REGIONS_BYTES = 2**20
"""Room for what several gateways know of registered shared memory."""

_SHARD_BATCHES = 4
"""So many of its largest batches a shard has room for at least: its head hands over whole ones, several at once."""

_ENTRY = 16
_RING = 256
_JOURNAL = 128
_GATEWAY = 2**14
_CELL = 4096
"""Words, messages and the rounding of a cell or a member; what they come to is below."""


def row_stride(spec: TensorSpec) -> int:
    """Bytes from one row to the next: fixed rows are packed, variable ones start at multiples of eight bytes."""
    return spec.row_bytes if spec.fixed else (spec.row_bytes + 7) // 8 * 8


def tensor_bytes(config: RuntimeConfig) -> int:
    """Bytes of one row wherever it stands: inputs, each member's outputs, partial sums, combined outputs."""
    inputs, outputs = sum(map(row_stride, config.inputs)), sum(map(row_stride, config.outputs))
    partial = len(shard_summed_members(config)) + len(partial_sum_leaders(config))
    return inputs + (len(config.members) + partial + 1) * outputs


def queue_rows(config: RuntimeConfig) -> int:
    """Most rows that a gateway has in the pipeline: as configured, or what the default arena holds, up to 8192.

    At least 64, or of rows as large as masks are what three times that arena holds.
    """
    if config.serving.queue_rows:
        return config.serving.queue_rows
    batches = _SHARD_BATCHES * max(cell.batch_size for cell in config.cells) if config.shard else 0
    row_bytes = tensor_bytes(config)
    least = max(1, min(_MIN_QUEUE_ROWS, MAX_ARENA_BYTES // row_bytes))
    return max(least, batches, min(8192, DEFAULT_ARENA_BYTES // row_bytes))


def batches_in_flight(config: RuntimeConfig, cell: Cell) -> int:
    """The most batches that a cell has in flight: several where its device copies some while it computes others.

    Processes that share a device have one each.
    """
    device = next((device for device in config.devices if device.name == cell.device), None)
    if device is None or not _overlaps_batches(config, device):
        return 1
    alone = sum(other.device == cell.device for other in config.cells) == 1
    return IN_FLIGHT if alone or is_single_process(config, device) else 1


def shared_preprocess_groups(config: RuntimeConfig) -> tuple[tuple[int, ...], ...]:
    """The cells of each graph that several members name as their `prepare` and run on one kind of device."""
    members = {member.name: member for member in config.members if member.prepare is not None}
    kinds = {device.name: device.kind for device in config.devices if device.kind is not DeviceKind.SIMULATED}
    found: dict[object, list[int]] = {}
    working = [bool(cells) for cells in computed_cells(config)]
    for i, cell in enumerate(config.cells):
        member = members.get(cell.member)
        if member is not None and member.prepare is not None and cell.device in kinds and working[i]:
            strict = member.precision is Precision.FP32_STRICT
            found.setdefault((member.prepare.sha256, strict, kinds[cell.device]), []).append(i)
    return tuple(tuple(cells) for cells in found.values() if len({config.cells[i].member for i in cells}) > 1)


def is_single_process(config: RuntimeConfig, device: Device) -> bool:
    """Whether all cells of a device are in one process; a GPU in exclusive mode admits no other.

    On cores the members of a cascade share one: most sleep most of the time, and to wake a process for a few rows costs
    more than these.
    """
    hosting = config.serving.hosting
    staged = config.combination.cascade is not None and device.kind is not DeviceKind.GPU
    together = staged or _overlaps_batches(config, device)
    shared = hosting is Hosting.PER_DEVICE or (hosting is Hosting.PER_CELL and together)
    return device.exclusive or shared


def _overlaps_batches(config: RuntimeConfig, device: Device) -> bool:
    """Whether the cells of a device have several batches in flight.

    Not where shapes vary, since rows are gathered for each batch then; nor beside a member that shares work with cores.
    """
    cells = [cell for cell in config.cells if cell.device == device.name]
    names = {cell.member for cell in cells}
    return (
        device.overlaps
        and all(spec.fixed for spec in (*config.inputs, *config.outputs))
        and all(cell.second_device is None for cell in cells)
        and (device.kind is not DeviceKind.GPU or can_share_gpu_process([m for m in config.members if m.name in names]))
    )


def can_share_gpu_process(members: Sequence[Member]) -> bool:
    """Whether members can compute on a GPU in threads of one process.

    Not such in torch of which only some may use TF32: torch knows that of the process alone.
    """
    strict = {m.precision is Precision.FP32_STRICT for m in members if m.model.format is not ModelFormat.ONNX}
    return len(strict) <= 1


def shared_memory_bound(config: RuntimeConfig) -> int:
    """Bytes that the arena takes at the most. It is laid out elsewhere; a test holds the two together."""
    config = expand_config(config)
    own_rows, gateways, members, cells = (
        queue_rows(config),
        config.serving.gateway_count,
        len(config.members),
        len(config.cells),
    )
    own_slots = min(config.serving.queue_requests, own_rows)
    rows, slots = own_rows * gateways, own_slots * gateways
    shapes = 4 * MAX_DIMENSIONS * (len(config.inputs) + members * len(config.outputs))
    table = slots * (36 + members + shapes) + rows * (16 + members)
    # Three queues a member, one of them twice as large, reports of each cell, controls and completions; the entries are
    # rounded to a power of two.
    rings = (4 * members + cells + 1) * (_RING + 2 * _ENTRY * rows)
    rings += 2 * gateways * (_RING + 2 * 4 * _ENTRY * own_slots)
    others = (gateways - 1) * (_GATEWAY + 64 * members)
    if gateways > 1:
        others += 8 * CLIENT_LINES * (1 + 2 * gateways) if config.serving.api_keys else 0
        others += REGIONS_BYTES if config.serving.shared_memory else 0
    journals = sum(batches_in_flight(config, cell) * (_ENTRY * cell.batch_size + _JOURNAL) for cell in config.cells)
    together = shared_preprocess_groups(config)
    prepared = len(together) * PREPROCESS_CACHE_BYTES + (4 * rows if together else 0)
    traces = slots * CONTEXT_BYTES if config.remotes else 0
    traces += members * rows * 8 * TIMED_WORDS if config.serving.tracing else 0
    own = table + rings + journals + prepared + traces + others
    return rows * tensor_bytes(config) + own + _CELL * (members + cells + 4)
