"""Builds the Indexed Job that scores a dataset. Each pod runs `ensemblectl score` on its shard of the work units.

The Job is self-contained: the manifest and its profiles are pod annotations, which the downward API mounts as files.
Its pods are not managed by the operator. They request or claim their devices as any other workload does.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import yaml

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.manifests import model_volumes as volumes
from ensemble_operator.manifests.labels import COMPONENT, CONFIG, GROUP
from ensemble_operator.manifests.objects import Object, dump_without_defaults, hash_json
from ensemble_operator.manifests.pod import CONFIG_FOLDER, Workload, build_pod
from ensemble_operator.manifests.resources import MIB, Resources
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config import DeviceKind, Member
from ensemble_runtime.errors import ManifestError

_MANIFEST_FILE = "ensemble.yaml"
_MAX_ANNOTATION_BYTES = 250_000
_RETRIES = 4
_PERMANENT_EXIT_CODES = (2, 65, 67, 68)
"""Invalid usage, manifest, data or model. A retry would fail in the same way."""


@dataclass(frozen=True)
class JobOptions:
    """The size and scheduling of a scoring Job; see `ensemblectl score --help`."""

    parallelism: int = 1
    cores: int | None = None
    gpus: int | None = None
    memory_mib: int | None = None
    queue: str | None = None
    priority_class: str | None = None
    secret: str | None = None
    image: str | None = None
    device_class: str | None = None
    """The DeviceClass from which the pods claim their GPUs. With None, they request `nvidia.com/gpu`."""


def build_scoring_job(
    ensemble: InferenceEnsemble,
    profiles: Sequence[ModelProfile],
    data: Sequence[str],
    out: str,
    arguments: Sequence[str],
    options: JobOptions,
    settings: PodSettings,
) -> Object:
    """Build the Job, without a namespace. Its name depends only on the ensemble's name and on `out`.

    Raises:
        ManifestError: The pods could not reach a model or the data, or the manifest is too large.
    """
    spec, placement = ensemble.spec, ensemble.spec.placement
    _check_locations(spec, data, out)
    gpus = count_job_gpus(spec, options)
    template = build_job_claim_template(spec, options)
    requested_gpus = ((GPU, gpus),) if gpus and template is None else ()
    cores = options.cores or max(2, spec.devices.cpu_cores_per_device, 4 * gpus)
    memory = (options.memory_mib or 2048 * (1 + cores)) * MIB
    devices = [Device("", "", DeviceKind.GPU if gpus else DeviceKind.CPU, "", 0)]
    stacking = [Member(name="combination", model=spec.combination.model)] if spec.combination.model else []
    others = [
        *volumes.list_samples_to_fetch(spec),
        *volumes.list_background_to_fetch(spec),
        *volumes.list_transform_files_to_fetch(spec.transforms),
    ]
    fetches = volumes.plan_fetch_steps(
        [*(Member(name=m.name, model=x) for m in spec.members for x in m.sources), *stacking, *others]
    )
    claims = sorted({*volumes.list_ensemble_claims(spec), *filter(None, map(volumes.get_claim, (*data, out)))})
    other_resources = {
        side: {name: amount for name, amount in given.items() if name not in ("cpu", "memory")}
        for side, given in placement.resources
    }
    # The priority of the serving pods would let scoring pods preempt other ensembles.
    own = {
        "priority_class_name": options.priority_class,
        "resources": placement.resources.model_copy(update=other_resources),
    }
    workload = Workload(
        node=None,
        devices=devices,
        resources=Resources(1000 * cores, memory, memory, requested_gpus, exclusive=True),
        image=options.image or settings.image(ensemble, devices),
        command=[],
        config_map="",
        claims=tuple(claims),
        fetches=fetches,
        claim_template=template["metadata"]["name"] if template else None,
        is_evictable=True,
    )
    pod_template = build_pod(workload, placement.model_copy(update=own), settings)
    pod = pod_template.spec
    files = {_MANIFEST_FILE: _dump_manifest(ensemble, profiles)} | {x.file: x.request for x in fetches}
    if (size := sum(len(text.encode()) for text in files.values())) > _MAX_ANNOTATION_BYTES:
        raise ManifestError(
            f"the manifest and its profiles have {size:,} bytes, expected at most {_MAX_ANNOTATION_BYTES:,}; pin the "
            "models with `sha256`, and remove `examples` or `classes`"
        )
    items = [{"path": file, "fieldRef": {"fieldPath": f"metadata.annotations['{GROUP}/{file}']"}} for file in files]
    pod["volumes"][0] = {"name": "config", "downwardAPI": {"items": items}}
    locations = [*(f"--data={volumes.resolve_uri_in_pod(x)}" for x in data), f"--out={volumes.resolve_uri_in_pod(out)}"]
    _configure_container(pod, [*locations, *arguments], options)
    if claim := volumes.get_claim(out):
        name = f"claim-{claims.index(claim)}"
        next(x for x in pod["volumes"] if x["name"] == name)["persistentVolumeClaim"]["readOnly"] = False
        next(x for x in pod["containers"][0]["volumeMounts"] if x["name"] == name)["readOnly"] = False
    pod["restartPolicy"] = "Never"
    labels = {
        "app.kubernetes.io/name": "ensemble-runtime",
        "app.kubernetes.io/instance": ensemble.metadata.name,
        "app.kubernetes.io/part-of": "ensembles",
        COMPONENT: "scoring",
    }
    inherited = _omit_queue_labels(pod_template.labels)
    annotations = pod_template.annotations | {f"{GROUP}/{file}": text for file, text in files.items()}
    job = {
        "completionMode": "Indexed",
        "completions": options.parallelism,
        "parallelism": options.parallelism,
        "backoffLimitPerIndex": _RETRIES,
        "podFailurePolicy": {
            "rules": [
                {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
                {"action": "FailJob", "onExitCodes": {"operator": "In", "values": list(_PERMANENT_EXIT_CODES)}},
            ]
        },
        **({"suspend": True} if options.queue else {}),
        "template": {"metadata": {"labels": inherited | labels, "annotations": annotations}, "spec": pod},
    }
    metadata = {
        "name": f"score-{ensemble.metadata.name[:36].rstrip('-')}-{hash_json(out.rstrip('/'), 8)}",
        "labels": labels | ({"kueue.x-k8s.io/queue-name": options.queue} if options.queue else {}),
        "annotations": {CONFIG: hash_json([_dump_manifest(ensemble, ()), pod, options.queue], 16)},
    }
    body = {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": job}
    _add_common_metadata(body, ensemble.spec, settings)
    return body


def _add_common_metadata(body: Object, spec: EnsembleSpec, settings: PodSettings) -> None:
    for common in filter(None, (spec.common_metadata, settings.defaults)):
        # Only `--queue` decides whether a Job waits in a queue.
        common_labels = _omit_queue_labels(common.labels or {})
        for target in (body, body["spec"]["template"]):
            target["metadata"] = common.model_copy(update={"labels": common_labels}).add_to(target["metadata"])


def _omit_queue_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in labels.items() if not key.startswith("kueue.x-k8s.io/")}


def count_job_gpus(spec: EnsembleSpec, options: JobOptions) -> int:
    """Return the number of GPUs of each pod.

    Raises:
        ManifestError: The option contradicts the manifest.
    """
    kinds = (spec.devices.effective_kinds, *(member.device_kinds for member in spec.members))
    needs_gpu = any(not {DeviceKind.CPU, DeviceKind.SIMULATED} & {*kinds[0]} & {*allowed} for allowed in kinds)
    gpus = int(needs_gpu) if options.gpus is None else options.gpus
    if (needs_gpu and not gpus) or (gpus and DeviceKind.GPU not in kinds[0]):
        raise ManifestError(f"--gpus: got {gpus}, which contradicts `devices.kinds` or a member's `deviceKinds`")
    return gpus


def build_job_claim_template(spec: EnsembleSpec, options: JobOptions) -> Object | None:
    """Build the ResourceClaimTemplate of the pods, if they use DRA. All Jobs that claim the same GPUs share it.

    Raises:
        ManifestError: The options contradict each other or the manifest.
    """
    if options.device_class is None:
        return None
    gpus = count_job_gpus(spec, options)
    if not gpus:
        raise ManifestError(f"--device-class: got '{options.device_class}', but the pods have no GPU; add --gpus")
    request = {"name": "gpus", "exactly": {"deviceClassName": options.device_class, "count": gpus}}
    labels = {"app.kubernetes.io/part-of": "ensembles", COMPONENT: "scoring"}
    return {
        "apiVersion": "resource.k8s.io/v1",
        "kind": "ResourceClaimTemplate",
        "metadata": {"name": f"score-gpus-{hash_json(request, 8)}", "labels": labels},
        "spec": {"spec": {"devices": {"requests": [request]}}},
    }


def _check_locations(spec: EnsembleSpec, data: Sequence[str], out: str) -> None:
    for option, uri in (*(("--data", uri) for uri in data), ("--out", out)):
        if "://" not in uri or uri.startswith("file://") or volumes.get_claim(uri) == "":
            raise ManifestError(
                f"{option}: got '{uri}', which pods cannot reach; expected pvc://CLAIM/path or s3://..."
            )
    for source in volumes.list_sources(spec):
        if source.uri.startswith("file://") and not (spec.placement.image or spec.placement.volumes):
            raise ManifestError(f"model {source.uri}: pods cannot read local files; use pvc://, oci:// or s3://")
        if source.secret_name and source.sha256 is None:
            raise ManifestError(f"`sha256`: missing for a model with `secretName: {source.secret_name}`; add it")


def _dump_manifest(ensemble: InferenceEnsemble, profiles: Sequence[ModelProfile]) -> str:
    """Serialize the ensemble as the pod sees it, followed by the profiles."""
    located = ensemble.spec
    if located.transforms:
        located = located.model_copy(update={"transforms": volumes.resolve_transforms_in_pod(located.transforms)})
    spec = located.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude_none=True)
    spec.pop("placement", None)
    for secret in ("tls", "apiKeys"):
        spec.get("serving", {}).pop(secret, None)
    for owner in (*spec["members"], spec.get("combination", {}), spec.get("explanation", {}), spec):
        for source in filter(None, map(owner.get, ("model", "prepare", "verification", "background"))):
            source["uri"] = volumes.resolve_uri_in_pod(source["uri"])
            source.pop("secretName", None)
    sources: list[InferenceEnsemble | ModelProfile] = [ensemble, *profiles]
    specs = [spec, *(dump_without_defaults(x.spec) for x in profiles)]
    documents = [
        {"apiVersion": x.api_version, "kind": x.kind, "metadata": {"name": x.metadata.name}, "spec": dumped}
        for x, dumped in zip(sources, specs, strict=True)
    ]
    return yaml.safe_dump_all(documents, default_flow_style=None, sort_keys=False, width=120)


def _configure_container(pod: Object, arguments: Sequence[str], options: JobOptions) -> None:
    (container,) = pod["containers"]
    shard = f"--shard=$(JOB_COMPLETION_INDEX)/{options.parallelism}"
    escaped = (argument.replace("$", "$$") for argument in arguments)  # the kubelet expands $(NAME)
    container["command"] = ["ensemblectl", "score", f"{CONFIG_FOLDER}/{_MANIFEST_FILE}", shard, *escaped]
    if options.secret:
        container["envFrom"] = [{"secretRef": {"name": options.secret}}]
    # ensemblectl finds the models in $XDG_CACHE_HOME/ensembles/models, and writes to both of its parents.
    home = volumes.CACHE.removesuffix("/ensembles")
    container["env"].append({"name": "XDG_CACHE_HOME", "value": home})
    container["volumeMounts"] = [
        *(mount for mount in container["volumeMounts"] if mount["mountPath"] != volumes.CACHE),
        *({"name": "tmp", "mountPath": path} for path in (home, volumes.CACHE)),
        {"name": "cache", "mountPath": f"{volumes.CACHE}/models"},
    ]
    pod["shareProcessNamespace"] = True  # as PID 1, ensemblectl would ignore SIGTERM
