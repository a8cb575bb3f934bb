"""Computes the shared memory that a configuration needs, so that a pod can request it before the runtime starts."""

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
from ensemble_runtime.config.capacity.sharding import expand_config, shard_summed_members
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.formats import SAVED_CLASS, SAVED_TORCH_CLASS, source_info
from ensemble_runtime.config.fusion import computed_cells, partial_sum_leaders

DEFAULT_ARENA_BYTES = 256 * 2**20
"""Budget for the tensors of all queued rows if `serving.queueRows` is not set."""

MAX_ARENA_BYTES = 768 * 2**20
"""The budget if rows are so large that `_MIN_QUEUE_ROWS` of them exceed the default."""
_MIN_QUEUE_ROWS, _MAX_QUEUE_ROWS = 64, 8192
MAX_TABLE_ROWS = 16_384
"""Replaces `_MAX_QUEUE_ROWS` for a table, so that a request of 10,000 records fits beside small ones."""

_LARGE_ROW_BYTES = 2**24

PREPROCESS_CACHE_BYTES = 128 * 2**20
"""Size of the cache of one shared preprocessing graph; see `members.preprocess_cache`."""

GPU_CELL_BYTES = 1536 * 2**20
"""Private host memory of a GPU process: libraries and the CUDA context."""

CONTEXT_BYTES = 640
"""Space for a request's two W3C Trace Context headers."""
TIMED_WORDS = 4
"""64-bit words that a cell writes per row of a traced request."""

CLIENT_LINES = 4096
"""Maximum number of API-key clients whose concurrency is tracked across gateways."""
REGIONS_BYTES = 2**20
"""Space for the table of registered shared-memory regions that gateways share."""

_SHARD_BATCHES = 4
"""Minimum queue capacity of a shard, in full batches: its head sends several whole batches at once."""

_MIN_WINDOW_ROWS = 16
_WINDOW_BATCHES = 4
"""Three batches can be in flight on a GPU, and a fourth is being written or merged."""

_ENTRY = 16
_RING = 256
_JOURNAL = 128
_GATEWAY = 2**14
_CELL = 4096
"""Upper bound of the counters, messages and padding per cell or member."""


def row_stride(spec: TensorSpec) -> int:
    """Return the row stride in bytes: fixed-shape rows are packed, variable-shape rows are 8-byte aligned."""
    return spec.row_bytes if spec.fixed else (spec.row_bytes + 7) // 8 * 8


def tensor_bytes(config: RuntimeConfig) -> int:
    """Return the bytes per row over all tables: inputs, member outputs, partial sums and combined outputs."""
    inputs, outputs = sum(map(row_stride, config.inputs)), sum(map(row_stride, config.outputs))
    partial = len(shard_summed_members(config)) + len(partial_sum_leaders(config))
    return inputs + (len(config.members) + partial) * outputs + sum(map(row_stride, config.combined_outputs))


def queue_rows(config: RuntimeConfig) -> int:
    """Return a gateway's queue capacity in rows: as configured, or what fits the default arena, up to a cap.

    The minimum is 64 rows, or what fits `MAX_ARENA_BYTES` for very large rows such as segmentation masks.
    """
    return _count_queue_rows(config, _get_row_cap(config.inputs))


def count_short_queue_rows(config: RuntimeConfig) -> int:
    """Like `queue_rows`, without the higher cap of a table."""
    return _count_queue_rows(config, _MAX_QUEUE_ROWS)


def _count_queue_rows(config: RuntimeConfig, max_rows: int) -> int:
    if config.serving.queue_rows:
        return config.serving.queue_rows
    batches = _SHARD_BATCHES * max(cell.batch_size for cell in config.cells) if config.shard else 0
    return max(batches, count_default_queue_rows(tensor_bytes(config), max_rows))


def is_table(inputs: Sequence[TensorSpec]) -> bool:
    """Return whether clients can send these inputs as records."""
    return any(spec.columns for spec in inputs)


def _get_row_cap(inputs: Sequence[TensorSpec]) -> int:
    return MAX_TABLE_ROWS if is_table(inputs) else _MAX_QUEUE_ROWS


def has_large_rows(tensors: Sequence[TensorSpec]) -> bool:
    """Return whether one row of a model's inputs and outputs fills a device alone, as a 3-D patch does."""
    return sum(spec.row_bytes for spec in tensors if spec.fixed) >= _LARGE_ROW_BYTES


def count_default_queue_rows(row_bytes: int, max_rows: int = _MAX_QUEUE_ROWS) -> int:
    """Return the default of `serving.queueRows`, for rows of this many `tensor_bytes`."""
    min_rows = max(1, min(_MIN_QUEUE_ROWS, MAX_ARENA_BYTES // row_bytes))
    return max(min_rows, min(max_rows, DEFAULT_ARENA_BYTES // row_bytes))


def count_window_rows(batch_rows: int, max_rows: int) -> int:
    """Return the rows that a large item may have in flight.

    Args:
        batch_rows: The largest sum of the batch sizes of one member's cells.
        max_rows: The queue capacity. Its last quarter is for items that arrive later.
    """
    wanted = max(_MIN_WINDOW_ROWS, _WINDOW_BATCHES * batch_rows)
    return max(1, min(wanted, max_rows * 3 // 4))


def input_mirror_bytes(inputs: Sequence[TensorSpec]) -> int:
    """Return the GPU memory that profiles reserve for a copy of the arena's inputs, which a GPU's members share.

    It suffices for the default queue of one gateway. With a larger arena, each member uploads its own rows.
    """
    has_mirror = all(spec.fixed and not spec.text for spec in inputs)
    return min(_get_row_cap(inputs) * sum(map(row_stride, inputs)), DEFAULT_ARENA_BYTES) if has_mirror else 0


def batches_in_flight(config: RuntimeConfig, cell: Cell) -> int:
    """Return a cell's maximum number of in-flight batches: several if its device overlaps copies with compute.

    Processes that share a device get one each.
    """
    device = next((device for device in config.devices if device.name == cell.device), None)
    if device is None or not _overlaps_batches(config, device):
        return 1
    alone = sum(other.device == cell.device for other in config.cells) == 1
    return IN_FLIGHT if alone or is_single_process(config, device) else 1


def shared_preprocess_groups(config: RuntimeConfig) -> tuple[tuple[int, ...], ...]:
    """Group the cells whose members share a `prepare` file on the same kind of device."""
    members = {member.name: member for member in config.members if member.prepare is not None}
    kinds = {device.name: device.kind for device in config.devices if device.kind is not DeviceKind.SIMULATED}
    groups: dict[object, list[int]] = {}
    working = [bool(cells) for cells in computed_cells(config)]
    for i, cell in enumerate(config.cells):
        member = members.get(cell.member)
        if member is not None and member.prepare is not None and cell.device in kinds and working[i]:
            strict = member.precision is Precision.FP32_STRICT
            groups.setdefault((member.prepare.identity, strict, kinds[cell.device]), []).append(i)
    return tuple(tuple(cells) for cells in groups.values() if len({config.cells[i].member for i in cells}) > 1)


def is_single_process(config: RuntimeConfig, device: Device) -> bool:
    """Return whether one process hosts all cells of a device, as a GPU in exclusive mode requires.

    On CPU the members of a cascade or a stack share a process: most are idle, and waking a process costs more than a
    few rows.
    """
    hosting = config.serving.hosting
    has_stages = config.combination.cascade is not None or is_stacked(config.inputs)
    staged = has_stages and device.kind is not DeviceKind.GPU
    together = staged or _overlaps_batches(config, device)
    shared = hosting is Hosting.PER_DEVICE or (hosting is Hosting.PER_CELL and together)
    return device.exclusive or shared


def find_shared_processes(config: RuntimeConfig) -> dict[int, tuple[str, str]]:
    """Return a key for each CPU cell of a scikit-learn member or a Python member of `save`. Equal keys share a process.

    Such members are often many and tiny. A member keeps its own process if responses can do without it, so that its
    crash does not delay them. The two formats stay apart, because saved code restores global settings of libraries.
    """
    if config.serving.hosting is not Hosting.PER_CELL or config.serving.quorum is not None:
        return {}
    cpus = {device.name for device in config.devices if device.kind is DeviceKind.CPU}
    formats = {member.name: member.model.format for member in config.members if _can_share_cpu_process(member)}
    keys = {}
    for index, cell in enumerate(config.cells):
        if cell.device in cpus and cell.member in formats:
            keys[index] = cell.device, formats[cell.member]
    return keys


def _can_share_cpu_process(member: Member) -> bool:
    source = member.model
    is_saved = source.class_name in (SAVED_CLASS, SAVED_TORCH_CLASS) and source.trained_with is not None
    # The user's modules may change such settings too.
    is_plain_estimator = source.format == ModelFormat.SKLEARN and not source.modules
    return (is_saved or is_plain_estimator) and not member.shadow


def _overlaps_batches(config: RuntimeConfig, device: Device) -> bool:
    """Return whether the cells of a device keep several batches in flight.

    A partitioned member rules this out.
    """
    if not device.overlaps:
        return False
    cells = [cell for cell in config.cells if cell.device == device.name]
    if any(cell.second_device is not None for cell in cells):
        return False
    if device.kind is not DeviceKind.GPU:
        return config.has_fixed_shapes
    names = {cell.member for cell in cells}
    return can_share_gpu_process([member for member in config.members if member.name in names])


def can_share_gpu_process(members: Sequence[Member]) -> bool:
    """Return whether members can run on a GPU as threads of one process.

    Members whose library has a process-wide TF32 switch must agree on its setting.
    """
    strict = {m.precision is Precision.FP32_STRICT for m in members if source_info(m.model).has_global_tf32}
    return len(strict) <= 1


def shared_memory_bound(config: RuntimeConfig) -> int:
    """Return an upper bound of the arena's size in bytes. A test checks it against the actual layout."""
    config = expand_config(config)
    own_rows, gateways = queue_rows(config), config.serving.gateway_count
    members, cells = len(config.members), len(config.cells)
    own_slots = min(config.serving.queue_requests, own_rows)
    rows, slots = own_rows * gateways, own_slots * gateways
    shapes = 4 * MAX_DIMENSIONS * (len(config.inputs) + members * len(config.outputs))
    table = slots * (40 + members + shapes) + rows * (16 + members)
    # Three queues per member (one of double size), a report ring per cell, and control and completion rings. Capacities
    # are rounded up to a power of two. The supervisor's ring holds the reports of a whole fused group.
    largest_group = max(map(len, computed_cells(config)))
    rings = (4 * members + cells + largest_group) * (_RING + 2 * _ENTRY * rows)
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
