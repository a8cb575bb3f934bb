"""Builds the pods that stand in for a serving pod, to find out how it would fare.

The preflight pod has the same image, Secrets and files, but no devices and no server. The admission pod is only ever
created in a dry run. Both request as little as possible, so that they fit a full quota.
"""

from __future__ import annotations

import math
from copy import deepcopy
from urllib.parse import unquote, urlsplit

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.placement import Spot
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.unpinned import is_unscheduled
from ensemble_operator.manifests import labels, model_volumes
from ensemble_operator.manifests.node_selection import build_node_selection
from ensemble_operator.manifests.objects import Object, Owner, append_suffix, hash_json
from ensemble_operator.manifests.pod import Workload, add_serving_settings, build_pod
from ensemble_operator.manifests.resource_limits import CPU, MEMORY, ResourceLimits
from ensemble_operator.manifests.resources import MIB, Resources, format_cpu
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config import DeviceKind

_LIMITS = {CPU: 1000, MEMORY: 512 * MIB}
_SMALLEST_LIMITS = {CPU: 100, MEMORY: 256 * MIB}
"""Below these, a download could fail for lack of resources, and a valid change would be rolled back."""
_CHECK_FILES = 'for file; do ls -dL -- "$file" || exit; done'
_NO_GPUS = {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"}


def build_preflight_pod(owner: Owner, spec: EnsembleSpec, pod: Object, device: Device, settings: PodSettings) -> Object:
    """Build the pod that exits with 0 if `pod` could start. It runs on the node of the latter's `device`, if any."""
    pod_spec = deepcopy(pod["spec"])
    for field in ("resourceClaims", "hostname", "subdomain"):
        pod_spec.pop(field, None)
    pod_spec |= {"restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 1}
    main = pod_spec["containers"][0]
    for container in (*pod_spec.get("initContainers", ()), main):
        _reduce_container(container, settings.rules)
    main["command"] = ["ensemble-runtime", "--version"]
    if device.kind is not DeviceKind.SIMULATED:
        if not is_unscheduled([device]):
            pod_spec |= build_node_selection(device.node, [device], spec.placement, settings.platforms)
        if files := _list_mounted_files(spec):
            main["command"] = ["sh", "-c", f"{_CHECK_FILES}; ensemble-runtime --version", "sh", *files]

    name = append_suffix(owner.name, f"-preflight-{hash_json(pod['metadata']['name'], 8)}")
    pod_labels = spec.placement.labels | labels.build_common_labels(owner.name, labels.PREFLIGHT)
    pod_labels[labels.CONFIG] = pod["metadata"]["labels"][labels.CONFIG]
    metadata = owner.metadata(name, pod_labels, dict(spec.placement.annotations))
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod_spec}


def make_admission_key(spec: EnsembleSpec) -> str:
    """Return a text that is equal for specs whose pods admission treats alike."""
    return f"{spec.can_use_gpus} {spec.placement.model_dump_json(exclude_defaults=True)}"


def build_admission_pod(owner: Owner, spec: EnsembleSpec, settings: PodSettings, *, has_gpu: bool) -> Object:
    """Build a pod with all that the spec says about its serving pods, and nothing of their plan."""
    name = append_suffix(owner.name, "-admission")
    workload = Workload(
        node=None,
        devices=[Device("", "", DeviceKind.CPU, "", 0)],
        resources=Resources(0, 0, MIB, gpus=(), exclusive=False),
        image=spec.placement.image or settings.images[settings.select_variant(spec, ())],
        command=["--version"],
        config_map=name,
        tolerates_gpu_nodes=has_gpu,
    )
    # The planner knows which nodes are spot nodes, also those without a label.
    placement = spec.placement.model_copy(update={"spot": Spot.ALLOWED})
    template = build_pod(workload, settings.defaults.apply(placement, has_gpus=has_gpu), settings)
    (container,) = template.spec["containers"]
    _reduce_container(container, settings.rules)
    add_serving_settings(template.spec, spec.serving)
    if has_gpu:
        for amounts in container["resources"].values():
            amounts[GPU] = "1"
    return template.to_pod(owner.metadata(name, labels.build_common_labels(owner.name)) | {"annotations": {}})


def _reduce_container(container: Object, rules: ResourceLimits) -> None:
    """Make a container run once, without devices. Its readiness probe stays, so that no Service selects the pod."""
    for field in ("startupProbe", "livenessProbe", "lifecycle"):
        container.pop(field, None)
    is_sidecar = container.pop("restartPolicy", None) is not None
    if is_sidecar:
        container["command"] = ["ensemble-runtime", "--version"]
    if _NO_GPUS not in container["env"]:
        container["env"].append(dict(_NO_GPUS))
    cpu_request, cpu_limit = _choose_amounts(CPU, rules)
    memory_request, memory_limit = _choose_amounts(MEMORY, rules)
    container["resources"] = {
        "requests": {CPU: format_cpu(cpu_request), MEMORY: str(memory_request)},
        "limits": {CPU: format_cpu(cpu_limit), MEMORY: str(memory_limit)},
    }


def _choose_amounts(resource: str, rules: ResourceLimits) -> tuple[int, int]:
    """Return a request and a limit. The request is 0 if the namespace allows it, and then fits a full node or quota."""
    least = rules.least.get(resource, 0)
    limit = _LIMITS[resource]
    if resource in rules.limited:
        limit = min(limit, rules.most.get(resource, limit))
    limit = max(limit, least, _SMALLEST_LIMITS[resource])
    return max(least, math.ceil(limit / rules.ratio.get(resource, math.inf))), limit


def _list_mounted_files(spec: EnsembleSpec) -> list[str]:
    """Return the paths of the files that no init container downloads."""
    uris = {model_volumes.resolve_uri_in_pod(source.uri) for source in model_volumes.list_sources(spec)}
    return sorted(unquote(urlsplit(uri).path) for uri in uris if uri.startswith("file://"))
