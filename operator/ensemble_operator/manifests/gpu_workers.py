"""Plans a saved `predict` whose workers run on GPUs.

Its only member computes nothing. A cell of that member stands for the workers of one GPU, so it gets their time and
their memory, and the planner treats it as any other. Profiling pods of transforms have no GPU, so both figures are
those that `save` has measured. The member's own profile only shows the size of a CUDA context.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.resources import CONTEXT_BYTES
from ensemble_operator.planner import Problem
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import MIB
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.sizes import GPU_CELL_BYTES
from ensemble_runtime.config.transforms.apps import count_app_workers
from ensemble_runtime.config.transforms.functions import GpuNeeds
from ensemble_runtime.config.transforms.spec import find_functions_options, list_gpu_bound_members, needs_one_worker
from ensemble_runtime.errors import ManifestError

_MAX_WORKERS_PER_GPU = 8
"""Processes take turns on a GPU, so further ones add only memory."""
_WORKER_HEADROOM = 1.5
"""The workers' kernels do not arrive in turn."""


def find_gpu_needs(spec: EnsembleSpec) -> GpuNeeds | None:
    """Return the needs of each worker, if the ensemble is planned with its workers on GPUs."""
    options = find_functions_options(spec)
    return options.gpu if options is not None and spec.can_use_gpus else None


def require_gpu(spec: EnsembleSpec, devices: Sequence[Device]) -> None:
    """Raise `ManifestError` if the program was saved on a GPU, and none of these devices is one."""
    needs_gpu = bool(list_gpu_bound_members(spec)) and spec.can_use_gpus
    if needs_gpu and not any(device.kind is DeviceKind.GPU for device in devices):
        raise ManifestError(
            "spec.transforms[0]: the function was saved on a GPU, but no GPU is available; add one, or set "
            "`devices.kinds: [CPU]`"
        )


def describe_gpu_costs(profile: Profile, needs: GpuNeeds) -> Profile:
    """Return the transforms' profile with the time on a GPU. A worker keeps a core busy while it waits for kernels."""
    assert profile.transform is not None
    facts = replace(profile.transform, item="a record on the GPU of `save`", rows=1.0, shared_bytes=0)
    host_bytes = max(point.memory_bytes for point in profile.points)
    return replace(profile, points=(Point(1, needs.record_ms / 1000, host_bytes),), transform=facts)


def add_gpu_workers(problem: Problem, spec: EnsembleSpec, needs: GpuNeeds) -> Problem:
    """Return a problem that has its transforms, with the costs of the workers as those of its member."""
    assert problem.transform is not None
    (member,) = problem.members
    contexts = {name: _estimate_context_bytes(profile) for name, profile in member.profiles.items()}
    worker_bytes = {name: context + needs.memory_mib * MIB for name, context in contexts.items()}
    workers = _count_workers_per_gpu(problem, needs, worker_bytes, spec.serving.gateway_count)
    # Without a measurement, nothing shows how far a further worker fills the gaps of the first.
    record_ms = max(needs.busy_ms or needs.record_ms, needs.record_ms / workers)

    profiles = {}
    for name, profile in member.profiles.items():
        point = Point(1, record_ms / 1000, workers * worker_bytes[name], context_bytes=workers * contexts[name])
        profiles[name] = replace(profile, points=(point,))
    stage = replace(
        problem.transform,
        workers_per_gpu=workers,
        has_fixed_workers=needs_one_worker(spec) or count_app_workers(spec) is not None,
        worker_bytes=GPU_CELL_BYTES + problem.transform.idle_worker_bytes,
    )
    return replace(problem, members=(replace(member, profiles=profiles),), transform=stage)


def _estimate_context_bytes(profile: Profile) -> int:
    """A context grows with the kernels that are loaded, and the profiled member has launched none."""
    return max(CONTEXT_BYTES, min(point.memory_bytes for point in profile.points))


def _count_workers_per_gpu(problem: Problem, needs: GpuNeeds, worker_bytes: dict[str, int], least: int) -> int:
    """Return the spec's number of workers, or else as many as keep a GPU busy, if its memory and the cores allow."""
    stage = problem.transform
    assert stage is not None
    if stage.has_fixed_workers:
        return stage.workers
    gpus = [device for device in problem.devices if device.kind is DeviceKind.GPU]
    capacities = [gpu.memory_bytes // worker_bytes[gpu.type] for gpu in gpus if gpu.type in worker_bytes]
    wanted = stage.workers
    if needs.busy_ms is not None:
        wanted = min(math.ceil(_WORKER_HEADROOM * needs.record_ms / needs.busy_ms), _MAX_WORKERS_PER_GPU)
        if stage.is_local:  # in a cluster, the pod requests a core for each busy worker
            wanted = min(wanted, stage.cores // max(1, len(gpus)))
    return min([max(stage.workers, wanted), *(capacity for capacity in capacities if capacity >= least)])
