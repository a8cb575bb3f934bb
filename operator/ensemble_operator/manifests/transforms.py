"""Connects an ensemble's transforms to their profile, the planner's problem and the runtime's configuration."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.manifests.gpu_workers import add_gpu_workers, describe_gpu_costs, find_gpu_needs
from ensemble_operator.manifests.objects import dump_without_defaults, hash_json
from ensemble_operator.planner import Plan, Problem, TransformStage
from ensemble_operator.planner.model.problem import Fold
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import MIB, ProfileKey, ProfileTable
from ensemble_runtime.config import IN_FLIGHT, DeviceKind, Precision, Serving
from ensemble_runtime.config.transforms.apps import count_app_workers, resolve_serving
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.profiling import TRANSFORM_DEVICE_TYPE
from ensemble_runtime.config.transforms.spec import (
    TransformSpec,
    can_run_in_process,
    count_transform_workers,
    derive_row_signature,
    derive_signatures,
    find_functions_options,
    format_file_key,
    get_memory_budget,
    is_batched,
    is_stateful,
    keeps_outputs,
    list_module_members,
    runs_records,
)
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.util.formatting import format_number

_REQUEST_SECONDS = 0.0005
"""The CPU time that the gateway and a worker spend on a request, besides the transforms and its bytes."""
_ITEM_SECONDS = 0.002
"""The CPU time of passing an item between the processes, if the transforms do not process items in batches."""
_RECORD_SECONDS = 0.0
"""The same for a record, which needs no thread, and shares its messages with those of its group."""
_MAX_WAITING_WORKERS = 64
_MAX_WAITING_BYTES = 2048 * MIB
"""The memory of the workers that a plan adds to fill batches. Large records therefore get smaller batches."""
_WAITING_SHARE = 0.25
"""With modules, they may have this share of a GPU's memory, because each may load its own copy of the weights."""
_FORKED_WORKER_BYTES = 32 * MIB
"""The pages that a forked worker has written to, before those of its record."""
_BYTES_PER_SECOND = 4e8
"""The bytes of items that the gateway receives and hands to a worker in one CPU second."""
_WORKER_BYTES = 64 * MIB
"""The memory of a worker before it loads the transforms."""
_MEMORY_HEADROOM = 2
"""A worker gets this multiple of the profiled memory, because it holds several items at a time."""
_LATENCY_FACTOR = 4
_MIN_LATENCY_SHARE = 0.1
"""Of the objective's p99, the transforms get that multiple of their own time or this share, so that items can queue."""
_MAX_REQUEST_ROWS = 65_536


def get_transform_key(spec: EnsembleSpec) -> ProfileKey:
    """Return the key of the profile of an ensemble's transforms. Its digest covers all that determines their cost."""
    rows = derive_row_signature(spec)
    transforms = []
    for transform in spec.transforms or ():
        files = transform.files or {}
        identities = {role: file.sha256 or file.uri for role, file in files.items()}
        transforms.append([transform.type, transform.options or {}, identities])
    content = {
        "transforms": transforms,
        "rows": [[x.name, x.datatype.value, x.shape, x.kind] for x in (*rows.inputs, *rows.outputs)],
        "itemShape": spec.objective.item_shape,
    }
    return hash_json(content, 64), TRANSFORM_DEVICE_TYPE, Precision.FP32.value, None


def find_transform_profile(spec: EnsembleSpec, profiles: ProfileTable) -> Profile | None:
    """Return the profile of an ensemble's transforms, or None if it has no transforms or they have no profile."""
    profile = profiles.get(*get_transform_key(spec)) if spec.transforms else None
    return profile if profile is not None and profile.transform is not None else None


def format_transform_name(spec: EnsembleSpec) -> str:
    """Return the name under which plans and conditions list an ensemble's transforms."""
    return "+".join(transform.type for transform in spec.transforms or ())


def is_profiled_on_samples(spec: EnsembleSpec) -> bool:
    """Return whether the transforms need a record of `verification`, because saved functions have no example."""
    if not spec.transforms or spec.verification is None:
        return False
    return spec.transforms[0].type == FunctionsOptions.type_name


def build_profile_request(spec: EnsembleSpec, transforms: tuple[TransformSpec, ...] | None = None) -> dict[str, object]:
    """Return the input of `ensemble-runtime profile-transforms`. `transforms` has the files where it finds them."""
    fields = {"transforms", "inputs", "outputs", "combination"}
    located = spec.model_copy(update={"transforms": transforms or spec.transforms})
    members = [dump_without_defaults(member, include={"name", "model", "shadow"}) for member in spec.members]
    request = {"digest": get_transform_key(spec)[0], "members": members, "itemShape": spec.objective.item_shape}
    return dump_without_defaults(located, include=fields) | request


def describe_program(spec: EnsembleSpec, member: MemberSpec, kind: DeviceKind) -> dict[str, object]:
    """Return the field `program` of a member's profiling request, if that kind of device runs the member's module."""
    if kind is not DeviceKind.GPU or member.name not in list_module_members(spec):
        return {}
    samples = {} if spec.verification is None else {"verification": dump_without_defaults(spec.verification)}
    return {"program": build_profile_request(spec) | samples}


def add_transform_stage(
    problem: Problem, spec: EnsembleSpec, profiles: ProfileTable, local_cores: int | None
) -> Problem:
    """Return the problem with an ensemble's transforms, if it has any and they have a profile; see `build_problem`.

    Raises:
        ManifestError: The objective needs the rows per item, which are unknown, or its p99 is below their own time.
    """
    profile = find_transform_profile(spec, profiles)
    if profile is None:
        return problem
    gpu_needs = find_gpu_needs(spec)
    if gpu_needs is not None:
        profile = describe_gpu_costs(profile, gpu_needs)
    has_record_workers = runs_records(spec)
    stage = _build_stage(spec, profile, local_cores, _RECORD_SECONDS if has_record_workers else _ITEM_SECONDS)
    if has_record_workers:
        stage = replace(stage, modules=frozenset(list_module_members(spec)))
        stage = _describe_record_workers(stage, spec, profile, _limit_waiting_bytes(stage, problem))
    is_in_process = stage.allows_in_place and all(device.kind is DeviceKind.CPU for device in problem.devices)
    objective = _convert_objective_to_rows(spec.objective, stage)
    folds = tuple(filter(_shares_layers, problem.folds)) if is_in_process else problem.folds
    problem = replace(problem, transform=stage, objective=objective, folds=folds)
    return problem if gpu_needs is None else add_gpu_workers(problem, spec, gpu_needs)


def _shares_layers(fold: Fold) -> bool:
    """Only such a fused group saves more than its cells cost beside the workers."""
    return any(profile.shared_time for profile in fold.profiles.values())


def allows_in_process(spec: EnsembleSpec) -> bool:
    """Return whether the workers may compute the members. For a low latency, the cells of a record run side by side."""
    limits_latency = spec.objective.goal is Goal.LATENCY or spec.objective.p99_ms is not None
    return can_run_in_process(spec) and not limits_latency and spec.devices.cpu_cores_per_device == 1


def _limit_waiting_bytes(stage: TransformStage, problem: Problem) -> int:
    """Return the memory for the workers that fill batches. A node with a large GPU has much host memory too."""
    gpu_bytes = [device.memory_bytes for device in problem.devices if device.kind is DeviceKind.GPU]
    if not stage.modules or not gpu_bytes:
        return _MAX_WAITING_BYTES
    return max(_MAX_WAITING_BYTES, int(_WAITING_SHARE * min(gpu_bytes)))


def _describe_record_workers(
    stage: TransformStage, spec: EnsembleSpec, profile: Profile, waiting_bytes: int
) -> TransformStage:
    """Return the stage of saved record functions, whose workers each have one record, and are forked if they can be."""
    options = find_functions_options(spec)
    assert options is not None and profile.transform is not None
    takes_files = any(tensor.media_types for tensor in options.inputs)
    waits_alone = options.predict or (takes_files and options.outputs is not None)
    shared_bytes = _get_shared_bytes(spec, profile)
    if shared_bytes:
        record_bytes = max(0, max(point.memory_bytes for point in profile.points) - shared_bytes)
        stage = replace(
            stage,
            shared_bytes=_WORKER_BYTES + shared_bytes,
            worker_bytes=_FORKED_WORKER_BYTES + _MEMORY_HEADROOM * record_bytes,
            idle_worker_bytes=_FORKED_WORKER_BYTES + record_bytes,
        )

    forks_for_waiting = waits_alone and bool(shared_bytes)
    waiting_workers = _MAX_WAITING_WORKERS if forks_for_waiting else IN_FLIGHT
    if is_stateful(spec) or (stage.has_fixed_workers and not forks_for_waiting):
        waiting_workers = 0
    return replace(
        stage,
        holds_worker=True,
        max_waiting_workers=min(waiting_workers, waiting_bytes // stage.worker_bytes),
        allows_in_place=allows_in_process(spec),
        shares_calls=not options.predict,
    )


def _get_shared_bytes(spec: EnsembleSpec, profile: Profile) -> int:
    """A worker that replaces one of a web app imports it again, and then shares no memory."""
    assert profile.transform is not None
    return profile.transform.shared_bytes if count_app_workers(spec) is None else 0


def _build_stage(spec: EnsembleSpec, profile: Profile, local_cores: int | None, item_seconds: float) -> TransformStage:
    transforms = spec.transforms or ()
    facts = profile.transform
    assert facts is not None
    rows = facts.rows
    if rows is None and (keeps_outputs(spec) or is_batched(transforms)):
        rows = 1.0
    objective = spec.objective
    if rows is None and (objective.rate is not None or objective.p99_ms is not None):
        raise ManifestError(
            f"spec.objective: goal {objective.goal} needs a profile of the transforms, and {facts.item}; run "
            "`ensemblectl profile --data ITEMS -o yaml`, and in a cluster apply the result"
        )

    seconds = None
    request_seconds = 0.0
    if facts.rows is not None:
        overhead = _REQUEST_SECONDS / objective.request_rows + facts.item_bytes / _BYTES_PER_SECOND
        if not is_batched(transforms):
            overhead += item_seconds
        seconds = min(point.seconds / point.batch_size for point in profile.points) + overhead
        request_seconds = overhead * objective.request_rows + min(
            point.seconds * math.ceil(objective.request_rows / point.batch_size) for point in profile.points
        )
    return TransformStage(
        name=format_transform_name(spec),
        seconds=seconds,
        rows=rows,
        cores=local_cores or 0,
        is_local=local_cores is not None,
        request_items=objective.request_rows,
        request_seconds=request_seconds,
        latency_budget=_compute_latency_budget(objective, request_seconds),
        workers=count_transform_workers(transforms, resolve_serving(spec)),
        has_fixed_workers=_has_fixed_workers(spec),
        worker_bytes=_compute_worker_bytes(spec, profile),
        idle_worker_bytes=_WORKER_BYTES + min(point.memory_bytes for point in profile.points),
        item=facts.item,
        item_bytes=facts.item_bytes,
        files=facts.files,
        budget_bytes=spec.serving.gateway_count * (get_memory_budget(transforms) or 0),
    )


def _has_fixed_workers(spec: EnsembleSpec) -> bool:
    return resolve_serving(spec).transform_workers is not None or is_stateful(spec)


def _compute_worker_bytes(spec: EnsembleSpec, profile: Profile) -> int:
    """Return the memory of one worker. It includes its items, unless all workers share a budget for them."""
    profiled_bytes = max(point.memory_bytes for point in profile.points)
    if get_memory_budget(spec.transforms or ()) is not None:
        return _WORKER_BYTES + profiled_bytes
    return _WORKER_BYTES + max(_MEMORY_HEADROOM * profiled_bytes, profiled_bytes + estimate_largest_item_bytes(spec))


def estimate_largest_item_bytes(spec: EnsembleSpec) -> int:
    """Return the memory that one worker needs for the largest item that the transforms accept."""
    total = 0
    for transform, parts in zip(spec.transforms or (), derive_signatures(spec)[1:], strict=True):
        options = transform.parse_options()
        total += options.estimate_item_bytes(parts)
        if options.estimates_later_transforms:
            break
    return total


def _compute_latency_budget(objective: Objective, request_seconds: float) -> float | None:
    """Return the transforms' part of the p99. The members keep at least half of what the transforms' time leaves."""
    if objective.p99_ms is None:
        return None
    target = objective.p99_ms / 1000
    if request_seconds >= target:
        raise ManifestError(
            f"spec.objective.p99Ms: got {objective.p99_ms:g}, but the transforms alone take "
            f"{format_number(request_seconds * 1000)} ms for a request; raise it"
        )
    wanted = max(_LATENCY_FACTOR * request_seconds, _MIN_LATENCY_SHARE * target)
    return min(wanted, (target + request_seconds) / 2)


def _convert_objective_to_rows(objective: Objective, stage: TransformStage) -> Objective:
    """Return the members' objective. A manifest with transforms counts items, and its p99 includes their time."""
    rows = stage.rows or 1
    update: dict[str, float] = {"request_rows": min(math.ceil(objective.request_rows * rows), _MAX_REQUEST_ROWS)}
    if objective.rate is not None:
        update["rate"] = objective.rate * rows
    if objective.p99_ms is not None:
        update["p99_ms"] = objective.p99_ms - 1000 * (stage.latency_budget or 0.0)
    return objective.model_copy(update=update)


def pin_transform_files(
    transforms: tuple[TransformSpec, ...] | None, digests: Mapping[str, str]
) -> tuple[TransformSpec, ...] | None:
    """Return the transforms with a digest for each file that has none. `digests` are by `format_file_key`."""
    if transforms is None or not digests:
        return transforms
    pinned = []
    for index, transform in enumerate(transforms):
        files = {
            role: file.model_copy(update={"sha256": file.sha256 or digests.get(format_file_key(index, role))})
            for role, file in (transform.files or {}).items()
        }
        pinned.append(transform.model_copy(update={"files": files or None}))
    return tuple(pinned)


def get_planned_transforms(spec: EnsembleSpec, plan: Plan) -> tuple[TransformSpec, ...] | None:
    """Return an ensemble's transforms, pinned to the files that were profiled."""
    stage = plan.open_problem.transform if spec.transforms else None
    return pin_transform_files(spec.transforms, dict(stage.files) if stage else {})


def set_transform_workers(serving: Serving, plan: Plan) -> Serving:
    """Return the serving settings with the plan's number of transform workers, if the default is too few."""
    transform = plan.transform
    if transform is None or transform.workers == transform.stage.workers:
        return serving
    return serving.model_copy(update={"transform_workers": transform.workers})
