"""Builds the objects of one replica: a ConfigMap and a pod for each of its nodes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import parse_quantity
from ensemble_operator.inventory.unpinned import is_unpinned
from ensemble_operator.inventory.usage import compute_pod_requests
from ensemble_operator.manifests import labels, model_volumes
from ensemble_operator.manifests.download_sidecar import add_download_sidecars, select_download_secrets
from ensemble_operator.manifests.exposure import mount_serving_secrets
from ensemble_operator.manifests.node_selection import avoid_gpu_nodes, spread_replicas
from ensemble_operator.manifests.objects import (
    Object,
    Owner,
    build_config_map,
    hash_json,
    make_config_map_name,
    make_pod_name,
    make_shards_name,
)
from ensemble_operator.manifests.pod import (
    CONFIG_FILE,
    CONFIG_FOLDER,
    FILE_OPTIONS,
    SAFE_TO_EVICT,
    PodTemplate,
    Workload,
    add_default_annotation,
    add_serving_settings,
    add_shard_settings,
    add_update_volume,
    build_claim_template,
    build_pod,
)
from ensemble_operator.manifests.prediction_log import add_log_destination
from ensemble_operator.manifests.resource_limits import MEMORY, ResourceLimits
from ensemble_operator.manifests.resources import (
    SLACK_BYTES,
    PodPlan,
    compute_resources,
    compute_spare_bytes,
    get_cell_bytes,
    split_plan_by_pod,
)
from ensemble_operator.manifests.revision import (
    SPEC_REVISION_LABEL,
    PodRevision,
    VersionId,
    hash_fitted_fields,
    hash_replica,
    hash_spec_revision,
    hash_version,
)
from ensemble_operator.manifests.runtime_config import PORT, build_head_config, build_shard_config, to_runtime_member
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.manifests.transforms import get_planned_transforms
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind, Member, RuntimeConfig
from ensemble_runtime.config.pins import to_versions
from ensemble_runtime.config.rollouts.updates import Update, Version
from ensemble_runtime.config.transforms.spec import find_app_options

STACKING = "stacking"


def spans_nodes(plans: Iterable[Plan]) -> bool:
    """Return whether any replica has several pods, and so needs the shards' Service and token."""
    return any(len(split_plan_by_pod(plan)) > 1 for plan in plans)


def build_replica_objects(
    ensemble: InferenceEnsemble,
    uid: str,
    copy: int,
    plan: Plan,
    digests: Mapping[str, str],
    settings: PodSettings,
    pod_revision: PodRevision | None = None,
    version: VersionId | None = None,
    collisions: int = 0,
) -> list[Object]:
    """Build the ConfigMap, the pod and, if GPUs are claimed by UUID, the claim template for each node of a replica.

    `pod_revision` and `version` default to the spec's hash, from which they differ after an in-place update.
    """
    owner = Owner.of(ensemble, uid)
    spec_version = hash_version(ensemble.spec, digests)
    pod_revision = pod_revision or PodRevision(spec_version)
    common_labels = labels.build_common_labels(owner.name)

    def name_pod(part: PodPlan) -> str:
        return make_pod_name(owner.name, hash_replica(plan, pod_revision, collisions), copy, part.index)

    has_own_node = not is_unpinned(plan.devices)
    objects = []
    for part, config in build_pod_configs(ensemble, plan, digests, name_pod):
        fetches = model_volumes.plan_fetch_steps(_list_members_to_fetch(ensemble, part, digests, plan))
        data = _build_config_files(config, fetches)
        config_hash = hash_json(data, 10)
        name, config_name = name_pod(part), make_config_map_name(owner.name, config_hash)
        objects.append(
            build_config_map(owner.metadata(config_name, common_labels | {labels.CONFIG: config_hash}), data)
        )
        claimed = _list_gpus_to_claim(part)
        if claimed:
            objects.append(build_claim_template(owner.metadata(name, common_labels), claimed, settings))

        image = settings.image(ensemble, part.devices)
        has_torch = _has_torch(image, ensemble.spec, settings)
        resources = compute_resources(part, plan, config, torch=has_torch)
        spare = _compute_update_bytes(ensemble.spec, part, plan, settings.rules, resources.memory_bytes)
        workload = Workload(
            node=_choose_node(part, plan),
            devices=part.devices,
            resources=replace(resources, memory_bytes=resources.memory_bytes + spare),
            image=image,
            command=["serve", *FILE_OPTIONS, *(["--fetched"] if fetches else []), f"{CONFIG_FOLDER}/{CONFIG_FILE}"],
            config_map=config_name,
            claims=model_volumes.list_ensemble_claims(ensemble.spec),
            fetches=fetches,
            claim_template=name if claimed else None,
            is_evictable=True,
        )
        template = build_pod(workload, ensemble.spec.placement, settings)
        spec = template.spec
        add_serving_settings(spec, config.serving, is_app=part.head and find_app_options(config) is not None)
        add_update_volume(spec)
        sibling_labels = {labels.ENSEMBLE: owner.name, labels.REVISION: pod_revision}
        _add_scheduling_hints(template, plan, sibling_labels, copy, settings)
        download_secrets = select_download_secrets(ensemble.spec, is_head=part.head)
        add_download_sidecars(spec, download_secrets, settings)
        if part.head:
            mount_serving_secrets(spec, ensemble.spec.serving)
            add_log_destination(spec, ensemble.spec.serving, settings)
        if config.remotes or config.shard:
            add_shard_settings(spec, owner.name, name)

        pod_labels = {
            **common_labels,
            labels.PLAN: plan.digest,
            labels.REVISION: pod_revision,
            SPEC_REVISION_LABEL: hash_spec_revision(ensemble.spec, digests),
            labels.COPY: str(copy),
            labels.SHARD: str(part.index),
            labels.ROLE: labels.HEAD if part.head else labels.REMOTE,
            labels.CONFIG: config_hash,
        }
        if config.serving.metrics_port is not None:
            pod_labels[labels.METRICS_PORT] = str(config.serving.metrics_port)
        cascade = config.combination.cascade
        limit = parse_quantity(spec["containers"][0]["resources"]["limits"][MEMORY])
        model_bytes = sum(get_cell_bytes(cell, plan) for cell in part.cells)
        annotations = {
            **labels.annotate_devices(part.devices, part.cells, is_pinned=has_own_node),
            **labels.annotate_stage_ratios(cascade.reached if cascade else ()),
            **labels.annotate_transform_cores(_get_transform_cores(part, plan)),
            labels.MODEL_BYTES: str(max(0, limit - resources.memory_bytes + model_bytes + SLACK_BYTES)),
            **_annotate_version(Version.of(config, version or spec_version)),
            **labels.annotate_download_secrets(download_secrets),
        }
        metadata = owner.metadata(name, pod_labels, annotations)
        objects.append(template.to_pod(metadata))
    return objects


def _build_config_files(config: RuntimeConfig, fetches: Iterable[model_volumes.FetchStep]) -> dict[str, str]:
    """Return the content of a pod's ConfigMap, by file name."""
    files = {CONFIG_FILE: config.model_dump_json(by_alias=True, exclude_defaults=True)}
    return files | {fetch.file: fetch.request for fetch in fetches}


def _list_gpus_to_claim(part: PodPlan) -> list[Device]:
    """Return the whole GPUs that a pod gets through DRA."""
    return [device for device in part.of(DeviceKind.GPU) if device.driver and device.share is None]


def _add_scheduling_hints(
    template: PodTemplate, plan: Plan, sibling_labels: labels.Labels, replica: int, settings: PodSettings
) -> None:
    """Guide kube-scheduler and node autoscalers, if the replica is one CPU pod that names no node."""
    if is_unpinned(plan.devices):
        spread_replicas(template.spec, sibling_labels, replica)
    # A pod that waits for a pool is unpinned once it is scheduled.
    if is_unpinned([replace(device, awaits=()) for device in plan.devices]):
        avoid_gpu_nodes(template.spec)
        add_default_annotation(template, SAFE_TO_EVICT, "true", settings)


def _choose_node(part: PodPlan, plan: Plan) -> str | None:
    is_simulated = part.of(DeviceKind.SIMULATED) == part.devices
    return None if is_simulated or is_unpinned(plan.devices) else part.node


def _annotate_version(version: Version) -> labels.Labels:
    annotations = labels.annotate_update(Update(current=version.without_fitted_fields()))
    return annotations | {labels.FITTED: hash_fitted_fields(version)}


def _get_transform_cores(part: PodPlan, plan: Plan) -> labels.TransformCores | None:
    transform = plan.transform
    if transform is None or not part.head:
        return None
    return labels.TransformCores(transform.cores, transform.stage.seconds, len(plan.devices))


def compute_pod_memory(
    ensemble: InferenceEnsemble, plan: Plan, digests: Mapping[str, str], settings: PodSettings
) -> dict[str, int]:
    """Render a replica's pods, and return the bytes of host memory that they request, by node.

    Raises:
        EnsembleError: The plan cannot be rendered as pods.
    """
    objects = build_replica_objects(ensemble, "", 0, plan, digests, settings)
    pods = [body for body in objects if body["kind"] == "Pod"]
    sizes: Counter[str] = Counter()
    for part, pod in zip(split_plan_by_pod(plan), pods, strict=True):
        sizes[part.node] += compute_pod_requests(pod["spec"]).get(MEMORY, 0)
    return dict(sizes)


def build_pod_configs(
    ensemble: InferenceEnsemble,
    plan: Plan,
    digests: Mapping[str, str],
    pod_name: Callable[[PodPlan], str] = lambda part: f"shard-{part.index}",
) -> list[tuple[PodPlan, RuntimeConfig]]:
    """Return each pod of a replica with its configuration, the head first."""
    head, *rest = split_plan_by_pod(plan)
    service = make_shards_name(ensemble.metadata.name)
    urls = [(part, f"http://{pod_name(part)}.{service}:{PORT}") for part in rest]
    shards = ((part, build_shard_config(ensemble, digests, plan, part)) for part in rest)
    return [(head, build_head_config(ensemble, digests, plan, head, urls)), *shards]


def _has_torch(image: str, spec: EnsembleSpec, settings: PodSettings) -> bool:
    return image in (settings.image_full, *settings.gpu_images.values()) or _declares_torch(spec)


def _declares_torch(spec: EnsembleSpec) -> bool:
    """Return whether `placement.imageVariant` has torch, or a pin has added it to that variant."""
    if spec.placement.image_variant != "onnx":
        return spec.placement.image_variant is not None
    return any("torch" in to_versions(source.trained_with or ()) for source in model_volumes.list_sources(spec))


def _compute_update_bytes(spec: EnsembleSpec, part: PodPlan, plan: Plan, limits: ResourceLimits, needed: int) -> int:
    """Return the memory to request for in-place updates, if the spec opts in and the namespace allows it."""
    if not spec.rollout.reserves_for_updates:
        return 0
    # Models that come with fitted transforms or with stored samples are usually retrained together.
    has_transform_files = any(transform.files for transform in spec.transforms or ())
    is_replaced_whole = has_transform_files or spec.verification is not None
    spare = compute_spare_bytes(part, plan, needed, is_replaced_whole=is_replaced_whole)
    allowed = min(limits.most.get(MEMORY, math.inf), limits.hard.get(MEMORY, math.inf) / max(1, spec.replicas))
    return spare if needed + spare <= allowed else 0


def _list_members_to_fetch(
    ensemble: InferenceEnsemble, part: PodPlan, digests: Mapping[str, str], plan: Plan
) -> list[Member]:
    """Return the members whose files a pod loads. Simulated devices load none."""
    loaded = {name for device, name, _ in part.cells if device.kind is not DeviceKind.SIMULATED}
    found = [to_runtime_member(m, digests[m.name]) for m in ensemble.spec.members if m.name in loaded]
    stacking = ensemble.spec.combination.model if part.head else None
    if loaded:
        found += model_volumes.list_samples_to_fetch(ensemble.spec)
    if part.head:
        found += model_volumes.list_background_to_fetch(ensemble.spec)
        found += model_volumes.list_transform_files_to_fetch(get_planned_transforms(ensemble.spec, plan))
    return found + ([Member(name=STACKING, model=stacking)] if stacking else [])
