"""Plans the transfers of a program's tensors between host memory and a GPU. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.partition.execute.program import OperatorRun
from ensemble_runtime.models.partition.execute.shared_tensors import ByteRange

GPU = 0
"""The index of the GPU. The other device uses host memory."""


@dataclass(frozen=True)
class RunTransfers:
    """The transfers around one GPU run."""

    on_host: frozenset[str]
    """Inputs that are read in host memory. All other inputs and all outputs are in device memory."""
    reads_host: bool
    """Whether an earlier GPU run produces one of those inputs, whose download must complete first."""
    queued_before: int
    """Number of the batch's uploads that are enqueued before the run."""
    required: int
    """Number of uploads that must be complete; 0 if earlier runs already waited for them."""
    queued_after: int
    """Number of uploads enqueued by the end of the run, including those prefetched for later runs."""
    download: tuple[ByteRange, ...]


@dataclass(frozen=True)
class TransferPlan:
    """The transfers of a program."""

    by_run: Mapping[int, RunTransfers]
    """Transfers by run index."""
    upload: tuple[ByteRange, ...]
    """Ranges to upload in each batch, in order."""
    initial_count: int
    """Number of uploads enqueued when a batch starts."""
    constants: tuple[ByteRange, ...]
    """Constant ranges, uploaded before the first batch."""
    places: tuple[ByteRange, ...]
    """Disjoint ranges that must each be contiguous in device memory."""


_BATCH_START = -1


@dataclass(frozen=True)
class _GpuRun:
    """The byte ranges that one GPU run uses."""

    index: int
    host_inputs: Mapping[str, ByteRange]
    device_inputs: Sequence[ByteRange]
    outputs: Sequence[ByteRange]


@dataclass(frozen=True)
class _Upload:
    span: ByteRange
    ready_before: int
    """The first GPU run before which the range has been written, or `_BATCH_START`."""
    needed_by: int
    """The first GPU run that reads the range."""


def plan_transfers(
    runs: Sequence[OperatorRun],
    span: Callable[[str], ByteRange],
    on_host: Mapping[int, Collection[str]],
    given: Iterable[str],
    taken: Iterable[str],
) -> TransferPlan:
    """Plan the transfers between host and GPU.

    Args:
        runs: The runs in topological order.
        on_host: By GPU run, the inputs that its session reads in host memory, such as shapes.
        given: Tensors that the host writes before each batch.
        taken: Tensors that the host reads after each batch.

    Raises:
        ModelInvalidError: A tensor cannot be aligned for the GPU.
    """
    input_buffers = {span(name).buffer for name in given}
    gpu_runs = _list_gpu_runs(runs, span, on_host)
    gpu_runs = _merge_input_ranges(gpu_runs, input_buffers)
    uploads, constants = _plan_uploads(gpu_runs, runs, span, input_buffers)
    host_reads = _find_host_reads(runs, span, on_host, taken)
    return TransferPlan(
        by_run=_assign_transfers(gpu_runs, uploads, host_reads),
        upload=tuple(upload.span for upload in uploads),
        initial_count=sum(upload.ready_before == _BATCH_START for upload in uploads),
        constants=tuple(constants),
        places=_plan_allocations(gpu_runs),
    )


def _list_gpu_runs(
    runs: Sequence[OperatorRun], span: Callable[[str], ByteRange], on_host: Mapping[int, Collection[str]]
) -> list[_GpuRun]:
    gpu_runs = []
    for index, run in enumerate(runs):
        if run.device != GPU:
            continue
        host_inputs = {name: span(name) for name in on_host[index]}
        device_inputs = [span(name) for name in run.inputs if name not in host_inputs]
        outputs = [span(name) for name in run.outputs]
        gpu_runs.append(_GpuRun(index, host_inputs, device_inputs, outputs))
    return gpu_runs


def _merge_input_ranges(gpu_runs: Sequence[_GpuRun], input_buffers: Collection[str]) -> list[_GpuRun]:
    """Let the runs read each of the batch's inputs whole, because one copy is faster than one for each part."""
    reads = _group_by_buffer(part for run in gpu_runs for part in run.device_inputs)
    whole_inputs = {}
    for buffer, parts in reads.items():
        if buffer in input_buffers and len(_allocations(parts)) == 1:
            whole_inputs[buffer] = _bounding_range(parts)

    merged = []
    for run in gpu_runs:
        device_inputs = [whole_inputs.get(part.buffer, part) for part in run.device_inputs]
        merged.append(replace(run, device_inputs=device_inputs))
    return merged


def _plan_uploads(
    gpu_runs: Sequence[_GpuRun],
    runs: Sequence[OperatorRun],
    span: Callable[[str], ByteRange],
    input_buffers: Collection[str],
) -> tuple[list[_Upload], list[ByteRange]]:
    """Return the uploads of each batch in their order, and the constant ranges, which are uploaded once."""
    cpu_runs = [run for run in runs if run.device != GPU]
    cpu_outputs = {span(name).buffer for run in cpu_runs for name in run.outputs}
    ready_before = _availability(runs, span)
    uploads = []
    constants = []
    for index, missing in _find_missing_ranges(gpu_runs):
        if missing.buffer in input_buffers:
            uploads.append(_Upload(missing, _BATCH_START, index))
        elif missing.buffer in cpu_outputs:
            uploads.append(_Upload(missing, ready_before(missing), index))
        else:
            constants.append(missing)
    uploads.sort(key=lambda upload: (upload.ready_before, upload.needed_by))
    return uploads, constants


def _find_missing_ranges(gpu_runs: Sequence[_GpuRun]) -> Iterator[tuple[int, ByteRange]]:
    """Yield each run's index with the ranges that it reads, and that no earlier run left in device memory."""
    on_device: dict[str, list[ByteRange]] = defaultdict(list)
    for run in gpu_runs:
        for wanted in run.device_inputs:
            for missing in _subtract(wanted, on_device[wanted.buffer]):
                on_device[wanted.buffer].append(missing)
                yield run.index, missing
        for output in run.outputs:
            on_device[output.buffer].append(output)


def _find_host_reads(
    runs: Sequence[OperatorRun],
    span: Callable[[str], ByteRange],
    on_host: Mapping[int, Collection[str]],
    taken: Iterable[str],
) -> dict[str, list[ByteRange]]:
    """Return, by buffer, the ranges that are read in host memory."""
    names = list(taken)
    for index, run in enumerate(runs):
        names.extend(on_host[index] if run.device == GPU else run.inputs)
    return _group_by_buffer(map(span, names))


def _assign_transfers(
    gpu_runs: Sequence[_GpuRun], uploads: Sequence[_Upload], host_reads: Mapping[str, Sequence[ByteRange]]
) -> dict[int, RunTransfers]:
    """Decide which uploads each run enqueues and waits for, and which outputs it downloads."""
    required_by_run = {upload.needed_by: count for count, upload in enumerate(uploads, 1)}
    downloaded: dict[str, list[ByteRange]] = defaultdict(list)
    awaited = 0
    by_run = {}
    for run in gpu_runs:
        ready = [upload for upload in uploads if upload.ready_before <= run.index]
        # An upload that only later runs need must not delay the start of this one.
        prefetched = [upload for upload in ready if upload.ready_before == run.index and upload.needed_by != run.index]
        required = required_by_run.get(run.index, 0)
        downloads = tuple(output for output in run.outputs if output.size and _overlaps(output, host_reads))
        by_run[run.index] = RunTransfers(
            on_host=frozenset(run.host_inputs),
            reads_host=any(_overlaps(part, downloaded) for part in run.host_inputs.values()),
            queued_before=len(ready) - len(prefetched),
            required=required if required > awaited else 0,
            queued_after=len(ready),
            download=downloads,
        )
        awaited = max(awaited, required)
        for output in downloads:
            downloaded[output.buffer].append(output)
    return by_run


def _plan_allocations(gpu_runs: Sequence[_GpuRun]) -> tuple[ByteRange, ...]:
    """Return the ranges that must each be contiguous in device memory."""
    used = _group_by_buffer(part for run in gpu_runs for part in (*run.device_inputs, *run.outputs))
    allocations = []
    for parts in used.values():
        allocations += _allocations(parts)
    return tuple(allocations)


def _availability(runs: Sequence[OperatorRun], span: Callable[[str], ByteRange]) -> Callable[[ByteRange], int]:
    """Return a function that gives the first GPU run before which the other device is known to have written a range."""
    made = [(i, span(y)) for i, run in enumerate(runs) if run.device != GPU for y in run.outputs]
    flags, known = [], -1
    for i, run in enumerate(runs):
        if run.device == GPU:
            known = max(known, -1 if run.waits is None else run.waits)
            flags.append((known, i))

    def ready_before(wanted: ByteRange) -> int:
        last = max(i for i, x in made if _overlaps(x, {wanted.buffer: [wanted]}))
        return next(i for known, i in flags if known >= last)

    return ready_before


_KERNEL_ALIGNMENT = 16
"""Alignment in bytes that vectorized GPU loads may assume, as all of ONNX Runtime's allocations have it.

A misaligned access is a fatal CUDA error.
"""


def _allocations(spans: Sequence[ByteRange]) -> list[ByteRange]:
    """Return one allocation for a buffer's tensors, or one each if any would be misaligned.

    Raises:
        ModelInvalidError: Misaligned tensors overlap, so they cannot be separated.
    """
    hull = _bounding_range(spans)
    apart = sorted({span for span in spans if span.size}, key=lambda span: span.start)
    if all((span.start - hull.start) % _KERNEL_ALIGNMENT == 0 for span in apart):
        return [hull]
    if any(after.start < before.stop for before, after in pairwise(apart)):
        raise ModelInvalidError(f"a part of '{hull.buffer}' is not aligned for GPU kernels")
    return apart


def _group_by_buffer(spans: Iterable[ByteRange]) -> dict[str, list[ByteRange]]:
    found: dict[str, list[ByteRange]] = {}
    for span in spans:
        found.setdefault(span.buffer, []).append(span)
    return found


def _bounding_range(spans: Sequence[ByteRange]) -> ByteRange:
    """Return the smallest range that covers some ranges of one buffer."""
    return ByteRange(spans[0].buffer, min(s.start for s in spans), max(s.stop for s in spans))


def _overlaps(span: ByteRange, others: Mapping[str, Sequence[ByteRange]]) -> bool:
    return any(s.start < span.stop and span.start < s.stop for s in others.get(span.buffer, ()))


def _subtract(span: ByteRange, others: Iterable[ByteRange]) -> list[ByteRange]:
    """Return the parts of a range that other ranges of the same buffer do not cover."""
    found, start = [], span.start
    for other in sorted(others, key=lambda s: s.start):
        if other.start > start:
            found.append(ByteRange(span.buffer, start, min(other.start, span.stop)))
        start = max(start, other.stop)
    found.append(ByteRange(span.buffer, start, span.stop))
    return [s for s in found if s.size > 0]
