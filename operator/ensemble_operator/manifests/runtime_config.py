"""Builds the RuntimeConfig that serves a plan."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from ensemble_operator.api.cpu_types import to_generic_type
from ensemble_operator.api.ensemble import InferenceEnsemble, MemberSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.exposure import TOKEN_FILE, configure_head_serving, configure_shard_serving
from ensemble_operator.manifests.fusion import split_groups_by_stage
from ensemble_operator.manifests.model_volumes import (
    resolve_explanation_in_pod,
    resolve_member_in_pod,
    resolve_source_in_pod,
    resolve_transforms_in_pod,
    resolve_verification_in_pod,
)
from ensemble_operator.manifests.planning_problem import apply_planned_stages
from ensemble_operator.manifests.resources import (
    PodPlan,
    get_cell_bytes,
    get_cell_limit,
    get_incremental_bytes,
    get_second_device_bytes,
)
from ensemble_operator.manifests.transforms import get_planned_transforms, set_transform_workers
from ensemble_operator.planner import Plan
from ensemble_runtime import config
from ensemble_runtime.config import Combination, DeviceKind, Listen, Member, Predictions, Remote, RuntimeConfig, Serving
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.non_finite import can_pass_non_finite
from ensemble_runtime.config.serving import MAX_DURATION_MS
from ensemble_runtime.config.transforms.apps import resolve_serving
from ensemble_runtime.config.transforms.spec import find_app_options

PORT = 8000
_TIMEOUT_FACTOR = 3
"""Unless the manifest sets a timeout, a member counts as hung after this multiple of the plan's slowest batch."""


def build_local_config(
    ensemble: InferenceEnsemble, digests: Mapping[str, str], plan: Plan, listen: Listen
) -> RuntimeConfig:
    """Build the configuration of a single runtime that serves the whole plan on this machine.

    Args:
        digests: The model digest of each member. It pins the file that was profiled.
        plan: The plan. Devices without a cell are omitted.
    """
    spec = ensemble.spec
    combination = _build_combination(ensemble, plan)
    used = {device.name: device for device, _, _ in plan.cells}
    beside = [cores for (_, name), cores in plan.problem.companions.items() if name in used]
    return RuntimeConfig(
        name=ensemble.metadata.name,
        members=tuple(to_runtime_member(member, digests[member.name]) for member in spec.members),
        inputs=spec.inputs,
        outputs=spec.outputs,
        transforms=spec.transforms,
        combination=combination,
        devices=(
            *(_add_simulated_latencies(to_runtime_device(device), plan) for device in used.values()),
            *(to_runtime_device(cores) for cores in beside),
        ),
        cells=tuple(_build_cell(*cell, plan) for cell in plan.cells),
        serving=set_transform_workers(_extend_member_timeout(resolve_serving(spec), plan), plan),
        listen=listen,
        folds=_list_fused_groups(ensemble, plan),
        shared_layers=_list_sharing_members(plan),
        predicted_rows_per_second=_get_request_rate(plan),
        verification=spec.verification,
        explanation=spec.explanation,
        in_place=plan.is_in_process or None,
    )


def build_head_config(
    ensemble: InferenceEnsemble,
    digests: Mapping[str, str],
    plan: Plan,
    part: PodPlan,
    shards: Sequence[tuple[PodPlan, str]],
) -> RuntimeConfig:
    """Build the configuration of a head pod. Its devices are slots, which the runtime resolves at startup.

    Args:
        part: This pod's part of the replica's plan.
        shards: The part and the URL of each shard.
    """
    spec, combination = ensemble.spec, _build_combination(ensemble, plan)
    stacking = spec.combination.model
    cells, remotes = [_build_cell(*cell, plan) for cell in part.cells], []
    for shard, url in shards:
        remote = Remote(name=f"remote-{shard.index}", url=url, token_file=TOKEN_FILE)
        rows = Counter[str]()  # a shard has one cell for each member, with the sum of that member's batch sizes
        for _, member, size in shard.cells:
            rows[member] += size
        cells += (config.Cell(device=remote.name, member=member, batch_size=size) for member, size in rows.items())
        remotes.append(remote)
    serving = set_transform_workers(_extend_member_timeout(resolve_serving(spec), plan), plan)
    return RuntimeConfig(
        name=ensemble.metadata.name,
        members=tuple(resolve_member_in_pod(to_runtime_member(m, digests[m.name])) for m in spec.members),
        inputs=spec.inputs,
        outputs=spec.outputs,
        transforms=resolve_transforms_in_pod(get_planned_transforms(spec, plan)),
        combination=combination.model_copy(update={"model": resolve_source_in_pod(stacking) if stacking else None}),
        devices=tuple(_build_slot(device, part, plan) for device in part.devices),
        cells=tuple(cells),
        remotes=tuple(remotes),
        serving=configure_head_serving(serving, is_app=find_app_options(spec) is not None),
        listen=_ALL_ADDRESSES,
        folds=_list_fused_groups(ensemble, plan),
        shared_layers=_list_sharing_members(plan),
        predicted_rows_per_second=_get_request_rate(plan),
        under_load_requests=_compute_under_load_requests(ensemble, plan),
        verification=resolve_verification_in_pod(spec.verification),
        explanation=resolve_explanation_in_pod(spec.explanation),
        in_place=plan.is_in_process or None,
    )


def _get_request_rate(plan: Plan) -> float | None:
    """Return the predicted throughput in the unit of requests, or None if the rows per item are unknown."""
    transform = plan.transform
    return None if transform is not None and transform.stage.rows is None else plan.throughput


def _compute_under_load_requests(ensemble: InferenceEnsemble, plan: Plan) -> int | None:
    """Return the queue length at which an autoscaled cascade starts to miss its latency target, by Little's law."""
    spec, cascade = ensemble.spec, ensemble.spec.combination.cascade
    if spec.autoscaling is None or cascade is None or cascade.under_load is None or spec.objective.p99_ms is None:
        return None
    rate = plan.end_to_end_goodput or plan.throughput
    requests = rate * spec.objective.p99_ms / 1000 / spec.objective.request_rows
    return max(1, round(requests / spec.serving.gateway_count))


def build_shard_config(
    ensemble: InferenceEnsemble, digests: Mapping[str, str], plan: Plan, part: PodPlan
) -> RuntimeConfig:
    """Build the configuration of a shard, which runs its own members and leaves quorum and combination to the head."""
    spec = ensemble.spec
    present = {name for _, name, _ in part.cells}
    members = [to_runtime_member(member, digests[member.name]) for member in spec.members if member.name in present]
    folds = _list_fused_groups(ensemble, plan)
    predictions, has_kinds = spec.combination.predictions, any(output.kind for output in spec.outputs)
    # The digests in a samples file cover the ensemble's `predictions`.
    needs_predictions = has_kinds or any(member.classes for member in members) or spec.verification is not None
    return RuntimeConfig(
        name=ensemble.metadata.name,
        members=tuple(_to_shard_member(m, None if has_kinds else predictions) for m in members),
        inputs=spec.inputs,
        outputs=spec.combination.to_member_outputs(spec.outputs),
        devices=tuple(_build_slot(device, part, plan) for device in part.devices),
        cells=tuple(_build_cell(*cell, plan) for cell in part.cells),
        shard=config.Shard(
            token_file=TOKEN_FILE,
            predictions=predictions if needs_predictions else None,
            passes_non_finite=can_pass_non_finite(spec),
        ),
        serving=configure_shard_serving(_extend_member_timeout(resolve_serving(spec), plan)).model_copy(
            update={"quorum": None, "gateways": None}
        ),
        listen=_ALL_ADDRESSES,
        folds=tuple(fold for fold in folds if fold[0] in present),
        shared_layers=_list_sharing_members(plan),
        verification=resolve_verification_in_pod(spec.verification),
    )


def to_runtime_member(member: MemberSpec, digest: str) -> Member:
    """Convert a member for the runtime and pin its digest. With `prepare`, the manifest already pins both files."""
    fields = {name: getattr(member, name) for name in Member.model_fields}
    fields["model"] = member.model.model_copy(update={"sha256": member.model.sha256 or digest})
    return Member(**fields)


def to_runtime_device(device: Device) -> config.Device:
    """Convert a device for the runtime."""
    return config.Device(
        name=device.name,
        kind=device.kind,
        type=to_generic_type(device.type),
        memory_bytes=device.memory_bytes,
        cores=device.cores,
        uuid=device.uuid,
    )


def _build_combination(ensemble: InferenceEnsemble, plan: Plan) -> Combination:
    weights = {member.name: member.weight for member in ensemble.spec.members}
    return apply_planned_stages(ensemble.spec.combination, weights, plan)


def _list_fused_groups(ensemble: InferenceEnsemble, plan: Plan) -> tuple[tuple[str, ...], ...]:
    """Return the plan's fused groups, without the members that do not run together with the others."""
    if plan.is_in_process:
        return ()
    spec = ensemble.spec
    # A running plan may have fused a member that has become a shadow since.
    deferred = {member.name for member in spec.members if member.shadow and is_stacked(spec.inputs)}
    groups = [[name for name in group if name not in deferred] for group in plan.problem.folded]
    return split_groups_by_stage(groups, _build_combination(ensemble, plan))


def _list_sharing_members(plan: Plan) -> tuple[str, ...] | None:
    if plan.is_in_process:
        return None
    return tuple(name for group in plan.shared_time for name in group) or None


def _extend_member_timeout(serving: Serving, plan: Plan) -> Serving:
    """Raise the default member timeout if a planned batch could exceed it."""
    profiles = {member.name: member.profiles for member in plan.problem.members}
    points = [profiles[member][device.type].at(size) for device, member, size in plan.cells]
    slowest = max((point.whole_seconds for point in points if point is not None), default=0)
    seconds = math.ceil(_TIMEOUT_FACTOR * slowest)
    if serving.member_timeout_ms is not None or seconds <= serving.patience:
        return serving
    return Serving.model_validate(serving.model_dump() | {"member_timeout_ms": min(seconds * 1000, MAX_DURATION_MS)})


_ALL_ADDRESSES = Listen(host="::", port=PORT)
"""All IPv4 and IPv6 addresses, because those of a pod are unknown until it runs."""


def _to_shard_member(member: Member, combined: Predictions | None) -> Member:
    """Convert a member for a shard. It keeps `predictions` only if its outputs need converting."""
    differing = None if member.predictions is combined else member.predictions
    return resolve_member_in_pod(member).model_copy(update={"shadow": False, "predictions": differing})


def _build_cell(device: Device, member: str, size: int, plan: Plan) -> config.Cell:
    """Build a cell, with a second device if its member is partitioned over a pair."""
    second = plan.second(device, member)
    counted = second is not None or device.kind is DeviceKind.GPU
    return config.Cell(
        device=device.name,
        member=member,
        batch_size=size,
        second_device=None if second is None else second.name,
        scarce_bytes=get_incremental_bytes((device, member, size), plan) if counted else None,
        limit_bytes=get_cell_limit((device, member, size), plan),
    )


def _build_slot(device: Device, part: PodPlan, plan: Plan) -> config.Device:
    """Build a device slot. A CPU slot gets the memory planned for its cells, and a GPU slot all of its own."""
    slot = to_runtime_device(device)
    if device.kind is DeviceKind.CPU:
        planned = sum(get_cell_bytes(cell, plan) for cell in part.cells if cell[0].name == device.name)
        planned += sum(get_second_device_bytes(cell, plan) for cell in part.cells if plan.second(*cell[:2]) == device)
        return slot.model_copy(update={"cores": (), "memory_bytes": max(1, planned)})
    return _add_simulated_latencies(slot, plan)


def _add_simulated_latencies(device: config.Device, plan: Plan) -> config.Device:
    """Add the latency of each member at each profiled batch size to a simulated device."""
    if device.kind is not DeviceKind.SIMULATED:
        return device
    present = {name for placed, name, _ in plan.cells if placed.name == device.name}
    points = {
        member.name: member.profiles[device.type].points for member in plan.problem.members if member.name in present
    }
    stages = {}
    for stage in ("seconds", "upload_seconds", "download_seconds"):
        seconds = {name: {p.batch_size: getattr(p, stage) for p in known} for name, known in points.items()}
        # Transfers that take no time are omitted. A device without transfers runs one batch at a time.
        if stage == "seconds" or any(any(each.values()) for each in seconds.values()):
            stages[stage] = seconds
    return device.model_copy(update=stages)
