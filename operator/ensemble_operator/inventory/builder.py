"""Builds the inventory: the devices that each node offers to ensembles, from all sources."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import (
    find_sharing_strategy,
    is_slot,
    list_gpu_resources,
    offer_labelled_gpus,
    select_gpu_requests,
)
from ensemble_operator.inventory.gpu_platforms import describe_other_vendors, read_gpu_platform
from ensemble_operator.inventory.node import (
    UNLIMITED_PODS,
    GpuOffer,
    Inventory,
    InventorySource,
    Node,
    NodeRecord,
    Occupant,
)
from ensemble_operator.inventory.slices import (
    DRIVERS,
    DriverSchema,
    ResourceSlice,
    TaintRule,
    find_unknown_drivers,
    offer_published_gpus,
)
from ensemble_operator.inventory.static import StaticInventory, assume_node_record, offer_static_gpus
from ensemble_operator.inventory.usage import ClaimUsage, PodUsage, collect_foreign_devices

GPU_RESERVE_BYTES = 600 * 2**20
LINUX = ("linux",)

_CONFLICTING_SOURCES = (
    "both a DRA driver and a device plugin offer this node's GPUs, and neither sees the other's allocations; "
    "run only one of them on a node"
)
KARPENTER_POOL = "karpenter.sh/nodepool"


def build_inventory(
    nodes: Iterable[NodeRecord],
    pods: Iterable[PodUsage] = (),
    slices: Iterable[ResourceSlice] = (),
    claims: Iterable[ClaimUsage] = (),
    static: StaticInventory | None = None,
    held: Mapping[str, Collection[str]] | None = None,
    *,
    reserve_bytes: int = GPU_RESERVE_BYTES,
    drivers: Mapping[str, DriverSchema] = DRIVERS,
    broken: Mapping[str, Collection[str]] | None = None,
    platforms: Collection[str] = LINUX,
    kept: Mapping[str, Collection[Device]] | None = None,
    taint_rules: Collection[TaintRule] = (),
    preemptible_below: int | None = None,
) -> Inventory:
    """Build the inventory. The result does not depend on the order of the items.

    Args:
        nodes: The cluster's nodes. It is empty if RBAC does not allow reading them.
        static: The static inventory. It overrides labels and slices on the nodes that it names.
        held: The names of the devices that our pods hold, by node.
        reserve_bytes: The memory of each GPU that members may not use.
        drivers: The DRA drivers whose devices are GPUs.
        broken: The names of the unhealthy devices that our pods hold, by node.
        platforms: The platforms of the runtime images, such as linux/amd64. Plain linux matches any architecture.
        kept: The GPUs of our healthy pods, by node. They are not published while a device plugin, DRA driver or
            kubelet restarts, but the pods keep running, so they count as present.
        taint_rules: Device taints that do not appear in the slices.
        preemptible_below: Other workloads' GPU pods of lower priority become occupants, whose GPUs are listed too.
    """
    held, broken, kept, slices = held or {}, broken or {}, kept or {}, tuple(slices)
    claims = tuple(claims)
    taken: dict[str, Counter[str]] = {}
    preemptible: dict[str, list[PodUsage]] = {}
    bound: set[tuple[str, str]] = set()
    for pod in pods:
        node = pod.node or next((name for name, _ in pod.holds or ()), "")
        taken.setdefault(node, Counter()).update(pod.requests if pod.holds is None else pod.beyond)
        taken[node]["pods"] += 1
        bound.update(pod.holds or () if pod.node else ())
        is_lower = preemptible_below is not None and pod.priority < preemptible_below
        if is_lower and pod.holds is None and not pod.daemon and select_gpu_requests(pod.requests):
            preemptible.setdefault(node, []).append(pod)
    strangers = find_unknown_drivers(slices, drivers)
    foreign = collect_foreign_devices(claims)
    releasing = {device for claim in claims if claim.shared and claim.deleting for device in claim.devices}
    offers = offer_published_gpus(slices, foreign, held, reserve_bytes, drivers, taint_rules, releasing)
    known = static.nodes if static else {}
    records = {node.name: node for node in nodes}
    records |= {name: assume_node_record(node) for name, node in known.items() if name not in records}
    slices_by_node: dict[str, list[ResourceSlice]] = {}
    for part in sorted(slices, key=lambda part: (-part.generation, part.name)):
        for name in {device.node for device in part.devices}:
            slices_by_node.setdefault(name, []).append(part)
    found = []
    for name in sorted(records):
        record, use, ours = records[name], taken.get(name, Counter()), held.get(name, ())
        lower = preemptible.get(name, ())
        if lower and name not in known and any(find_sharing_strategy(record, r) for r in list_gpu_resources(record)):
            lower = ()  # kube-scheduler preempts nothing while a shared GPU has slots left
        firm = use - sum((Counter(pod.requests) for pod in lower), Counter[str]()) if lower else use
        if name in known:
            source, offer = InventorySource.STATIC, offer_static_gpus(known[name], firm, ours, reserve_bytes)
        elif list_gpu_resources(record) and name in offers:
            source, offer = InventorySource.NONE, GpuOffer(notes=(_CONFLICTING_SOURCES,))
        elif name in offers:
            source, offer = InventorySource.RESOURCE_SLICES, offers[name]
        elif list_gpu_resources(record):
            source = InventorySource.LABELS
            offer = offer_labelled_gpus(record, firm, ours, reserve_bytes, broken.get(name, ()))
        else:
            source, offer = InventorySource.NONE, GpuOffer()
        if source is not InventorySource.STATIC:  # the static inventory is authoritative
            offer = _add_held_gpus(offer, [device.whole for device in kept.get(name, ())])
        ignored = (f"driver {driver} is not a known GPU driver" for driver in strangers.get(name, ()))
        by_type = {gpu.type: gpu for gpu in offer.devices}
        gpus = {kind: read_gpu_platform(gpu, record, slices_by_node.get(name, ())) for kind, gpu in by_type.items()}
        cpu, memory = record.allocatable.get("cpu", 0), record.allocatable.get("memory", 0)
        listed = Node(
            name=name,
            ready=record.ready,
            excluded=_explain_exclusion(record, platforms),
            devices=offer.devices,
            cpu_millis=cpu,
            memory_bytes=memory,
            cpu_free_millis=max(0, cpu - use["cpu"]),
            memory_free_bytes=max(0, memory - use["memory"]),
            taints=record.taints,
            pods_free=record.allocatable.get("pods", UNLIMITED_PODS) - use["pods"],
            labels=record.labels,
            source=source,
            notes=(*offer.notes, *sorted(ignored), *describe_other_vendors(record.allocatable)),
            memory_deficit_bytes=max(0, use["memory"] - memory),
            occupants=_assign_occupants(lower, offer.devices, ours, bound) if lower else (),
            foreign_gpus=sum(select_gpu_requests(use).values()) + len(offer.barred),
            removable=KARPENTER_POOL in record.labels,
            gpu_platforms=gpus,
            closed_gpus=offer.closed,
        )
        found.append(listed)
    return Inventory(tuple(found))


def _assign_occupants(
    pods: Iterable[PodUsage], devices: Iterable[Device], held: Collection[str], bound: Collection[tuple[str, str]]
) -> tuple[Occupant, ...]:
    """Assign a node's anonymous GPUs to preemptible pods. The lowest priorities get those of our pending pods."""
    unbound = [device.name for device in devices if device.uuid is None and (device.node, device.name) not in bound]
    left = sorted(unbound, key=lambda name: name not in held)[::-1]
    found = []
    for pod in sorted(pods, key=lambda pod: (-pod.priority, pod.namespace, pod.name)):
        own: list[str] = []
        for resource, count in select_gpu_requests(pod.requests).items():
            own += [name for name in left if is_slot(name, resource)][:count]
        left = [name for name in left if name not in own]
        found.append(Occupant(pod.priority, tuple(own), pod.requests.get("cpu", 0), pod.requests.get("memory", 0)))
    return tuple(found)


def _explain_exclusion(record: NodeRecord, platforms: Collection[str]) -> str | None:
    """Return why a node accepts no new pods of any ensemble, or None."""
    if not record.ready:
        return "NotReady"
    if record.cordoned:
        return "Cordoned"
    system, machine = record.labels.get("kubernetes.io/os"), record.labels.get("kubernetes.io/arch")
    for platform in platforms:
        of_system, _, of_machine = platform.partition("/")
        if system in (None, of_system) and (not of_machine or machine in (None, of_machine)):
            return None
    return f"OtherPlatform: it is {system}/{machine}, and the runtime images are for {', '.join(sorted(platforms))}"


def _add_held_gpus(offer: GpuOffer, kept: Collection[Device]) -> GpuOffer:
    """Add the GPUs that our pods hold, according to their annotations, and that are missing from the offer.

    If a driver publishes another GPU under the same name, the pod's GPU was replaced. Labels that contradict a GPU in
    use are ignored. Each added device-plugin GPU displaces a free one of its type; for DRA GPUs, the claims record the
    usage.
    """
    there, ours = {device.name: device for device in offer.devices}, {device.name for device in kept}
    missing = {
        device.name: device
        for device in kept
        if device.name not in offer.barred
        and ((known := there.get(device.name)) is None or (device.uuid is None and known.type != device.type))
    }
    if not missing:
        return offer
    for device in missing.values():
        others = (d for d in offer.devices if d.name in there and d.name not in ours and d.uuid is None)
        alike = (d.name for d in others if d.type == device.type)
        spare = next(alike, None) if device.uuid is None and device.name not in there else None
        if spare is not None:
            del there[spare]
    devices = tuple(device for _, device in sorted((there | missing).items()))
    return replace(offer, devices=devices, closed=offer.closed.union(missing))
