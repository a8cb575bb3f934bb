"""A prediction process: loads its cells' models, then executes batches until it is killed.

It sleeps only when all its queues are empty, so requests are batched dynamically while it is busy.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial

from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemble_runtime.config.capacity.sizes import input_mirror_bytes
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.config.rollouts.updates import list_postponable_members
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path, verified_prepare_path
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories
from ensemble_runtime.errors import EnsembleError, VerificationError
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.backends.simulated import SimulatedFusedModel, SimulatedModel
from ensemble_runtime.models.combine.partial_sums import fused_sum_terms
from ensemble_runtime.models.devices.binding import SchedBatchPolicy, bind, reclaim_cores, release_cores
from ensemble_runtime.models.devices.resources import limit_device, limit_torch, trim_heap
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, FusedSums
from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.models.engines.cuda.executor import BatchExecutor, SyncExecutor, release_device_memory
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.guard import EngineGuard
from ensemble_runtime.models.engines.tuning_cache import REFERENCE
from ensemble_runtime.models.members.cpu_comparison import CpuComparison
from ensemble_runtime.server.cells.check_remedies import CheckRemedies
from ensemble_runtime.server.cells.instances import (
    AsyncInstance,
    GpuInstance,
    ModelInstance,
    SimulatedInstance,
    SyncInstance,
    VariableShapeInstance,
    list_members,
)
from ensemble_runtime.server.cells.overlapping import OverlappingRunner, serve_overlapping
from ensemble_runtime.server.cells.pinned_engines import warn_about_unused_pins
from ensemble_runtime.server.cells.runner import CellRunner, wait_for_work
from ensemble_runtime.server.cells.self_check import CellCheck
from ensemble_runtime.server.cells.unknown_categories import add_recording
from ensemble_runtime.server.cells.versions import VersionLoader, claim_tuning_caches, find_origin
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import FAILED, LOADING, WARMING
from ensemble_runtime.server.shm.doorbells import Doorbell, Doorbells, spin_wait
from ensemble_runtime.server.shm.versions import LiveVersion

logger = logging.getLogger(__name__)

_VERIFICATION_REMEDY = "check the device and the library versions with `ensemblectl doctor`"


def create_instance(
    arena: Arena,
    cells: Sequence[int],
    device: Device,
    models: Mapping[str, FetchedModel],
    doorbells: Doorbells,
    beside: ModelInstance | None = None,
) -> ModelInstance:
    """Load, warm up and check the cells' models, and return the instance that executes them.

    Args:
        device: The device that this process is bound to.
        models: Model file of each member; simulated devices need none.
        beside: The instance that already serves on the device, and that will take over these models.

    Raises:
        EnsembleError: A model cannot be loaded, or does not match the manifest.
        VerificationError: A member returns wrong outputs even without its engines and without TF32.
    """
    REAL_ROWS.load(models.get(SAMPLES_KEY))
    uploads = beside.uploads if isinstance(beside, GpuInstance) else None
    instance = _load_instance(arena, cells, device, models, doorbells, uploads)
    cpu = CpuComparison(arena.config)
    read = lru_cache(read_samples)
    checks = {cell: CellCheck(arena, cell, models, cpu, read=read) for cell in cells if arena.geometry.computed[cell]}
    mismatches = _find_mismatches(arena, instance, checks)
    remedies = CheckRemedies(arena, device)
    while mismatches:
        culprit = remedies.find_hopeless_cell(mismatches)
        if culprit is not None:
            raise VerificationError(f"{mismatches[culprit]}; {_VERIFICATION_REMEDY}")
        # The models are loaded again, because some engines replace their reference model.
        arena = remedies.apply_next(mismatches)
        uploads = instance.uploads if isinstance(instance, GpuInstance) else None
        del instance
        release_device_memory()
        instance = _load_instance(arena, cells, device, models, doorbells, uploads)
        mismatches = _find_mismatches(arena, instance, checks)
    remedies.warn_about_strict_fp32()
    for check in checks.values():
        for cell, state in check.states.items():
            arena.tuning_caches[cell].set_verification(state)
    for cell in checks:
        warn_about_unused_pins(arena, cell, device)
    if device.kind is DeviceKind.GPU:
        trim_heap()  # the models that ran on the CPU
    for cell in cells:
        arena.tuning_caches[cell].is_serving = True
    return instance


def _find_mismatches(arena: Arena, instance: ModelInstance, checks: Mapping[int, CellCheck]) -> dict[int, str]:
    """Run each cell's check, and return the messages of those that fail."""
    results = {cell: check.run(partial(instance.predict, cell, arena.config.inputs)) for cell, check in checks.items()}
    return {cell: mismatch for cell, mismatch in results.items() if mismatch is not None}


def _load_instance(
    arena: Arena,
    cells: Sequence[int],
    device: Device,
    models: Mapping[str, FetchedModel],
    doorbells: Doorbells,
    uploads: DeviceInputs | None,
) -> ModelInstance:
    """Load and warm up the cells' models. `uploads` is the GPU's copy of the inputs, if it has one already."""
    working = [cell for cell in cells if arena.geometry.computed[cell]]
    planned = [arena.config.cells[cell] for cell in cells]
    limit_torch(arena.config, planned)
    with collect_unknown_categories() as reports:  # the warm-up shows which members have categories
        loaded = {cell: _load_cell(arena, cell, device, models) for cell in working}
    limit_torch(arena.config, planned)
    if device.kind is not DeviceKind.SIMULATED:
        trim_heap()
    adapters = _create_adapters(arena, loaded)
    adapters = add_recording(arena, adapters, {member for members, _ in reports for member in members})
    instance: ModelInstance
    if max(arena.geometry.in_flight[cell] for cell in cells) == 1:
        instance = SyncInstance(loaded, adapters)
    elif device.kind is DeviceKind.SIMULATED:
        instance = SimulatedInstance(adapters)
    elif not arena.config.has_fixed_shapes:
        release_device_memory()  # the warm-up ran on another stream, whose cached blocks no cell can reuse
        instance = VariableShapeInstance(loaded, doorbells.descriptor(arena.geometry.hosts[cells[0]]))
    else:
        doorbell = doorbells.descriptor(arena.geometry.hosts[cells[0]])
        create_guard = partial(_create_executor_guard, arena, adapters)
        uploads = uploads or _create_uploads(arena, adapters)
        instance = GpuInstance(adapters, partial(_create_executor, arena, adapters, uploads), doorbell, create_guard)
        instance.uploads = uploads
    for cell in cells:
        arena.tuning_caches[cell].set_on_trial()
    return instance


def _create_executor_guard(
    arena: Arena, adapters: Mapping[int, BatchAdapter], cell: int, executor: BatchExecutor
) -> EngineGuard | None:
    """Return the guard of a GPU cell's executor, or None if the executor only calls the cell's model."""
    from ensemble_runtime.models.engines.cuda.selection import TOLERANCE

    cache, adapter = arena.tuning_caches[cell], adapters[cell]
    engines = [str(name) for name in (cache["fusion"], cache["stream"]) if name not in (None, REFERENCE)]
    if not engines or (isinstance(executor, SyncExecutor) and executor.model is adapter.model):
        return None
    tolerance = TOLERANCE[arena.config.members[arena.geometry.member_of[cell]].precision]
    return EngineGuard(f"member '{adapter.member}'", engines, tolerance, cache, executor.scales)


def _create_uploads(arena: Arena, adapters: Mapping[int, BatchAdapter]) -> DeviceInputs | None:
    """Return a GPU's copy of the inputs, or None if it cannot be allocated."""
    from ensemble_runtime.models.devices.cuda import CudaContext  # deferred: only a GPU needs the driver

    tables = next(iter(adapters.values())).inputs
    try:
        is_planned = sum(table.nbytes for table in tables) <= input_mirror_bytes(arena.config.inputs)
        return DeviceInputs(CudaContext(), tables, is_mirrored=is_planned)
    except EnsembleError as error:
        logger.warning("falling back to synchronous copies to the GPU: %s", error)
        return None


def _create_executor(
    arena: Arena, adapters: Mapping[int, BatchAdapter], uploads: DeviceInputs | None, cell: int
) -> BatchExecutor:
    """Create the GPU batch executor of a cell."""
    from ensemble_runtime.models.engines.cuda.fused import GpuFusedModel
    from ensemble_runtime.models.engines.cuda.selection import select_executor

    config, adapter, cache = arena.config, adapters[cell], arena.tuning_caches[cell]
    if uploads is None:
        return SyncExecutor(adapter)
    if isinstance(adapter.model, GpuFusedModel):
        return adapter.model.select_executor(config.inputs, adapter, config.cells[cell].batch_size, uploads, cache)
    member = config.members[arena.geometry.member_of[cell]]
    return select_executor(member, config.inputs, adapter, config.cells[cell].batch_size, uploads, cache)


def _load_cell(arena: Arena, cell: int, device: Device, models: Mapping[str, FetchedModel]) -> Model:
    """Load a cell's model; for a fused group, one model that returns the outputs of all members."""
    config, cells = arena.config, arena.geometry.computed[cell]
    device = limit_device(device, (config.cells[each] for each in cells))
    members = [config.members[member] for member in list_members(arena, cell)]
    loaded = _load_members(arena, cell, device, models)
    batch_size, cache = config.cells[cell].batch_size, arena.tuning_caches[cell]
    overlaps = arena.geometry.in_flight[cell] > 1 and config.has_fixed_shapes
    if len(loaded) == 1 and device.kind is DeviceKind.GPU and config.second_device(cell) is None:
        from ensemble_runtime.models.members.gpu_graphs import compile_blocking

        return compile_blocking(members[0], loaded[0], config.inputs, batch_size, cache, overlaps=overlaps)
    if len(loaded) == 1:
        return loaded[0]
    if device.kind is DeviceKind.SIMULATED:
        return SimulatedFusedModel([model for model in loaded if isinstance(model, SimulatedModel)])
    from ensemble_runtime.models.engines.fusion.group import FusionGroup  # deferred: most ensembles fuse nothing
    from ensemble_runtime.models.members.fusion import fuse_members, fusion_candidates

    paths = [verified_path(models[member.name]) for member in members]
    group = FusionGroup(members, loaded, paths, config.inputs, config.outputs, device)
    if device.kind is DeviceKind.GPU and overlaps and members[0].prepare is None:
        from ensemble_runtime.models.engines.cuda.fused import GpuFusedModel

        return GpuFusedModel(members, loaded, fusion_candidates(group), keep_members=group.is_small)
    return fuse_members(group, batch_size, cache)


def _load_members(arena: Arena, cell: int, device: Device, models: Mapping[str, FetchedModel]) -> list[Model]:
    """Return the model of each member that a cell computes, or one for all if they share layers."""
    config, cells = arena.config, arena.geometry.computed[cell]
    shares_layers = config.cells[cell].member in (config.shared_layers or ()) and len(cells) > 1
    if shares_layers and device.kind is not DeviceKind.SIMULATED:
        return [_load_sharing_group(arena, cell, device, models)]
    return [_load_member(arena, each, device, models) for each in cells]


def _load_sharing_group(arena: Arena, cell: int, device: Device, models: Mapping[str, FetchedModel]) -> Model:
    """Load a group as one merged graph. A member may have been replaced by one that cannot be merged."""
    from ensemble_runtime.models.members.fusion import SequentialModel
    from ensemble_runtime.models.members.shared_layers import SharingGroup, load_sharing_group

    config, cells = arena.config, arena.geometry.computed[cell]
    members = [config.members[member] for member in list_members(arena, cell)]
    files = [(verified_path(models[member.name]), verified_prepare_path(models[member.name])) for member in members]
    group = SharingGroup(members, files, config.inputs, config.combination.to_member_outputs(config.outputs), device)
    for each in cells:
        arena.state[each] = LOADING
    prepared, cache = arena.prepared.get(cell), arena.tuning_caches[cell]
    model = load_sharing_group(group, config.combination, config.predictions, prepared, cache)
    if model is None:
        return SequentialModel([_load_member(arena, each, device, models) for each in cells])
    for each in cells:
        arena.state[each] = WARMING
    outputs, batch_size = config.outputs * len(members), config.cells[cell].batch_size
    warm_up(group.name, model, config.inputs, outputs, batch_size, once=device.kind is DeviceKind.CPU)
    return model


def _load_member(arena: Arena, cell: int, device: Device, models: Mapping[str, FetchedModel]) -> Model:
    config = arena.config
    arena.state[cell] = LOADING
    member = config.members[arena.geometry.member_of[cell]]
    if device.kind is DeviceKind.SIMULATED:
        selected = [index for index, spec in enumerate(config.inputs) if spec.name in (member.columns or ())]
        return SimulatedModel(device, member.name, config.outputs, arena.geometry.member_of[cell], selected)
    second, batch_size = config.second_device(cell), config.cells[cell].batch_size
    # Imported here, so that simulated devices need no model library.
    from ensemble_runtime.models.members.loader import is_slow_to_warm_up, load_member
    from ensemble_runtime.models.members.postprocess import add_postprocessing, check_class_axis

    path = verified_path(models[member.name])
    combined = config.predictions
    outputs = config.combination.to_member_outputs(config.outputs)
    cache = arena.tuning_caches[cell]
    model: Model
    if second is None:
        prepare = verified_prepare_path(models[member.name])
        shared = arena.prepared.get(cell)
        model = load_member(member, path, config.inputs, outputs, device, combined, prepare, shared, cache)
    else:
        from ensemble_runtime.models.members.validation import ensure_row_independence
        from ensemble_runtime.models.partition.partitioned_model import (
            PartitionedModel,
            PartitionTarget,
            guard_partition,
            load_partitioned,
        )

        left = release_cores(device, second)
        arguments = member, path, config.inputs, config.outputs, (device, second), batch_size
        model = load_partitioned(*arguments, config.cells[cell].scarce_bytes)
        if not isinstance(model, PartitionedModel):  # the unpartitioned model can use those cores
            reclaim_cores(left)
        model = guard_partition(model, PartitionTarget(*arguments), cache)
        model = ensure_row_independence(member, model, config.inputs, device)
        model = add_postprocessing(combined, member, model, config.inputs, outputs)
    arena.state[cell] = WARMING
    seconds = warm_up(
        member.name, model, config.inputs, config.outputs, batch_size, once=is_slow_to_warm_up(member, path, device)
    )
    if device.kind is DeviceKind.CPU:
        CallCost.fit(seconds).write(cache)
    check_class_axis(member.name, model, config.inputs, config.outputs, config.combination)
    return model


def _create_adapters(arena: Arena, models: Mapping[int, Model]) -> dict[int, BatchAdapter]:
    """Return the adapter of each cell. There are none with variable shapes."""
    if not arena.config.has_fixed_shapes:
        return {}
    return {cell: _create_adapter(arena, cell, model) for cell, model in models.items()}


def _create_adapter(arena: Arena, cell: int, model: Model) -> BatchAdapter:
    config, members = arena.config, list_members(arena, cell)
    inputs, indices = [arena.input_rows(i) for i in range(len(config.inputs))], range(len(config.outputs))
    outputs = [arena.member_rows(member, o) for member in members for o in indices]
    names, leader, sums = ", ".join(config.members[member].name for member in members), members[0], None
    if tuple(members) in summed_groups(config):  # a group of all members writes directly to the combined output
        tables = [arena.partial_rows(leader, o) if leader in arena.partials else arena.output_rows(o) for o in indices]
        sums = FusedSums(fused_sum_terms(config, members), tables)
    return BatchAdapter(names, model, inputs, outputs, config.outputs * len(members), arena.prepared.get(cell), sums)


def run_prediction(arena: Arena, doorbells: Doorbells, process: int, models: Mapping[str, FetchedModel]) -> int:
    """Run one of the geometry's prediction processes; returns an exit code only if it cannot serve."""
    config = arena.config
    cells = arena.geometry.processes[process]
    device = next(d for d in config.devices if d.name == config.cells[cells[0]].device)
    try:
        arena.observed[process].set(bind(device))
        _run_cells(arena, doorbells, process, device, models)
    except EnsembleError as error:  # the supervisor requeues the in-flight work
        for cell in cells:
            arena.errors[cell].set(str(error))
            arena.state[cell] = FAILED
        return error.exit_code
    return 0


def _run_cells(
    arena: Arena, doorbells: Doorbells, process: int, device: Device, models: Mapping[str, FetchedModel]
) -> None:
    """Load the current version, and serve the cells of a process; does not return.

    Raises:
        DeviceUnavailableError: this process has lost its GPU.
    """
    current = arena.versions.read().current
    arena = arena.at(current)
    cells = [cell for cell in arena.geometry.processes[process] if arena.geometry.computed[cell]]
    for cell in cells:
        claim_tuning_caches(arena, current, cell)
        _allow_postponing(arena, current, cell)
    instance = create_instance(arena, arena.geometry.processes[process], device, current.models or models, doorbells)

    def load(view: Arena, changed: Sequence[int], files: Mapping[str, FetchedModel]) -> ModelInstance:
        return create_instance(view, changed, device, files, doorbells, instance)

    def mark_ready(runners: Sequence[CellRunner]) -> None:
        VersionLoader(arena, current, runners, instance, load, doorbells.processes[process])
        for runner in runners:
            runner.mark_ready()

    if isinstance(instance, AsyncInstance):
        overlapping = [OverlappingRunner(arena, cell, doorbells, instance) for cell in cells]
        mark_ready(overlapping)
        serve_overlapping(arena, process, doorbells.descriptor(process), overlapping, instance)
    else:
        runners = [CellRunner(arena, cell, doorbells, instance) for cell in cells]
        mark_ready(runners)
        _serve_sequentially(arena, process, doorbells.processes[process], runners, spins=doorbells.spins)


def _allow_postponing(arena: Arena, version: LiveVersion, cell: int) -> None:
    """Let a cell of the first version start on its reference models. The supervisor then has it load them again."""
    if arena.tuning is Tuning.BEFORE_SERVING or find_origin(arena, version, cell) != 0:
        return
    postponable = list_postponable_members(arena.config)
    for each in arena.geometry.computed[cell]:
        cache = arena.tuning_caches[each]
        is_announced = bool(arena.starting[0]) or cache.is_postponed()  # the supervisor reads the marks only once
        cache.may_postpone = is_announced and arena.config.cells[each].member in postponable
        cache.postpones_all = arena.tuning is Tuning.ON_DEMAND


def _serve_sequentially(
    arena: Arena, process: int, doorbell: Doorbell, runners: list[CellRunner], *, spins: bool
) -> None:
    """Execute one batch at a time; does not return."""

    def waiting() -> bool:
        return any(runner.waiting() for runner in runners)

    sched_policy, should_spin = SchedBatchPolicy(), False
    while True:
        runners[0].check_versions()
        # The member with the largest backlog goes first; see `device_turns`.
        runner = runners[0] if len(runners) == 1 else max(runners, key=CellRunner.backlog)
        if runner.pause_if_redundant():
            continue
        if runner.waiting():
            runner.process_batch()
            should_spin = spins and runner.last_batch_short
            continue
        arena.idle[process] = int(not any(runner.backoff_remaining() for runner in runners))
        if should_spin:
            spin_wait(waiting)
            should_spin = False
        # The gateway always rings at least one process per member, so entries queued from here on are not missed.
        if not waiting():
            sched_policy.set_enabled(runner.last_batch_large)
            wait_for_work(doorbell, runners)
