"""Builds the objects of one replica: a ConfigMap and a pod for each of its nodes."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.inventory.node import parse_quantity
from ensemble_operator.manifests import labels, model_volumes
from ensemble_operator.manifests.exposure import mount_serving_secrets
from ensemble_operator.manifests.model_volumes import CACHE
from ensemble_operator.manifests.objects import (
    Object,
    Owner,
    build_config_map,
    hash_config_data,
    make_config_map_name,
    make_pod_name,
    make_shards_name,
)
from ensemble_operator.manifests.pod import (
    CONFIG_FILE,
    CONFIG_FOLDER,
    DISPOSABLE_VOLUMES,
    TERMINATION_LOG,
    add_serving_settings,
    add_shard_settings,
    add_update_volume,
    build_claim_template,
    build_pod_spec,
)
from ensemble_operator.manifests.prediction_log import add_log_destination
from ensemble_operator.manifests.resource_limits import MEMORY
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
    hash_pod_revision,
    hash_replica,
    hash_spec_revision,
)
from ensemble_operator.manifests.runtime_config import (
    PORT,
    RemotePart,
    build_head_config,
    build_shard_config,
    to_runtime_member,
)
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import DeviceKind, Member, RuntimeConfig
from ensemble_runtime.config.updates import Update, Version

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
    revision: str | None = None,
    version: str = "",
) -> list[Object]:
    """Build the ConfigMap, the pod and, if GPUs are claimed by UUID, the claim template for each node of a replica.

    `revision` and `version` default to the spec's hash, from which they differ after an in-place update.
    """
    owner, own = Owner.of(ensemble, uid), hash_pod_revision(ensemble.spec, digests)
    revision = revision or own
    identity = revision, version or own, hash_replica(plan, revision)
    return _ReplicaBuilder(ensemble, owner, copy, plan, digests, settings, *identity).objects()


def compute_gpu_pod_memory(ensemble: InferenceEnsemble, plan: Plan, digests: Mapping[str, str]) -> dict[str, int]:
    """Return the bytes of host memory that a replica's GPU pods request, by node.

    Raises:
        EnsembleError: The plan cannot be rendered as pods.
    """
    stated = ensemble.spec.placement.resources.requests.get("memory")
    return {
        part.node: parse_quantity(stated) if stated else compute_resources(part, plan, config, torch=True).memory_bytes
        for part, config in build_pod_configs(ensemble, plan, digests)
        if part.of(DeviceKind.GPU)
    }


def build_pod_configs(
    ensemble: InferenceEnsemble,
    plan: Plan,
    digests: Mapping[str, str],
    pod_name: Callable[[PodPlan], str] = lambda part: f"shard-{part.index}",
) -> list[tuple[PodPlan, RuntimeConfig]]:
    """Return each pod of a replica with its configuration, the head first."""
    head, *rest = split_plan_by_pod(plan)
    service = make_shards_name(ensemble.metadata.name)
    others = [RemotePart(part, f"http://{pod_name(part)}.{service}:{PORT}") for part in rest]
    shards = ((part, build_shard_config(ensemble, digests, plan, part)) for part in rest)
    return [(head, build_head_config(ensemble, digests, plan, head, others)), *shards]


@dataclass(frozen=True, slots=True)
class _ReplicaBuilder:
    """Builds the objects of one replica."""

    ensemble: InferenceEnsemble
    owner: Owner
    index: int
    plan: Plan
    digests: Mapping[str, str]
    settings: PodSettings
    revision: str
    version: str
    hash: str

    def objects(self) -> list[Object]:
        configs = build_pod_configs(self.ensemble, self.plan, self.digests, self.pod_name)
        return [body for part, config in configs for body in self._build_pod_objects(part, config)]

    def pod_name(self, part: PodPlan) -> str:
        return make_pod_name(self.owner.name, self.hash, self.index, part.index)

    def _build_pod_objects(self, part: PodPlan, config: RuntimeConfig) -> list[Object]:
        """Build the ConfigMap, the claim template and the pod for one node."""
        fetches = model_volumes.plan_fetch_steps(_list_members_to_fetch(self.ensemble, part, self.digests))
        data = {CONFIG_FILE: config.model_dump_json(by_alias=True, exclude_defaults=True)}
        data |= {fetch.file: json.dumps(fetch.document()) for fetch in fetches}
        hash_ = hash_config_data(data)
        name, config_name = self.pod_name(part), make_config_map_name(self.owner.name, hash_)
        single = [device for device in part.of(DeviceKind.GPU) if device.driver and device.share is None]
        image = self.settings.image(self.ensemble, part.devices)
        has_torch = image in (self.settings.image_full, *self.settings.gpu_images.values())
        resources = compute_resources(part, self.plan, config, torch=has_torch)
        spare = self._compute_spare_bytes(part, resources.memory_bytes)
        spec = build_pod_spec(
            node=_get_target_node(part),
            devices=part.devices,
            resources=replace(resources, memory_bytes=resources.memory_bytes + spare),
            image=image,
            command=["serve", *_FILE_OPTIONS, *(["--fetched"] if fetches else []), f"{CONFIG_FOLDER}/{CONFIG_FILE}"],
            config_map=config_name,
            placement=self.ensemble.spec.placement,
            settings=self.settings,
            claims=model_volumes.list_ensemble_claims(self.ensemble.spec),
            fetches=fetches,
            claim_template=name if single else None,
        )
        spec = add_update_volume(add_serving_settings(spec, config.serving))
        if part.head:
            spec = mount_serving_secrets(spec, self.ensemble.spec.serving)
            spec = add_log_destination(spec, self.ensemble.spec.serving)
        if config.remotes or config.shard:
            spec = add_shard_settings(spec, self.owner.name, name)
        cascade = config.combination.cascade
        notes = labels.annotate_devices(part.devices, part.cells) | labels.annotate_stage_ratios(
            cascade.reached if cascade else ()
        )
        limit = parse_quantity(spec["containers"][0]["resources"]["limits"][MEMORY])
        models = sum(get_cell_bytes(cell, self.plan) for cell in part.cells)
        notes[labels.MODEL_BYTES] = str(max(0, limit - resources.memory_bytes + models + SLACK_BYTES))
        notes |= labels.annotate_update(Update(current=Version.of(config, self.version)))
        plain = labels.build_common_labels(self.owner.name)
        given = self.ensemble.spec.placement
        marks = {
            **given.labels,
            **plain,
            **self._build_labels(part, hash_),
            **labels.label_metrics_port(config.serving.metrics_port),
        }
        metadata = self.owner.metadata(
            name, marks, {**DISPOSABLE_VOLUMES, **given.annotations, **notes, labels.MOVABLE: "true"}
        )
        claim = [build_claim_template(self.owner.metadata(name, plain), single, self.settings)] if single else []
        return [
            build_config_map(self.owner.metadata(config_name, plain | {labels.CONFIG: hash_}), data),
            *claim,
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec},
        ]

    def _compute_spare_bytes(self, part: PodPlan, needed: int) -> int:
        """Return the memory to request for in-place updates, if the spec opts in and the namespace allows it."""
        spec = self.ensemble.spec
        if not (spec.rollout.in_place or (spec.rollout.in_place is None and spec.rollout.analysis)):
            return 0
        spare, rules = compute_spare_bytes(part, self.plan), self.settings.rules
        allowed = min(rules.most.get(MEMORY, math.inf), rules.hard.get(MEMORY, math.inf) / max(1, spec.replicas))
        return spare if needed + spare <= allowed else 0

    def _build_labels(self, part: PodPlan, config_hash: str) -> labels.Labels:
        return {
            labels.PLAN: self.plan.digest,
            labels.REVISION: self.revision,
            SPEC_REVISION_LABEL: hash_spec_revision(self.ensemble.spec, self.digests),
            labels.COPY: str(self.index),
            labels.SHARD: str(part.index),
            labels.ROLE: labels.HEAD if part.head else labels.REMOTE,
            labels.CONFIG: config_hash,
        }


_FILE_OPTIONS = ("--cache", CACHE, "--termination-message", TERMINATION_LOG)


def _get_target_node(part: PodPlan) -> str | None:
    """Return the node that the plan names, or None for simulated devices."""
    real = any(device.kind is not DeviceKind.SIMULATED for device in part.devices)
    return part.node if real else None


def _list_members_to_fetch(ensemble: InferenceEnsemble, part: PodPlan, digests: Mapping[str, str]) -> list[Member]:
    """Return the members whose files a pod loads. Simulated devices load none."""
    loaded = {name for device, name, _ in part.cells if device.kind is not DeviceKind.SIMULATED}
    found = [to_runtime_member(m, digests[m.name]) for m in ensemble.spec.members if m.name in loaded]
    stacking = ensemble.spec.combination.model if part.head else None
    return found + ([Member(name=STACKING, model=stacking)] if stacking else [])
