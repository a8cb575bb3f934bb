"""Builds the pod that profiles an ensemble's transforms."""

from __future__ import annotations

import json

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.placement import Spot
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels, model_volumes
from ensemble_operator.manifests.objects import (
    Object,
    Owner,
    build_config_map,
    dump_without_defaults,
    hash_json,
    make_profiling_name,
)
from ensemble_operator.manifests.pod import CONFIG_FOLDER, FILE_OPTIONS, Workload, build_pod
from ensemble_operator.manifests.profiling import DEADLINE_SECONDS, PINS_FILE, REQUEST_FILE
from ensemble_operator.manifests.resources import MIB, PROCESSES_BYTES, Resources
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.manifests.transforms import build_profile_request, get_transform_key, is_profiled_on_samples
from ensemble_runtime.config import DeviceKind

PROFILER_RESOURCES = Resources(500, PROCESSES_BYTES, 64 * MIB, gpus=(), exclusive=False, memory_limited=False)
"""The pod measures CPU time, so it needs no core of its own. Its memory need is what it finds out."""


def make_transform_pod_name(spec: EnsembleSpec) -> str:
    """Return the name of the profiling pod. Ensembles share it only if all that can make it fail is equal."""
    fields = {"transforms", "inputs", "outputs", "placement"}
    if is_profiled_on_samples(spec):
        fields.add("verification")
    terms = hash_json(dump_without_defaults(spec, include=fields), 8)
    return make_profiling_name(get_transform_key(spec), terms)


def build_transform_profiling_objects(
    ensemble: InferenceEnsemble, uid: str, settings: PodSettings, *, needs_gpu_node: bool = False
) -> list[Object]:
    """Build the ConfigMap with the request, and the pod. It holds no device, so kube-scheduler chooses its node."""
    spec = ensemble.spec
    owner = Owner.of(ensemble, uid)
    name = make_transform_pod_name(spec)
    files = model_volumes.list_transform_files_to_fetch(spec.transforms)
    samples = None
    if is_profiled_on_samples(spec):
        files += model_volumes.list_samples_to_fetch(spec)
        samples = model_volumes.resolve_verification_in_pod(spec.verification)
    sources = [file.model for file in files]
    # Without a Secret, the container downloads the files itself.
    is_private = any(source.secret_name for source in sources)
    fetches = model_volumes.plan_fetch_steps(files if is_private else [], unpinned=True)
    options = [*FILE_OPTIONS, *(["--pins", PINS_FILE] if fetches else [])]
    any_cpu = [Device("", "", DeviceKind.CPU, "", 0)]
    workload = Workload(
        node=None,
        devices=any_cpu,
        resources=PROFILER_RESOURCES,
        image=settings.image(ensemble, any_cpu),
        command=["profile-transforms", *options, f"{CONFIG_FOLDER}/{REQUEST_FILE}"],
        config_map=name,
        claims=model_volumes.list_claims(sources),
        fetches=fetches,
        pins=PINS_FILE,
        tolerates_gpu_nodes=needs_gpu_node,
    )
    placement = spec.placement
    if placement.spot is Spot.ONLY:  # the nodes of a declared spot pool may have no label that kube-scheduler could use
        placement = placement.model_copy(update={"spot": Spot.ALLOWED})
    template = build_pod(workload, placement, settings)
    template.spec.update(restartPolicy="Never", activeDeadlineSeconds=DEADLINE_SECONDS)

    request = build_profile_request(spec, model_volumes.resolve_transforms_in_pod(spec.transforms))
    if samples is not None:
        request["verification"] = dump_without_defaults(samples)
    data = {REQUEST_FILE: json.dumps(request)} | {fetch.file: fetch.request for fetch in fetches}
    common_labels = labels.build_common_labels(owner.name, labels.PROFILER)
    annotations = labels.annotate_devices([], [])
    annotations[labels.ROW_BYTES] = str(spec.row_bytes)
    metadata = owner.metadata(name, common_labels, annotations)
    return [
        build_config_map(owner.metadata(name, common_labels), data),
        template.to_pod(metadata),
    ]
