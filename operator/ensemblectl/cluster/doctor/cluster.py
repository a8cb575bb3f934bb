"""Runs `ensemblectl doctor --serve` in one pod for each GPU type of a cluster, for `helm test`.

The pods are built like the operator's, but request their GPU as any other workload does. kube-scheduler gives each a
free GPU of its group, so they displace no ensemble, and this module needs no permission to read other pods.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from ensemble_operator.api.placement import Placement
from ensemble_operator.controller.settings import Settings
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.gpu_labels import get_resource_name
from ensemble_operator.inventory.gpu_platforms import explain_unsupported_gpu
from ensemble_operator.inventory.slices import DRIVERS
from ensemble_operator.inventory.static import StaticInventory
from ensemble_operator.inventory.usage import CONTAINER
from ensemble_operator.manifests.labels import COMPONENT
from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.pod import Workload, build_device_request, build_pod
from ensemble_operator.manifests.profiling import GPU_PROFILER_BYTES
from ensemble_operator.manifests.resources import MIB, PROCESSES_BYTES, Resources
from ensemble_operator.manifests.settings import USER, PodSettings
from ensemble_runtime.config.capacity.gpu_support import FRAMEWORKS, Finding, select_build
from ensemble_runtime.errors import EnsembleError
from ensemblectl.clients.cluster import Cluster, KubeObject, get_status
from ensemblectl.cluster.doctor.gpu_types import PLACEMENT_REMEDY, GpuGroup, find_gpu_groups

_POLL_SECONDS = 1.0
_LOG_LINES = 200
_SHARED_MEMORY_BYTES = 512 * MIB
_MAX_CLAIMED_GPUS = 200
"""The UUIDs that a claim may choose from. A CEL expression has at most 10 KiB."""
_PENDING_REMEDY = f"free a GPU of this type, raise tests.gpu.timeoutSeconds, or {PLACEMENT_REMEDY}"


@dataclass(frozen=True)
class GpuTest:
    """One run of the test."""

    cluster: Cluster
    settings: Settings
    """The operator's."""
    static: StaticInventory | None
    placement: Placement
    owner: Mapping[str, str]
    """The name and the UID of the pod that runs the test. Whatever the test leaves behind is deleted with it."""
    timeout_seconds: int


def check_cluster(test: GpuTest, report: Callable[[str], None]) -> Iterator[Finding]:
    """Yield a finding for each group of GPUs, with the output of its pod. `report` receives the progress.

    Raises:
        EnsembleError: The nodes cannot be listed.
    """
    placement = test.settings.defaults.apply(test.placement)
    found = list(find_gpu_groups(test.cluster, test.settings, test.static, placement))
    if not found:
        remedy = "see `kubectl ensemble inventory`, and the Helm values inventory and tests.gpu.placement"
        yield Finding("GPU types", "error", "found none", remedy)
    titles: dict[str, str] = {}
    for index, group in enumerate(found):
        if isinstance(group, Finding):
            yield group
            continue
        name = f"{test.owner['name']}-{test.owner['uid'][:5]}-{index}"
        try:
            image = _start_pod(test, group, name)
        except EnsembleError as error:
            yield Finding(group.title, "error", str(error), PLACEMENT_REMEDY)
        else:
            titles[name] = group.title
            report(f"{group.title}: created pod {name} with the image {image}")
    yield from _await_pods(test, titles, report)


def _start_pod(test: GpuTest, group: GpuGroup, name: str) -> str:
    """Create the pod of a group, and return its image."""
    gpu = group.gpus[0]
    settings = _build_pod_settings(test.settings)
    metadata = {
        "name": name,
        "labels": {"app.kubernetes.io/part-of": "ensembles", COMPONENT: "gpu-test"},
        "annotations": {},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", **test.owner}],
    }
    metadata = settings.defaults.add_to(metadata)
    requested = () if gpu.driver else ((get_resource_name(gpu), 1),)
    memory = GPU_PROFILER_BYTES + PROCESSES_BYTES
    workload = Workload(
        node=gpu.node,
        devices=[gpu],
        resources=Resources(MILLIS, memory, _SHARED_MEMORY_BYTES, requested, exclusive=False, memory_limited=False),
        image=test.placement.image or _select_image(test.settings, group),
        command=[],
        config_map="",
        claim_template=name if gpu.driver else None,
    )
    template = build_pod(workload, test.placement, settings)
    template.spec.update(restartPolicy="Never", activeDeadlineSeconds=test.timeout_seconds)
    template.spec["volumes"][0] = {"name": "config", "emptyDir": {}}
    template.spec["containers"][0]["command"] = ["ensemblectl", "doctor", "--serve"]
    if not gpu.awaits:
        template.spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] = _select_nodes(
            group
        )
    if gpu.driver:
        request = {"name": "gpu", "exactly": build_device_request(group.gpus[:_MAX_CLAIMED_GPUS], settings)}
        kind = {"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaimTemplate"}
        claim = {"spec": {"devices": {"requests": [request]}}}
        test.cluster.ensure_claim_template({**kind, "metadata": metadata, "spec": claim})
    test.cluster.create_pod(template.to_pod(metadata))
    return workload.image


def _build_pod_settings(settings: Settings) -> PodSettings:
    """Leave out the model cache and the proxy, because the pods download nothing."""
    return PodSettings(
        settings.runtime_image_onnx,
        settings.runtime_image_full,
        settings.image_pull_policy,
        drivers={**DRIVERS, **settings.dra_drivers},
        user=USER if settings.user_ids == "Fixed" else None,
        platforms=settings.platforms,
        defaults=settings.defaults,
    )


def _select_image(settings: Settings, group: GpuGroup) -> str:
    """Return the image that the operator chooses for an ensemble with ONNX and torch members."""
    images = settings.gpu_images
    if unsupported := explain_unsupported_gpu(group.gpus[0].type, group.platform, FRAMEWORKS, images):
        raise EnsembleError(unsupported)
    build = select_build([group.platform], FRAMEWORKS, images)
    return settings.runtime_image_full if build is None else images[build]


def _select_nodes(group: GpuGroup) -> Object:
    """Select any node of a group. Each needs a term of its own, because `matchFields` takes one value."""
    names = sorted({gpu.node for gpu in group.gpus})
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]} for name in names]
    return {"nodeSelectorTerms": terms}


def _await_pods(test: GpuTest, titles: Mapping[str, str], report: Callable[[str], None]) -> Iterator[Finding]:
    """Yield the result of each pod, and delete the pod."""
    deadline = time.monotonic() + test.timeout_seconds
    states = dict.fromkeys(titles, "")
    while states:
        time.sleep(_POLL_SECONDS)
        is_last_poll = time.monotonic() > deadline
        for name, previous in list(states.items()):
            result = _poll_pod(test.cluster, name, titles[name])
            if isinstance(result, str) and is_last_poll:
                detail = f"no result in {test.timeout_seconds} s: {result}"
                result = Finding(titles[name], "error", detail, _PENDING_REMEDY)
            if isinstance(result, Finding):
                del states[name]
                with suppress(EnsembleError):  # its owner's deletion removes it too
                    test.cluster.delete_pod(name)
                yield result
            elif result != previous:
                states[name] = result
                report(f"{titles[name]}: {result}")


def _poll_pod(cluster: Cluster, name: str, title: str) -> Finding | str:
    """Return the result of a pod that has ended, or else its state."""
    try:
        pod = cluster.pod(name)
        if not pod:
            return Finding(title, "error", f"pod {name} was deleted", "run the test again")
        status, node = get_status(pod), pod["spec"].get("nodeName")
        # A sidecar may keep the pod running.
        ended = _get_container_state(pod).get("terminated")
        if ended is None and status.get("phase") == "Failed":
            return Finding(title, "error", f"the pod failed on node {node}: {status.get('message')}", "check the node")
        if ended is None:
            return _describe_state(pod)
        output = cluster.log(name, CONTAINER, _LOG_LINES).strip() or ended.get("message", "")
    except EnsembleError as error:  # the API server or the kubelet may be back in time
        return str(error)
    if ended["exitCode"]:
        return Finding(title, "error", f"failed on node {node} ({ended.get('reason')})\n{output}")
    has_warnings = any(line.startswith("warning") for line in output.splitlines())
    return Finding(title, "warning" if has_warnings else "ok", f"passed on node {node}\n{output}")


def _get_container_state(pod: KubeObject) -> KubeObject:
    containers = get_status(pod).get("containerStatuses") or ()
    return next((container["state"] for container in containers if container["name"] == CONTAINER), {})


def _describe_state(pod: KubeObject) -> str:
    for condition in get_status(pod).get("conditions") or ():
        if (condition["type"], condition["status"]) == ("PodScheduled", "False"):
            return f"the pod is not scheduled: {condition.get('message')}"
    if waiting := _get_container_state(pod).get("waiting"):
        return f"the container is waiting: {waiting.get('message') or waiting.get('reason')}"
    return f"the pod is {get_status(pod).get('phase')}"
