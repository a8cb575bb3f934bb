"""Builds pods, and the ResourceClaims and templates of pods that claim specific GPUs.

Every pod comes from `build_pod`, and every container from `build_container`. Only they apply `spec.placement` and the
installation's settings, so that no kind of pod can miss one.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from ensemble_operator.api.placement import Placement
from ensemble_operator.api.pod_fields import USER_VOLUME_PREFIX, Volume
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import parse_resource_list
from ensemble_operator.inventory.usage import CONTAINER, MANAGED_BY, MANAGER, SHARED_GPU
from ensemble_operator.manifests import labels
from ensemble_operator.manifests import model_volumes as models
from ensemble_operator.manifests.container import build_container
from ensemble_operator.manifests.exposure import TOKEN_FOLDER
from ensemble_operator.manifests.model_volumes import CACHE, FetchStep
from ensemble_operator.manifests.node_selection import build_node_selection, build_tolerations
from ensemble_operator.manifests.objects import (
    Object,
    add_volume,
    dump_without_defaults,
    hash_json,
    make_shards_name,
    make_token_name,
    mount_secret,
)
from ensemble_operator.manifests.resources import Resources, format_memory
from ensemble_operator.manifests.runtime_config import PORT
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config import DeviceKind, Serving
from ensemble_runtime.config.rollouts.shared_decisions import DECISIONS_VARIABLE
from ensemble_runtime.config.rollouts.updates import UPDATE_FILE_VARIABLE
from ensemble_runtime.config.serving import EXIT_SECONDS
from ensemble_runtime.errors import ManifestError

CONFIG_FOLDER = "/etc/ensemble"
CONFIG_FILE = "config.json"
_UPDATE_FOLDER, _UPDATE_FILE = "/etc/ensemble-update", "update.json"
UPDATE_PATH = f"{_UPDATE_FOLDER}/{_UPDATE_FILE}"
TERMINATION_LOG = "/dev/termination-log"
FILE_OPTIONS = ("--cache", CACHE, "--termination-message", TERMINATION_LOG)
"""The arguments of `ensemble-runtime` that name the files of every serving or profiling pod."""
PRE_STOP_SECONDS = 5
"""The time for endpoint updates to propagate, after which a terminating pod gets no new requests."""
_PRE_STOP_COMMAND = f"kill -s USR1 1; sleep {PRE_STOP_SECONDS}"
"""The signal makes each response close its connection, so that clients do not reuse one that is about to close."""
_SLACK_SECONDS = 5
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"
"""Without this annotation, Cluster Autoscaler evicts no pod whose controller is a custom resource."""
_DO_NOT_DISRUPT = "karpenter.sh/do-not-disrupt"
_DISPOSABLE_VOLUMES = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
"""The annotation that tells Cluster Autoscaler that the pod's emptyDir volumes hold nothing worth keeping."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What distinguishes one serving, profiling or scoring pod from the other pods of its ensemble."""

    node: str | None
    """The node that the plan names, or None to let kube-scheduler choose."""
    devices: Sequence[Device]
    resources: Resources
    image: str
    """The image of all containers."""
    command: Sequence[str]
    """The arguments of `ensemble-runtime`."""
    config_map: str
    """The ConfigMap to mount at CONFIG_FOLDER."""
    claims: tuple[str, ...] = ()
    """The PersistentVolumeClaims that hold models."""
    fetches: Sequence[FetchStep] = ()
    """The downloads of the init containers."""
    pins: str | None = None
    """The file in which the init containers record the digests of their downloads."""
    claim_template: str | None = None
    """The ResourceClaimTemplate for GPUs that are claimed by UUID."""
    is_evictable: bool = False
    """Whether Cluster Autoscaler may evict the pod despite its emptyDir volumes."""
    tolerates_gpu_nodes: bool = False
    """Whether the pod may run on tainted GPU nodes even without a GPU."""

    @property
    def has_gpus(self) -> bool:
        """Whether any device is a GPU."""
        return any(device.kind is DeviceKind.GPU for device in self.devices)


@dataclass(frozen=True, slots=True)
class PodTemplate:
    """The result of `build_pod`. Callers add to it what only their kind of pod needs."""

    spec: Object
    labels: dict[str, str]
    annotations: dict[str, str]

    def to_pod(self, metadata: Object) -> Object:
        """Return the Pod. The labels and annotations in `metadata` are added to those of the template."""
        merged = {
            "labels": self.labels | metadata["labels"],
            "annotations": self.annotations | metadata["annotations"],
        }
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata | merged, "spec": self.spec}


def build_pod(workload: Workload, placement: Placement, settings: PodSettings) -> PodTemplate:
    """Build a pod with the ensemble's placement and the installation's settings."""
    placement = settings.defaults.apply(placement, has_gpus=workload.has_gpus)
    main = _build_main_container(workload, placement, settings)
    user = settings.user
    spec: Object = {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            **({} if user is None else {"runAsUser": user, "runAsGroup": user, "fsGroup": user}),
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "tolerations": build_tolerations(placement, on_gpu_nodes=workload.has_gpus or workload.tolerates_gpu_nodes),
        "containers": [main],
        "volumes": _build_volumes(workload, settings),
        **build_node_selection(workload.node, workload.devices, placement, settings.platforms),
    }
    if claim := _find_gpu_claim(workload):
        spec["resourceClaims"] = [{"name": "gpus", **claim}]
        main["resources"]["claims"] = [{"name": "gpus"}]
    if workload.fetches:
        spec["initContainers"] = _build_fetch_containers(workload, placement, settings)
    spec |= _collect_placement_fields(placement, settings)
    _add_user_settings(spec, placement)
    template = PodTemplate(spec, dict(placement.labels), dict(placement.annotations))
    if workload.is_evictable:
        add_default_annotation(template, _DISPOSABLE_VOLUMES, _list_disposable_volumes(placement), settings)
    return template


def add_default_annotation(template: PodTemplate, key: str, value: str, settings: PodSettings) -> None:
    """Annotate a pod, unless its placement or the common annotations, which are added later, have the key."""
    if key not in (settings.defaults.annotations or {}):
        template.annotations.setdefault(key, value)


def is_protected(annotations: Mapping[str, str]) -> bool:
    """Return whether these annotations keep a node autoscaler, and so the operator too, from moving a pod."""
    return annotations.get(SAFE_TO_EVICT) == "false" or annotations.get(_DO_NOT_DISRUPT) == "true"


def _add_user_settings(spec: Object, placement: Placement) -> None:
    """Add the placement's variables and volumes, except to containers with a Secret, which they could redirect."""
    mounts = []
    for volume in placement.volumes or ():
        reference = _add_user_volume(spec["volumes"], volume)
        stated = (mount for mount in placement.volume_mounts or () if mount.name == volume.name)
        mounts += [dump_without_defaults(mount) | reference for mount in stated]
    for container in (*spec["containers"], *spec.get("initContainers", ())):
        if "envFrom" in container:
            continue
        # `$(NAME)` expands only earlier variables, so a value cannot quote the proxy's password.
        container["env"] = [*map(dump_without_defaults, placement.env or ()), *container["env"]]
        container["volumeMounts"] += map(dict, mounts)


def _add_user_volume(volumes: list[Object], volume: Volume) -> Object:
    """Add a volume of the placement to those of a pod, and return the fields that its mounts need."""
    name = USER_VOLUME_PREFIX + volume.name
    if volume.csi is not None:
        volumes.append({"name": name, "csi": {"readOnly": True} | dump_without_defaults(volume.csi)})
        # A driver may ignore the volume's own flag.
        return {"name": name} if volume.csi.is_writable else {"name": name, "readOnly": True}
    if volume.persistent_volume_claim is None:
        volumes.append(dump_without_defaults(volume) | {"name": name})
        return {"name": name}
    claim = volume.persistent_volume_claim.claim_name
    is_writable = volume.persistent_volume_claim.is_writable
    access = {} if is_writable else {"readOnly": True}
    for existing in volumes:  # the kubelet cannot mount a claim that a pod lists twice
        if existing.get("persistentVolumeClaim", {}).get("claimName") != claim:
            continue
        if is_writable:
            raise ManifestError(
                f"spec.placement.volumes: claim '{claim}' holds models or is listed twice; write to another claim"
            )
        return {"name": existing["name"], "readOnly": True}
    volumes.append({"name": name, "persistentVolumeClaim": {"claimName": claim, **access}})
    return {"name": name, **access}


def _list_disposable_volumes(placement: Placement) -> str:
    scratch = [USER_VOLUME_PREFIX + volume.name for volume in placement.volumes or () if volume.empty_dir is not None]
    return ",".join(["tmp", "shm", "cache", *scratch])


def _build_main_container(workload: Workload, placement: Placement, settings: PodSettings) -> Object:
    return build_container(
        CONTAINER,
        ["--log-level", settings.log_level, *workload.command],
        settings,
        image=workload.image,
        resources=_override_resources(workload.resources.container(settings.rules), placement),
        mounts=_build_mounts(workload),
        has_gpus=workload.has_gpus,
    )


def _build_fetch_containers(workload: Workload, placement: Placement, settings: PodSettings) -> list[Object]:
    options = ["--cache", CACHE]
    if settings.model_cache_mib:
        options += ["--cache-mib", str(settings.model_cache_mib)]
    if workload.pins:
        options += ["--pins", workload.pins]
    resources = replace(workload.resources, gpus=())
    return [
        build_container(
            f"fetch-{i}",
            ["fetch", *options, f"{CONFIG_FOLDER}/{fetch.file}"],
            settings,
            image=workload.image,
            resources=_override_resources(resources.container(settings.rules), placement),
            mounts=_build_mounts(workload),
            secret=fetch.secret,
        )
        for i, fetch in enumerate(workload.fetches)
    ]


def _build_volumes(workload: Workload, settings: PodSettings) -> list[Object]:
    cache_claim = settings.model_cache_claim
    cache = {"emptyDir": {}} if cache_claim is None else {"persistentVolumeClaim": {"claimName": cache_claim}}
    shm = {"medium": "Memory", "sizeLimit": format_memory(workload.resources.shared_memory_bytes)}
    return [
        {"name": "config", "configMap": {"name": workload.config_map}},
        {"name": "tmp", "emptyDir": {}},
        {"name": "shm", "emptyDir": shm},
        {"name": "cache", **cache},
        *models.build_claim_volumes(workload.claims),
    ]


def _build_mounts(workload: Workload) -> list[Object]:
    return [
        {"name": "config", "mountPath": CONFIG_FOLDER, "readOnly": True},
        {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108  # in the container
        {"name": "shm", "mountPath": "/dev/shm"},  # noqa: S108  # in the container
        {"name": "cache", "mountPath": CACHE},
        *models.build_claim_mounts(workload.claims),
    ]


def _find_gpu_claim(workload: Workload) -> Object | None:
    """Return the source of the pod's ResourceClaim, if it gets its GPUs through DRA."""
    device = workload.devices[0]
    if device.share is not None and device.driver is not None:
        return {"resourceClaimName": make_shared_claim_name(device)}
    return {"resourceClaimTemplateName": workload.claim_template} if workload.claim_template else None


def add_serving_settings(spec: Object, serving: Serving, *, is_app: bool = False) -> None:
    """Add ports, probes and a termination grace period for requests in flight."""
    drain = math.ceil(serving.drain_ms / 1000 + (EXIT_SECONDS if is_app else 0))  # an app's shutdown follows its drain
    startup = math.ceil(serving.startup_timeout_ms / 1000) + 2 * _SLACK_SECONDS  # the runtime's timeout fires first
    ports = {"http": PORT, "grpc": serving.grpc_port, "metrics": serving.metrics_port, "page": serving.page_port}
    target: Object = {"port": "http"} if serving.tls is None else {"port": "http", "scheme": "HTTPS"}
    if is_app:  # it may have routes of these names, and a probe must not wait behind its requests
        target = {"port": "metrics"}
    spec["containers"][0] |= {
        "ports": [{"name": n, "containerPort": port, "protocol": "TCP"} for n, port in ports.items() if port],
        "startupProbe": _build_probe("ready", target, period=1, failures=startup),
        "readinessProbe": _build_probe("ready", target, period=2, failures=2),
        "livenessProbe": _build_probe("live", target, period=10, failures=3),
        "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", _PRE_STOP_COMMAND]}}},
    }
    spec |= {"restartPolicy": "Always", "terminationGracePeriodSeconds": PRE_STOP_SECONDS + drain + _SLACK_SECONDS}


def add_update_volume(spec: Object) -> None:
    """Let the runtime read the pod's `Update` annotation. Unlike a ConfigMap, the kubelet refreshes it at once.

    The path is in the environment, because a custom image with an older runtime would reject an unknown flag.
    """
    item = {"path": _UPDATE_FILE, "fieldRef": {"fieldPath": f"metadata.annotations['{labels.UPDATE}']"}}
    mount = {"name": "update", "mountPath": _UPDATE_FOLDER, "readOnly": True}
    add_volume(spec, {"downwardAPI": {"items": [item]}}, mount)
    spec["containers"][0]["env"].append({"name": UPDATE_FILE_VARIABLE, "value": UPDATE_PATH})


def add_shared_decisions(spec: Object, decisions: Mapping[str, str]) -> None:
    """Give a new pod the autotuning results of the running ones. They enter no hash, and older runtimes ignore them."""
    if decisions:
        spec["containers"][0]["env"].append({"name": DECISIONS_VARIABLE, "value": json.dumps(dict(decisions))})


def add_shard_settings(spec: Object, ensemble: str, pod: str) -> None:
    """Add the DNS name and the shared token that a replica with several pods needs."""
    spec |= {"hostname": pod, "subdomain": make_shards_name(ensemble)}
    mount_secret(spec, "token", make_token_name(ensemble), TOKEN_FOLDER)


def _override_resources(resources: Object, placement: Placement) -> Object:
    """Override a container's resources with those in `placement.resources`.

    A request above its limit is invalid. If only one of the two is stated, the planned one follows it.
    """
    stated = placement.resources
    requests = resources["requests"] | stated.requests
    limits = resources.get("limits", {}) | stated.limits
    for name in (stated.requests.keys() ^ stated.limits.keys()) & requests.keys() & limits.keys():
        if parse_resource_list(requests)[name] > parse_resource_list(limits)[name]:
            requests[name] = limits[name] = (stated.requests | stated.limits)[name]
    return {"requests": requests} | ({"limits": limits} if limits else {})


def _build_probe(path: str, target: Object, *, period: int, failures: int) -> Object:
    return {
        "httpGet": {"path": f"/v2/health/{path}", **target},
        "periodSeconds": period,
        "failureThreshold": failures,
        "timeoutSeconds": 5,
    }


def _collect_placement_fields(placement: Placement, settings: PodSettings) -> Object:
    account = placement.service_account_name or settings.service_account
    secrets = sorted({*placement.image_pull_secrets, *settings.pull_secrets})
    given = {
        "priorityClassName": placement.priority_class_name,
        "runtimeClassName": placement.runtime_class_name,
        "serviceAccountName": account,
        "schedulerName": placement.scheduler_name,
        "imagePullSecrets": [{"name": name} for name in secrets] or None,
    }
    return {name: value for name, value in given.items() if value is not None}


def build_claim_template(metadata: Object, devices: Sequence[Device], settings: PodSettings) -> Object:
    """Build a ResourceClaimTemplate with one request per device, by UUID. The claim lives as long as its pod.

    Args:
        metadata: The metadata, with the pod's name.
        devices: GPUs published by DRA drivers. A claim holds at most 32.
    """
    requests = [
        {"name": f"slot-{i}", "exactly": build_device_request([device], settings)} for i, device in enumerate(devices)
    ]
    return {
        "apiVersion": "resource.k8s.io/v1",
        "kind": "ResourceClaimTemplate",
        "metadata": metadata,
        "spec": {"metadata": {"labels": dict(metadata["labels"])}, "spec": {"devices": {"requests": requests}}},
    }


def make_shared_claim_name(share: Device) -> str:
    """Return the name of the ResourceClaim through which the pods of a namespace share a GPU."""
    return f"shared-gpu-{hash_json([share.driver, share.node, share.uuid], 12)}"


def build_shared_claim(namespace: str, share: Device, pods: Mapping[str, str], settings: PodSettings) -> Object:
    """Build the ResourceClaim for the GPU of a share. `pods` maps the names of its users, which own it, to UIDs."""
    owners = [{"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid} for name, uid in sorted(pods.items())]
    marks = {MANAGED_BY: MANAGER, "app.kubernetes.io/part-of": "ensembles", SHARED_GPU: "true"}
    metadata = {"name": make_shared_claim_name(share), "namespace": namespace, "labels": marks}
    return {
        "apiVersion": "resource.k8s.io/v1",
        "kind": "ResourceClaim",
        "metadata": settings.defaults.add_to({**metadata, "ownerReferences": owners}),
        "spec": {"devices": {"requests": [{"name": "slot-0", "exactly": build_device_request([share], settings)}]}},
    }


def build_device_request(devices: Sequence[Device], settings: PodSettings) -> Object:
    """Build the request for any one of these GPUs, which have the same DRA driver and DeviceClass."""
    device = devices[0]
    assert device.driver is not None
    schema, driver = settings.drivers[device.driver], json.dumps(device.driver)
    # Reading an attribute that a device lacks is a CEL error, which would abort the allocation for all devices.
    attribute = f"device.attributes[{driver}].{schema.uuid}"
    uuids = [each.uuid for each in devices]
    comparison = f"== {json.dumps(device.uuid)}" if len(uuids) == 1 else f"in {json.dumps(uuids)}"
    selects = f"device.driver == {driver} && has({attribute}) && {attribute} {comparison}"
    return {
        "deviceClassName": device.device_class or schema.device_class or device.driver,
        "selectors": [{"cel": {"expression": selects}}],
    }
