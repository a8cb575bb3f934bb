"""Plans a private server, with as much profiling and autotuning as its job can repay.

Full profiles and autotuning take from seconds to minutes. A short job therefore gets quick profiles, and starts on its
reference models. If it lasts longer than estimated, the runtime tunes them meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_operator.manifests.row_queue import estimate_tensor_bytes
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind, Listen
from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemble_runtime.config.capacity.sizes import has_large_rows, queue_rows
from ensemble_runtime.config.transforms.functions import PROJECT_ROLE
from ensemble_runtime.errors import DataError, EnsembleError
from ensemblectl.clients.host.client import RuntimeCommandError
from ensemblectl.data.sample import SampleFile
from ensemblectl.running.local.measured_plans import load_measured_plan
from ensemblectl.running.local.planning import PlanningInput, find_best_plans, prepare_planning
from ensemblectl.running.local.serving import local_runtime_config
from ensemblectl.running.local.unprofiled_plans import build_nominal_plan, may_run_in_process

_SHORT_JOB_SECONDS = 30.0
"""A job that the reference models finish in this time cannot repay full profiles."""
_TINY_JOB_SECONDS = 1.0
"""A further device would take longer to load its members than one device needs for such a job."""
_CHEAP_ROWS_PER_SECOND = 10_000
"""The rate per device from which the large batch size is used."""
_CHEAP_UNTUNED_ROWS_PER_SECOND = 2_000
"""The same rate for reference models. Engines make trees several times faster."""
_LARGE_BATCH = 1024
_QUEUE_ROWS, _QUEUE_BYTES = 2**15, 2**25
"""A longer queue for small rows allows fewer, larger requests."""


@dataclass(frozen=True)
class OfflinePlan:
    """A plan, the input that it was solved for, and the time at which its server autotunes the members."""

    prepared: PlanningInput
    plan: Plan
    tuning: Tuning = Tuning.BEFORE_SERVING
    is_measured: bool = False
    """Whether `plan --measure` has selected it."""


PlanManifest = Callable[[Manifest, Sequence[Path]], OfflinePlan]
"""Profiles and plans a manifest, given further files with profiles."""


def plan_known_job(
    manifest: Manifest, profiles: Sequence[Path], rows: int, *, keeps_sizes: bool = False
) -> OfflinePlan:
    """Plan for about this many rows, or items. With `keeps_sizes`, the batch sizes are those of online serving."""
    spec = manifest.ensemble.spec
    is_quick = not has_large_rows((*spec.inputs, *spec.outputs))  # a few such rows are a long job
    planned = _plan(manifest, profiles, quick=is_quick, has_few_rows=rows <= _LARGE_BATCH)
    seconds = rows / planned.plan.throughput
    if is_quick and seconds <= _SHORT_JOB_SECONDS:
        is_tiny = seconds * len(planned.plan.devices) <= _TINY_JOB_SECONDS
        planned = _keep_one_device(planned) if is_tiny else planned
        return replace(planned, tuning=Tuning.ON_DEMAND)

    def can_enlarge() -> bool:
        return not keeps_sizes and _gains_from_large_batches(manifest, profiles, planned, _CHEAP_ROWS_PER_SECOND)

    if planned.prepared.is_provisional and not can_enlarge():
        planned = _plan(manifest, profiles, quick=False)
    if can_enlarge():
        return _plan(_with_large_batches(manifest), profiles, quick=False)
    return planned


def plan_single_records(manifest: Manifest, profiles: Sequence[Path], rows: int) -> OfflinePlan:
    """Like `plan_known_job`. An in-process plan starts as under `up`, because no profile changes it."""
    if may_run_in_process(manifest.ensemble.spec):
        prepared = prepare_planning(manifest, profiles, quick=True, has_few_rows=rows <= _LARGE_BATCH, shows_plan=False)
        if prepared.is_nominal:
            tuning = Tuning.ON_DEMAND if rows <= _LARGE_BATCH else Tuning.WHILE_SERVING
            return OfflinePlan(prepared, build_nominal_plan(prepared.problem), tuning)
    return plan_known_job(manifest, profiles, rows)


def plan_open_job(manifest: Manifest, profiles: Sequence[Path]) -> OfflinePlan:
    """Plan for a job of unknown length. Full profiles are used if they are cached."""
    planned = _plan(manifest, profiles, quick=True)
    min_rate = _CHEAP_UNTUNED_ROWS_PER_SECOND if planned.prepared.is_provisional else _CHEAP_ROWS_PER_SECOND
    if _gains_from_large_batches(manifest, profiles, planned, min_rate):
        planned = _plan(_with_large_batches(manifest), profiles, quick=True)
    return replace(planned, tuning=Tuning.ON_DEMAND)


def plan_declared_batches(manifest: Manifest, profiles: Sequence[Path]) -> OfflinePlan:
    """Plan with full profiles and the manifest's batch sizes, so that the members' costs are those of serving."""
    return _plan(manifest, profiles, quick=False)


def plan_few_rows(manifest: Manifest, profiles: Sequence[Path], data: SampleFile | None = None) -> OfflinePlan:
    """Plan with quick profiles, for a check that has to run on the members' engines."""
    prepared = _prepare_quickly(manifest, profiles, data)
    planned = OfflinePlan(prepared, _solve(prepared))
    is_cheap = planned.plan.rate >= _CHEAP_ROWS_PER_SECOND * len(planned.plan.devices)
    return _keep_one_device(planned) if is_cheap else planned


def plan_check(manifest: Manifest, profiles: Sequence[Path], data: SampleFile | None = None) -> OfflinePlan:
    """Like `plan_few_rows`. A profile would import a project once more, and so may a second worker."""
    transforms = manifest.ensemble.spec.transforms or ()
    is_project = any(PROJECT_ROLE in (transform.files or ()) for transform in transforms)
    if data is not None or not is_project:
        return plan_few_rows(manifest, profiles, data)
    prepared = prepare_planning(manifest, profiles, quick=True, has_few_rows=True, shows_plan=False)
    if prepared.is_nominal:  # the solver would import SciPy
        prepared = replace(prepared, devices=prepared.devices[:1])
        return OfflinePlan(prepared, build_nominal_plan(prepared.problem))
    return _keep_one_device(OfflinePlan(prepared, _solve(prepared)))


def plan_few_items(manifest: Manifest, profiles: Sequence[Path]) -> OfflinePlan:
    """Plan with quick profiles, for one of several servers that process the same items."""
    return replace(plan_few_rows(manifest, profiles), tuning=Tuning.ON_DEMAND)


def count_long_queue_rows(row_bytes: int) -> int:
    """Return the rows of a private server's queue, unless the default queue is longer."""
    return min(_QUEUE_ROWS, _QUEUE_BYTES // row_bytes)


def _plan(manifest: Manifest, profiles: Sequence[Path], *, quick: bool, has_few_rows: bool = False) -> OfflinePlan:
    prepared = prepare_planning(manifest, profiles, quick=quick, has_few_rows=has_few_rows)
    measured = load_measured_plan(prepared)
    if measured is not None:
        return OfflinePlan(prepared, measured.plan, is_measured=True)
    return OfflinePlan(prepared, _solve(prepared))


def _prepare_quickly(manifest: Manifest, profiles: Sequence[Path], data: SampleFile | None) -> PlanningInput:
    """Profile on the rows of `data` if the members accept them, and otherwise on synthetic ones."""
    if data is not None:
        # The caller reports each row that does not fit the inputs, or on which a member fails.
        with suppress(DataError, RuntimeCommandError):
            return prepare_planning(manifest, profiles, quick=True, data=data, has_few_rows=True)
    return prepare_planning(manifest, profiles, quick=True, has_few_rows=True)


def _gains_from_large_batches(
    manifest: Manifest, profiles: Sequence[Path], planned: OfflinePlan, min_rate: float
) -> bool:
    """Return whether the rows are small, and each device computes at least `min_rate` of them in a second.

    Profiles omit the time that the gateway and the combiner spend on each batch, which matters for such rows. The
    larger size needs to be profiled, so it is not tried if the user has given batch sizes or profiles.
    """
    has_sizes = any("batch_sizes" in member.model_fields_set for member in manifest.ensemble.spec.members)
    if has_sizes or profiles or manifest.profiles or planned.is_measured:
        return False
    config = local_runtime_config(planned.prepared, planned.plan, Listen(), is_binary=True)
    is_small = queue_rows(config) >= 8 * _LARGE_BATCH
    return is_small and planned.plan.rate >= min_rate * len(planned.plan.devices)


def _with_large_batches(manifest: Manifest) -> Manifest:
    members = [member.model_copy(update={"batch_sizes": (_LARGE_BATCH,)}) for member in manifest.ensemble.spec.members]
    return update_spec(manifest, members=tuple(members))


def _keep_one_device(planned: OfflinePlan) -> OfflinePlan:
    """Plan again on the first CPU set alone, if the plan has several, and the members fit on one."""
    devices = planned.plan.devices
    is_on_cpu = all(device.kind is DeviceKind.CPU for device in devices)
    is_partitioned = any(member.partition for member in planned.prepared.ensemble.spec.members)
    if len(devices) == 1 or not is_on_cpu or is_partitioned:
        return planned
    prepared = replace(planned.prepared, devices=tuple(devices[:1]))
    try:
        return OfflinePlan(prepared, _solve(prepared))
    except EnsembleError:
        return planned


def _solve(prepared: PlanningInput) -> Plan:
    spec = prepared.ensemble.spec
    problem = replace(prepared.problem, is_offline=True)
    if problem.queue is not None and spec.serving.queue_rows is None:
        rows = max(problem.queue.rows, count_long_queue_rows(estimate_tensor_bytes(spec)))
        problem = replace(problem, queue=replace(problem.queue, rows=rows))
    return find_best_plans(problem)[0]
