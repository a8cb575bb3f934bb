"""Finds the GPUs of NVIDIA's device plugin from a node's allocatable resources and GPU feature discovery labels.

The labels describe all GPUs of a node as identical, and the kubelet chooses among them. The devices are therefore
anonymous slots: `gpu0` in a plan means any one GPU of that node. With time-slicing or MPS, a pod's physical GPU is
known only if the node has just one, so only such a GPU is offered, and only to ensembles that opt in to sharing.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from ensemble_operator.inventory.device import MPS_INFIX, Device
from ensemble_operator.inventory.node import GpuOffer, InventorySource, NodeRecord, compute_usable_bytes
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.base import device_type

GPU = "nvidia.com/gpu"
MISSING_LABELS = "GPU model and memory labels are missing"
LABELS_REMEDY = "install GPU feature discovery, or use a static inventory"
_MIG = "nvidia.com/mig-"
_SHARED = "nvidia.com/gpu.shared"
_GKE_STRATEGY = "cloud.google.com/gke-gpu-sharing-strategy"
_GKE_CLIENTS = "cloud.google.com/gke-max-shared-clients-per-gpu"
_MIB = 2**20
_INFIX = "-MIG-"
_DOT = re.compile(r"(?<=gb)(?=[a-z])")
"""The MIG profile 1g.10gb+me is spelled 1g.10gb.me as a resource, and 1g.10gbme in a product label."""


def offer_labelled_gpus(
    node: NodeRecord,
    taken: Mapping[str, int],
    held: Collection[str],
    reserve_bytes: int,
    broken: Collection[str] = (),
) -> GpuOffer:
    """Return the GPUs of a node that are available to all ensembles together.

    Args:
        taken: The requests of other pods on the node.
        held: The names of the node's devices that our pods hold. They are listed first.
        reserve_bytes: The memory of each GPU that is reserved for CUDA contexts and the driver.
        broken: The names of devices that our pods hold and that are no longer allocatable.

    Returns:
        One device for each free allocatable GPU. GPUs of an unknown type are omitted, and so are shared GPUs
        whose other users are unknown.
    """
    devices: list[Device] = []
    notes: list[str] = []
    for resource in list_gpu_resources(node):
        strategy, reason, slots = find_sharing_strategy(node, resource), None, 0
        product, memory = _parse_product(node.labels, GPU if resource == _SHARED else resource)
        if strategy is not None and not (slots := _count_slots(node, resource)):
            reason = (
                f"shared by {strategy}, so the free GPU memory is unknown; give ensembles whole GPUs or MIG "
                "instances, or share through a DRA driver"
            )
        elif strategy is not None and taken.get(resource):
            reason = f"shared by {strategy} with other workloads, so the free GPU memory is unknown"
        if reason is None and (not product or memory <= 0):
            reason = f"{MISSING_LABELS}; {LABELS_REMEDY}"
        if reason is None and (usable := compute_usable_bytes(memory, reserve_bytes)) <= 0:
            reason = f"the reserve of {reserve_bytes // _MIB} MiB leaves nothing of {memory // _MIB} MiB"
        if reason is not None:
            notes.append(f"{resource}: {reason}")
            continue
        count = max(0, node.allocatable[resource] - taken.get(resource, 0))
        type_, source = device_type(product), InventorySource.LABELS
        if slots:
            notes.append(f"{resource}: shared by {strategy}, so only ensembles with spec.devices.sharing use it")
            count, type_ = 1, device_type(product.removesuffix("-SHARED"))
            if strategy == "mps":
                type_, usable = f"{type_}{MPS_INFIX}{slots}", usable // slots
        gpu = Device("", node.name, DeviceKind.GPU, type_, usable, source=source, type_labels=node.type_labels)
        devices += (
            replace(gpu, name=name, slots=slots)
            for name in assign_slot_names(_get_slot_prefix(resource), count, held, broken)
        )
    return GpuOffer(tuple(devices), tuple(notes))


def list_gpu_resources(node: NodeRecord) -> list[str]:
    """Return the extended resources through which a device plugin offers a node's GPUs."""
    return sorted(name for name, count in node.allocatable.items() if _is_gpu(name) and count > 0)


def select_gpu_requests(requests: Mapping[str, int]) -> dict[str, int]:
    """Return the part of a resource list that consists of GPUs."""
    return {name: count for name, count in requests.items() if _is_gpu(name) and count > 0}


def get_resource_name(device: Device) -> str:
    """Return the extended resource that a pod requests for a device-plugin GPU."""
    _, name = device.gpu_slot
    if is_slot(name, _SHARED):
        return _SHARED
    return GPU if re.fullmatch(r"gpu\d+", name) else _MIG + _DOT.sub(".", device.type.rpartition(_INFIX)[2])


def is_slot(name: str, resource: str) -> bool:
    """Return whether a device name is a slot of the given extended resource."""
    return bool(_parse_slot_numbers([name], _get_slot_prefix(resource)))


def assign_slot_names(
    prefix: str, count: int, held: Collection[str], broken: Collection[str] = (), *, first: int = 0
) -> list[str]:
    """Return `count` names PREFIX0, PREFIX1, ...: the held ones, then the lowest free ones from `first` on.

    The result is sorted by number. The name of an unhealthy device is skipped until its pod is gone.
    """
    taken, gone, number = (
        set(_parse_slot_numbers(held, prefix)[:count]),
        set(_parse_slot_numbers(broken, prefix)),
        first,
    )
    while len(taken) < count:
        if number not in gone:
            taken.add(number)
        number += 1
    return [f"{prefix}{number}" for number in sorted(taken)]


def _parse_slot_numbers(names: Iterable[str], prefix: str) -> list[int]:
    pattern = re.compile(re.escape(prefix) + r"(0|[1-9]\d{0,8})")
    return sorted(int(match[1]) for name in names if (match := pattern.fullmatch(name)))


def _is_gpu(resource: str) -> bool:
    return resource in (GPU, _SHARED) or resource.startswith(_MIG)


def _get_slot_prefix(resource: str) -> str:
    """Return the prefix of slot names such as gpu0 and mig-1g-5gb-0."""
    if resource == GPU:
        return "gpu"
    return re.sub(r"[^a-z0-9]+", "-", resource.removeprefix("nvidia.com/").lower()) + "-"


def find_sharing_strategy(node: NodeRecord, resource: str) -> str | None:
    """Return how the device plugin divides the GPUs of a resource among pods, or None if it does not."""
    labelled = GPU if resource == _SHARED else resource  # renaming a resource does not rename its labels
    strategy = node.labels.get(f"{labelled}.sharing-strategy") or node.labels.get(_GKE_STRATEGY, "none")
    replicas = node.labels.get(f"{resource}.replicas", "1")
    product = node.labels.get(f"{resource}.product", "")
    if strategy == "none" and resource != _SHARED and not product.endswith("-SHARED"):
        there = node.labels.get(f"{resource}.count", "")
        more = there.isdecimal() and node.allocatable[resource] > int(there) > 0
        if not more and (not replicas.isdecimal() or int(replicas) <= 1):
            return None
        strategy = "time-slicing"
    return "time-slicing or MPS" if strategy == "none" else strategy


def _count_slots(node: NodeRecord, resource: str) -> int:
    """Return the number of pods that can share a node's only GPU, or 0 if it has several or the labels are unclear."""
    strategy = node.labels.get(f"{GPU}.sharing-strategy"), node.labels.get(_GKE_STRATEGY)
    if list_gpu_resources(node) != [resource] or resource.startswith(_MIG) or not {*strategy} - {None, "", "none"}:
        return 0
    per_gpu = node.labels.get(_GKE_CLIENTS) or node.labels.get(f"{GPU}.replicas")
    is_single = per_gpu == str(node.allocatable[resource]) and node.labels.get(f"{GPU}.count", "1") == "1"
    return node.allocatable[resource] if is_single else 0


def _parse_product(labels: Mapping[str, str], resource: str) -> tuple[str, int]:
    """Return the product name and memory of one device, or '' and 0 if the labels are missing."""
    product, mib = labels.get(f"{resource}.product", ""), labels.get(f"{resource}.memory", "")
    whole_gpu = labels.get(f"{GPU}.product", "")
    if not product and whole_gpu and resource.startswith(_MIG):  # older discovery names only the profile
        product = whole_gpu + _INFIX + resource.removeprefix(_MIG).replace("gb.", "gb")
    return product, int(mib) * _MIB if mib.isdecimal() else 0
