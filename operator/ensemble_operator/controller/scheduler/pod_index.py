"""The operator's pods, grouped for the lookups of one scheduling cycle."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace

from ensemble_operator.api.cpu_types import make_cpu_type, to_generic_type
from ensemble_operator.controller.decision import ClusterState, ObjectKey
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.cache import SchedulerCache
from ensemble_operator.inventory.cpu import count_cores
from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind


class PodIndex:
    """The pods whose annotations are valid, in the order of their names."""

    def __init__(self, state: ClusterState, cache: SchedulerCache) -> None:
        """Adopt the pods through `cache`."""
        managed = {key: pod.own for key, pod in state.pods.items() if pod.own is not None}
        self.uids = {pod.uid for pod in managed.values()}
        """Also those of pods with malformed annotations."""
        self.all: list[AdoptedPod] = []
        self.keys: dict[str, ObjectKey] = {}
        """Namespace and name by UID."""
        self.by_owner: dict[str | None, list[AdoptedPod]] = defaultdict(list)
        """By the UID of their ensemble."""
        self.held_devices: list[Device] = []
        """The devices of the pods that have not ended."""
        self.stuck_slots: set[Slot] = set()
        """The devices of pods that are still terminating after their deadline."""
        self.exiting_profilers: dict[str | None, list[AdoptedPod]] = defaultdict(list)
        """By the UID of their ensemble, the profiling pods that still hold devices, but will soon free them."""
        self.leaving_slots: set[Slot] = set()
        """The devices of the pods that are about to end."""
        by_namespace: dict[str, list[AdoptedPod]] = defaultdict(list)
        for key in sorted(managed):
            pod = cache.adopt(managed[key].uid, managed[key])
            # Only a finalizer keeps such a pod. Others that have ended still record the plan of their successor.
            is_leftover = managed[key].has_ended and managed[key].uid in state.stuck_pods
            if pod is None or is_leftover:
                continue
            pod = _add_instruction_sets(pod, state)
            self.all.append(pod)
            self.keys[pod.uid] = key
            self.by_owner[pod.owner].append(pod)
            namespace, _ = key
            by_namespace[namespace].append(pod)
            if not managed[key].has_ended:
                self.held_devices += pod.devices
            self._record_exit(pod, managed[key], is_stuck=pod.uid in state.stuck_pods)
        namespaces = {namespace for namespace, _ in state.ensembles}
        self.injected = {namespace: cache.get_injected(namespace, by_namespace[namespace]) for namespace in namespaces}
        """By namespace, the millicores and bytes that admission adds to a pod."""

    def _record_exit(self, pod: AdoptedPod, managed: ManagedPod, *, is_stuck: bool) -> None:
        """Record whether a pod is about to free its devices, or overdue."""
        if _is_exiting_profiler(managed):
            self.exiting_profilers[pod.owner].append(pod)
        if is_stuck:
            self.stuck_slots |= {(d.node, d.name) for d in pod.devices if d.kind is not DeviceKind.SIMULATED}
        elif managed.deleting or (managed.is_profiler and managed.done):
            self.leaving_slots |= {(device.node, device.name) for device in pod.devices}


def _add_instruction_sets(pod: AdoptedPod, state: ClusterState) -> AdoptedPod:
    """Give a pod's generic CPU devices the type of their node, for which its next model will be profiled."""
    if not any(device.kind is DeviceKind.CPU for device in pod.devices):
        return pod
    devices = tuple(_add_instruction_set(device, state) for device in pod.devices)
    return pod if devices == pod.devices else replace(pod, devices=devices)


def _add_instruction_set(device: Device, state: ClusterState) -> Device:
    node = state.nodes.get(("", device.node))
    if device.kind is not DeviceKind.CPU or node is None or device.type != to_generic_type(device.type):
        return device
    with suppress(ValueError):  # a malformed annotation
        type_ = make_cpu_type(count_cores(device), node.labels)
        return device if type_ == device.type else replace(device, type=type_)
    return device


def _is_exiting_profiler(pod: ManagedPod) -> bool:
    """Return whether a profiling pod has finished or was deleted. The kubelet frees its devices seconds later."""
    return pod.is_profiler and (pod.done or pod.deleting) and not pod.has_ended
