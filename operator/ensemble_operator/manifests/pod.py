"""Builds pod specs, and the ResourceClaims and templates of pods that claim specific GPUs."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ensemble_operator.api.placement import Placement, Spot
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.static import SPOT_LABELS
from ensemble_operator.inventory.usage import CONTAINER, MANAGED_BY, MANAGER, SHARED_GPU
from ensemble_operator.manifests import labels
from ensemble_operator.manifests import model_volumes as models
from ensemble_operator.manifests.exposure import TOKEN_FOLDER
from ensemble_operator.manifests.model_volumes import CACHE, FetchStep
from ensemble_operator.manifests.objects import (
    Object,
    add_volume,
    hash_json,
    make_shards_name,
    make_token_name,
    mount_secret,
)
from ensemble_operator.manifests.resources import Resources, format_memory
from ensemble_operator.manifests.runtime_config import PORT
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config import DeviceKind, Serving
from ensemble_runtime.config.shared_decisions import DECISIONS_VARIABLE
from ensemble_runtime.config.updates import UPDATE_FILE_VARIABLE

CONFIG_FOLDER = "/etc/ensemble"
CONFIG_FILE = "config.json"
_UPDATE_FOLDER, _UPDATE_FILE = "/etc/ensemble-update", "update.json"
TERMINATION_LOG = "/dev/termination-log"
FILE_OPTIONS = ("--cache", CACHE, "--termination-message", TERMINATION_LOG)
"""The arguments of `ensemble-runtime` that name the files of every serving or profiling pod."""
PRE_STOP_SECONDS = 5
"""The time for endpoint updates to propagate, after which a terminating pod gets no new requests."""
_PRE_STOP_COMMAND = f"kill -s USR1 1; sleep {PRE_STOP_SECONDS}"
"""The signal makes each response close its connection, so that clients do not reuse one that is about to close."""
_SLACK_SECONDS = 5
GPU_TAINT = {"key": "nvidia.com/gpu", "operator": "Exists"}
DISPOSABLE_VOLUMES = {"cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes": "tmp,shm,cache"}
"""The annotation that tells Cluster Autoscaler that the pod's emptyDir volumes hold nothing worth keeping."""


def build_pod_spec(
    *,
    node: str | None,
    devices: Sequence[Device],
    resources: Resources,
    image: str,
    command: list[str],
    config_map: str,
    placement: Placement,
    settings: PodSettings,
    claims: tuple[str, ...] = (),
    fetches: Iterable[FetchStep] = (),
    pins: str | None = None,
    claim_template: str | None = None,
) -> Object:
    """Build the part of the spec that serving and profiling pods share.

    Args:
        node: The node that the plan names, or None to let the scheduler choose.
        devices: The pod's devices. If their node is only planned, the pod selects its pool, which an autoscaler grows.
        image: The image of all containers.
        command: The arguments of `ensemble-runtime`.
        config_map: The ConfigMap to mount at CONFIG_FOLDER.
        claims: PersistentVolumeClaims that hold models.
        fetches: The downloads of the init containers.
        pins: The file in which the init containers record the digests of their downloads.
        claim_template: The ResourceClaimTemplate for GPUs that are claimed by UUID.
    """

    def build_container(name: str, arguments: list[str], amounts: Object, secret: str | None, *, gpus: bool) -> Object:
        # The user ID has no passwd entry, and libraries look up the user's name and home.
        environment = {"HOME": "/tmp", "USER": "ensembles"}  # noqa: S108  # in the container, a volume of its own
        if not gpus:
            # If the NVIDIA container runtime is the default, it would otherwise expose all GPUs of the node.
            environment["NVIDIA_VISIBLE_DEVICES"] = "void"
        return {
            "name": name,
            "image": image,
            "imagePullPolicy": settings.pull_policy,
            "command": ["ensemble-runtime", *arguments],
            "env": [{"name": variable, "value": value} for variable, value in environment.items()],
            **({"envFrom": [{"secretRef": {"name": secret}}]} if secret else {}),
            "resources": _override_resources(amounts, placement),
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
                "readOnlyRootFilesystem": True,
            },
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": [
                {"name": "config", "mountPath": CONFIG_FOLDER, "readOnly": True},
                {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108  # in the container
                {"name": "shm", "mountPath": "/dev/shm"},  # noqa: S108  # in the container
                {"name": "cache", "mountPath": CACHE},
                *models.build_claim_mounts(claims),
            ],
        }

    user, cache_claim = settings.user, settings.model_cache_claim
    cache = {"emptyDir": {}} if cache_claim is None else {"persistentVolumeClaim": {"claimName": cache_claim}}
    shm = {"medium": "Memory", "sizeLimit": format_memory(resources.shared_memory_bytes)}
    tolerations = [each.model_dump(mode="json", by_alias=True, exclude_none=True) for each in placement.tolerations]
    uses_gpus = any(device.kind is DeviceKind.GPU for device in devices)
    arguments = ["--log-level", settings.log_level, *command]
    main = build_container(CONTAINER, arguments, resources.container(settings.rules), None, gpus=uses_gpus)
    spec: Object = {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            **({} if user is None else {"runAsUser": user, "runAsGroup": user, "fsGroup": user}),
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "tolerations": [dict(GPU_TAINT), *tolerations],
        "containers": [main],
        "volumes": [
            {"name": "config", "configMap": {"name": config_map}},
            {"name": "tmp", "emptyDir": {}},
            {"name": "shm", "emptyDir": shm},
            {"name": "cache", **cache},
            *models.build_claim_volumes(claims),
        ],
    }
    if selector := {**dict(devices[0].awaits), **placement.node_selector}:
        spec["nodeSelector"] = selector
    if node is not None and not devices[0].awaits:
        spec["affinity"] = _build_node_affinity(node, devices, placement)
    claim = {"resourceClaimTemplateName": claim_template} if claim_template else None
    if devices[0].share is not None and devices[0].driver is not None:
        claim = {"resourceClaimName": make_shared_claim_name(devices[0])}
    if claim:
        spec["resourceClaims"] = [{"name": "gpus", **claim}]
        main["resources"]["claims"] = [{"name": "gpus"}]
    cache_limit = ["--cache-mib", str(settings.model_cache_mib)] if settings.model_cache_mib else []
    for i, fetch in enumerate(fetches):
        arguments = ["fetch", "--cache", CACHE, *cache_limit, *(["--pins", pins] if pins else [])]
        arguments.append(f"{CONFIG_FOLDER}/{fetch.file}")
        amounts = replace(resources, gpus=()).container(settings.rules)
        container = build_container(f"fetch-{i}", arguments, amounts, fetch.secret, gpus=False)
        spec.setdefault("initContainers", []).append(container)
    return spec | _collect_placement_fields(placement, settings)


def add_serving_settings(spec: Object, serving: Serving) -> None:
    """Add ports, probes and a termination grace period for requests in flight."""
    drain = math.ceil(serving.drain_ms / 1000)
    startup = math.ceil(serving.startup_timeout_ms / 1000) + 2 * _SLACK_SECONDS  # the runtime's timeout fires first
    ports = {"http": PORT, "grpc": serving.grpc_port, "metrics": serving.metrics_port, "page": serving.page_port}
    scheme: Object = {} if serving.tls is None else {"scheme": "HTTPS"}
    spec["containers"][0] |= {
        "ports": [{"name": n, "containerPort": port, "protocol": "TCP"} for n, port in ports.items() if port],
        "startupProbe": _build_probe("ready", scheme, period=1, failures=startup),
        "readinessProbe": _build_probe("ready", scheme, period=2, failures=2),
        "livenessProbe": _build_probe("live", scheme, period=10, failures=3),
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
    spec["containers"][0]["env"].append({"name": UPDATE_FILE_VARIABLE, "value": f"{_UPDATE_FOLDER}/{_UPDATE_FILE}"})


def add_shared_decisions(spec: Object, decisions: Mapping[str, str]) -> None:
    """Give a new pod the autotuning results of the running ones. They enter no hash, and older runtimes ignore them."""
    if decisions:
        spec["containers"][0]["env"].append({"name": DECISIONS_VARIABLE, "value": json.dumps(dict(decisions))})


def add_shard_settings(spec: Object, ensemble: str, pod: str) -> None:
    """Add the DNS name and the shared token that a replica with several pods needs."""
    spec |= {"hostname": pod, "subdomain": make_shards_name(ensemble)}
    mount_secret(spec, "token", make_token_name(ensemble), TOKEN_FOLDER)


def _override_resources(resources: Object, placement: Placement) -> Object:
    """Override a container's resources with those in `placement.resources`."""
    stated = {"requests": placement.resources.requests, "limits": placement.resources.limits}
    return resources | {side: {**resources.get(side, {}), **given} for side, given in stated.items() if given}


def _build_node_affinity(node: str, devices: Iterable[Device], placement: Placement) -> Object:
    """Pin by affinity instead of `nodeName`, so that a pod that does not fit stays pending instead of failing.

    Karpenter and Kueue ignore `matchFields`, so the term also states the GPU type and the spot constraint as labels.
    """
    wanted = [(key, "In", value) for key, value in sorted({label for d in devices for label in d.type_labels})]
    wanted += [(key, "NotIn", value) for key, value in sorted(SPOT_LABELS) if placement.spot is Spot.NEVER]
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
    if wanted:
        term["matchExpressions"] = [{"key": key, "operator": how, "values": [value]} for key, how, value in wanted]
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}


def _build_probe(path: str, scheme: Object, *, period: int, failures: int) -> Object:
    return {
        "httpGet": {"path": f"/v2/health/{path}", "port": "http", **scheme},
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
        {"name": f"slot-{i}", "exactly": _build_device_request(device, settings)} for i, device in enumerate(devices)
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
        "metadata": {**metadata, "ownerReferences": owners},
        "spec": {"devices": {"requests": [{"name": "slot-0", "exactly": _build_device_request(share, settings)}]}},
    }


def _build_device_request(device: Device, settings: PodSettings) -> Object:
    assert device.driver is not None
    schema, driver = settings.drivers[device.driver], json.dumps(device.driver)
    # Reading an attribute that a device lacks is a CEL error, which would abort the allocation for all devices.
    attribute = f"device.attributes[{driver}].{schema.uuid}"
    selects = f"device.driver == {driver} && has({attribute}) && {attribute} == {json.dumps(device.uuid)}"
    return {
        "deviceClassName": device.device_class or schema.device_class or device.driver,
        "selectors": [{"cel": {"expression": selects}}],
    }
