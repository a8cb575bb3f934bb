"""Reports a partition as plain data, for the planner and for `ensemblectl partition`."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
import onnx

from ensemble_runtime.commands.messages.partition import (
    PartitionReport,
    PlanRecord,
    ScheduleRecord,
    TaskRecord,
    TransferRecord,
)
from ensemble_runtime.commands.messages.profiling import PartitionRequest
from ensemble_runtime.commands.profiling.peak_memory import PartitionedCell, PeakMemory, measure_peak_memory
from ensemble_runtime.commands.profiling.processes import GpuMemoryMeter, read_free_bytes
from ensemble_runtime.config import (
    Datatype,
    Device,
    DeviceKind,
    Partition,
    PartitionObjective,
    TensorSpec,
)
from ensemble_runtime.config.capacity.sizes import GPU_CELL_BYTES
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import ManifestError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.onnx.graph import read_graph_with_weights
from ensemble_runtime.models.devices.binding import bind, release_cores
from ensemble_runtime.models.devices.resources import release_memory_eagerly
from ensemble_runtime.models.partition.execute.executor import PROCESS_BYTES
from ensemble_runtime.models.partition.graph import Graph, Tensor, parse_graph
from ensemble_runtime.models.partition.planning import (
    MAX_REPLANS,
    Candidate,
    CostModel,
    GraphVariant,
    PartitionPlan,
    choose_plan,
    measure_variants,
)
from ensemble_runtime.models.partition.schedule import SCARCE, Schedule
from ensemble_runtime.models.partition.search import NoScheduleError
from ensemble_runtime.models.partition.trial import are_pinned_cpus, time_multithreaded, time_partitioned

logger = logging.getLogger(__name__)

PROFILE_KEYS: Final = ("digest", "deviceType", "precision", "batchSize", "seconds", "memoryBytes", "secondBytes")
"""The keys of a record that are stored in a profile."""
MAX_BARS = 2000
"""Maximum operators in a chart. The placement lists all of them."""


def report_partitions(
    request: PartitionRequest, cache: Path, on_progress: Callable[[int, int], None] = lambda *_: None
) -> Iterator[PartitionReport]:
    """Measure and schedule a model at each batch size. See `planning.measure_variants` for `on_progress`.

    Yields:
        One record per batch size, with camelCase keys that include `PROFILE_KEYS`. The records
        stop at the first batch size that has no feasible schedule.

    Raises:
        EnsembleError: The model or a device is unusable, or the first batch size has no feasible schedule.
    """
    if not format_info(request.member.model.format).supports_partitioning:
        raise ManifestError(f"member '{request.member.name}': only ONNX models can be partitioned")
    release_memory_eagerly()  # leave memory for the subprocess that loads the cell
    wanted = request.member.partition or Partition(objective=PartitionObjective.LATENCY)
    found = fetch(request.member.model, cache)
    try:
        model = read_graph_with_weights(found.path)
    except Exception as error:  # protobuf and onnx have no common base
        raise ModelInvalidError(f"{found.path.name}: cannot be read as ONNX: {summarize_error(error)}") from error
    real = request.devices[1:] if request.simulated else request.devices
    gpu = next((device for device in real if device.kind is DeviceKind.GPU), None)
    meter = None
    if gpu is not None:
        bind(gpu)
        release_cores(gpu, request.devices[1])
        meter = GpuMemoryMeter(gpu).begin()
    if request.devices[1].kind is not DeviceKind.CPU:
        raise ManifestError(f"{request.devices[1].name}: the second device must be a CPU set")
    costs = CostModel(request.devices, request.simulated)
    if gpu is not None:  # this process now has a CUDA context, as a cell will
        costs.budget = min(costs.budget, read_free_bytes(gpu))
    for rows in request.batch_sizes:
        graph = parse_graph(model, _input_shapes(model, request, rows))
        try:
            planned, ran, threads = _plan_with_retries(graph, wanted, costs, request, on_progress)
        except OutOfMemoryError as error:  # includes NoScheduleError
            if rows == request.batch_sizes[0]:
                raise
            logger.warning("%s rows: %s; larger batches are not measured", rows, error)
            return
        # With all sessions closed, the memory still in use is the per-process CUDA context.
        fixed = meter.peak_bytes() if meter is not None else 0
        seconds, schedule, uses_second_device = _predict_serving(planned, wanted, ran, threads)
        record: PartitionReport = {
            "digest": found.sha256,
            "batchSize": rows,
            "fixedBytes": fixed,
            "deviceType": f"{request.devices[0].type}:{request.devices[1].type}",
            "precision": request.member.precision.value,
            "seconds": seconds,
            "memoryBytes": schedule.scarce_bytes + fixed,
            "secondBytes": schedule.other_bytes + PROCESS_BYTES * uses_second_device,
            **plan_record(planned, wanted, request.devices, chart=request.chart),
        }
        if ran is not None:
            record["measuredMs"] = 1000 * ran
        if threads is not None:
            record["threadsMs"] = 1000 * threads
        if not request.chart and request.simulated is None:
            cell = _to_cell(request, found.path, graph, rows, record["memoryBytes"])
            _cover_peak_memory(record, measure_peak_memory(cell), gpu is not None)
        yield record


def _to_cell(request: PartitionRequest, path: Path, graph: Graph, rows: int, reserved_bytes: int) -> PartitionedCell:
    """Build the cell that a plan would create. Specs come from the graph, since the request may omit them."""
    inputs, outputs = (tuple(_to_spec(name, graph.tensors[name]) for name in x) for x in (graph.inputs, graph.outputs))
    return PartitionedCell(request.member, path, inputs, outputs, request.devices, rows, reserved_bytes)


def _to_spec(name: str, tensor: Tensor) -> TensorSpec:
    datatype = next((x for x in Datatype if np.dtype(x.numpy) == tensor.datatype), None)
    if datatype is None or not tensor.shape:
        raise ModelInvalidError(f"'{name}' is {tensor.datatype} {list(tensor.shape)}, which is not a valid row type")
    return TensorSpec(name=name, datatype=datatype, shape=tensor.shape[1:])


def _cover_peak_memory(record: PartitionReport, found: PeakMemory, on_gpu: bool) -> None:
    """Raise a record's memory figures to the measured peak, charging load-time overhead to host memory."""
    first = max(record["memoryBytes"], found.gpu_bytes)
    counted = first + GPU_CELL_BYTES if on_gpu else first
    record["memoryBytes"] = first
    record["secondBytes"] = max(record["secondBytes"], found.main_bytes - counted)


def _plan_with_retries(
    graph: Graph,
    wanted: Partition,
    costs: CostModel,
    request: PartitionRequest,
    on_progress: Callable[[int, int], None],
) -> tuple[PartitionPlan, float | None, float | None]:
    """Find a plan that fits and meets `latencyMs` when executed, shrinking the budget if memory runs out.

    Returns:
        The plan, its measured seconds, and those of the multithreaded session. Each is None if it was not run.

    Raises:
        NoScheduleError: No schedule meets the latency.
        OutOfMemoryError: Memory runs out even with a smaller budget.
        EnsembleError: The graph cannot be measured.
    """
    measured, costs, memory_error = measure_variants(graph, costs, on_progress), copy(costs), ""
    for _ in range(1 + MAX_REPLANS):
        try:
            return _plan_and_measure(measured, wanted, costs, request)
        except NoScheduleError:
            if not memory_error:
                raise
            break
        except OutOfMemoryError as error:
            memory_error = str(error)
            logger.warning("replanning with a smaller memory budget: %s", memory_error)
    raise OutOfMemoryError(memory_error)


def _plan_and_measure(
    measured: Sequence[GraphVariant], wanted: Partition, costs: CostModel, request: PartitionRequest
) -> tuple[PartitionPlan, float | None, float | None]:
    """Make one attempt of `_plan_with_retries`. If memory runs out, reduce the budget and re-raise."""
    limit = math.inf if wanted.latency_ms is None else wanted.latency_ms / 1000

    def run(planned: PartitionPlan) -> float | None:
        choice = planned.choice
        if not choice.uses_second_device or request.simulated:
            return None
        try:
            return time_partitioned(choice.variant.graph, choice.placement, request.devices)
        except OutOfMemoryError:
            costs.shrink_budget(choice)
            raise

    if wanted.objective is PartitionObjective.LATENCY:
        planned = choose_plan(measured, Partition(objective=wanted.objective), costs, chart=request.chart)
        try:
            ran = run(planned)
        except ModelInvalidError as error:
            if (whole := planned.baselines[SCARCE]) is None:
                raise
            logger.warning("skipping a partition: %s", error)
            planned, ran = replace(planned, choice=whole), None
        pinned = not request.simulated and are_pinned_cpus(request.devices)
        threads = time_multithreaded(measured[0].graph, request.devices) if pinned else None
        least = _predict_serving(planned, wanted, ran, threads)[0]
        if least > limit:
            raise _latency_error(least, limit)
        return planned, ran, threads
    target, least = limit, math.inf
    for _ in range(1 + MAX_REPLANS):
        try:
            planned = choose_plan(
                measured, wanted.model_copy(update={"latency_ms": 1000 * target}), costs, chart=request.chart
            )
        except NoScheduleError:
            if least is math.inf:
                raise
            break
        ran = run(planned)
        if ran is None or ran <= limit:
            return planned, ran, None
        target, least = limit * planned.choice.schedule.makespan / ran, min(least, ran)
    raise _latency_error(least, limit)


def _latency_error(seconds: float, limit: float) -> NoScheduleError:
    return NoScheduleError(
        f"a batch takes {seconds * 1000:.3g} ms when it is run, latencyMs permits {limit * 1000:.3g}"
    )


def _predict_serving(
    planned: PartitionPlan, wanted: Partition, ran: float | None, threads: float | None
) -> tuple[float, Schedule, bool]:
    """Predict the outcome of a cell's autotuning: its seconds, its schedule, and whether it has a second process.

    Args:
        wanted: The objective. For Latency, the unpartitioned model also competes.
        ran: The plan's measured seconds, or None if it was not run.
        threads: The multithreaded session's seconds, or None if it was not run.
    """
    choice, whole = planned.choice, planned.baselines[SCARCE]
    found = [(choice.schedule.makespan if ran is None else ran, choice.schedule, choice.uses_second_device)]
    if whole is not None and wanted.objective is PartitionObjective.LATENCY:
        alone = [whole.schedule.makespan, *([] if threads is None else [threads])]
        found += [(seconds, whole.schedule, False) for seconds in alone]
    return min(found, key=lambda option: option[0])


def plan_record(
    planned: PartitionPlan, wanted: Partition, devices: tuple[Device, Device], *, chart: bool
) -> PlanRecord:
    """Return a plan as plain data."""
    choice = planned.choice
    placement = choice.placement
    found: PlanRecord = {
        "objective": wanted.objective.value,
        "latencyMs": wanted.latency_ms,
        "devices": [{"name": device.name, "kind": device.kind.value, "type": device.type} for device in devices],
        "simulated": planned.simulated,
        "links": [
            {"latencyUs": link.latency * 1e6, "secondsPerGib": link.seconds_per_byte * 2**30}
            for link in choice.schedule.instance.links
        ],
        "choice": {
            **_candidate_record(choice),
            "busyMs": [choice.schedule.busy(device) * 1000 for device in (0, 1)],
            "crossings": len(choice.schedule.transfers()),
            "operators": len(choice.variant.graph.operators),
            "groups": len(choice.variant.groups),
        },
        "baselines": [None if base is None else _candidate_record(base) for base in planned.baselines],
        "placement": {"device": dict(placement.device), "order": list(placement.order)},
    }
    if chart:
        found["curve"] = [_candidate_record(point) for point in planned.curve]
        found["bars"] = _task_records(choice)
        found["transfers"] = _transfer_records(choice)
        if planned.proof is not None:
            memory = wanted.objective is PartitionObjective.MEMORY
            value = choice.schedule.scarce_bytes if memory else choice.schedule.makespan
            best = planned.proof.schedule.scarce_bytes if memory else planned.proof.schedule.makespan
            found["gap"] = {"fraction": value / best - 1 if best else 0.0, "proven": planned.proof.complete}
    return found


def _candidate_record(choice: Candidate) -> ScheduleRecord:
    schedule = choice.schedule
    tasks = schedule.instance.tasks
    held = {name for task in schedule.order(SCARCE) for name in tasks[task].weights}
    return {
        "timeSteps": choice.variant.steps,
        "byGates": False,  # part of the released output format
        "makespanMs": schedule.makespan * 1000,
        "scarceBytes": schedule.scarce_bytes,
        "scarceWeightBytes": sum(schedule.instance.weights[name] for name in held),
        "otherBytes": schedule.other_bytes,
    }


def _task_records(choice: Candidate) -> list[TaskRecord]:
    schedule = choice.schedule
    names = [task.name for task in schedule.instance.tasks]
    return [
        {
            "name": names[task],
            "device": schedule.device[task],
            "startMs": schedule.starts[task] * 1000,
            "endMs": schedule.finish(task) * 1000,
        }
        for task in schedule.sequence[:MAX_BARS]
    ]


def _transfer_records(choice: Candidate) -> list[TransferRecord]:
    flows = choice.schedule.instance.flows
    return [
        {
            "name": flows[transfer.flow].name,
            "bytes": flows[transfer.flow].bytes,
            "from": transfer.source,
            "startMs": transfer.start * 1000,
            "endMs": transfer.finish * 1000,
        }
        for transfer in choice.schedule.transfers()[:MAX_BARS]
    ]


def _input_shapes(model: onnx.ModelProto, request: PartitionRequest, rows: int) -> Mapping[str, tuple[int, ...]]:
    """Return the shape of each input, including the batch dimension."""
    weights = {x.name for x in model.graph.initializer}
    inputs = [x for x in model.graph.input if x.name not in weights]
    if request.inputs and len(request.inputs) != len(inputs):
        raise ModelInvalidError(f"the model has {len(inputs)} inputs, the manifest has {len(request.inputs)}")
    if unknown := set(request.shapes) - {x.name for x in inputs}:
        raise ManifestError(f"no input is named {sorted(unknown)[0]}; there are {', '.join(x.name for x in inputs)}")
    found = {}
    for i, value in enumerate(inputs):
        dims = value.type.tensor_type.shape.dim
        sizes = [dim.dim_value if dim.HasField("dim_value") else None for dim in dims]
        if request.inputs:
            spec = request.inputs[i]
            sizes = [rows, *(spec.max_length if size == -1 else size for size in spec.shape)]
        elif value.name in request.shapes:
            sizes = [*request.shapes[value.name]]
        elif sizes and sizes[0] is None:
            sizes[0] = rows
        if not all(sizes):
            written = ", ".join(dim.dim_param or str(dim.dim_value) for dim in dims)
            raise ManifestError(f"input '{value.name}' has shape [{written}]; specify its dimensions")
        found[value.name] = tuple(size for size in sizes if size is not None)
    return found
