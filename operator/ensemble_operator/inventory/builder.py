"""Builds the inventory: the devices that each node offers to ensembles, from all sources."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import (
    GPU,
    find_sharing_strategy,
    get_resource_name,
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
from ensemble_operator.inventory.static import StaticInventory, StaticNode, assume_node_record, offer_static_gpus
from ensemble_operator.inventory.usage import ClaimUsage, DeviceId, PodUsage, collect_foreign_devices

GPU_RESERVE_BYTES = 600 * 2**20
LINUX = ("linux",)

_CONFLICTING_SOURCES = (
    "both a DRA driver and a device plugin offer this node's GPUs, and neither sees the other's allocations; "
    "run only one of them on a node"
)
NOT_OFFERED = "GPUs are not offered to new pods at present"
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
    held = held or {}
    broken = broken or {}
    kept = kept or {}
    slices = tuple(slices)
    claims = tuple(claims)
    static_nodes = static.nodes if static else {}

    # 1. Sum what the pods use on each node.
    usage_by_node, bound_gpus = _sum_usage(pods, preemptible_below)

    # 2. Read what the DRA drivers publish.
    foreign = collect_foreign_devices(claims)
    releasing = _list_releasing_devices(claims)
    published = offer_published_gpus(slices, foreign, held, reserve_bytes, drivers, taint_rules, releasing)
    unknown_drivers = find_unknown_drivers(slices, drivers)
    slices_by_node = _group_slices(slices)

    inventory = []
    for record in _list_records(nodes, static_nodes):
        name = record.name
        usage = usage_by_node[name]
        held_gpus = held.get(name, ())

        # 3. Take the node's GPUs from one source. The static inventory is authoritative.
        if name in static_nodes:
            source = InventorySource.STATIC
            offer = offer_static_gpus(static_nodes[name], usage.sum_firm_requests(), held_gpus, reserve_bytes)
            if record.allocatable.get(GPU) == 0:  # the device plugin is down
                offer = _close_gpus(offer, {device.name for device in offer.devices})
        else:
            if usage.preemptible and _has_shared_gpus(record):
                usage.preemptible.clear()  # kube-scheduler preempts nothing while a shared GPU has slots left
            source, offer = _discover_gpus(
                record, published.get(name), usage, held_gpus, broken.get(name, ()), reserve_bytes
            )
            offer = _add_held_gpus(offer, [device.whole for device in kept.get(name, ())])

        # 4. Add its free resources, and the pods that could be preempted.
        occupants = _assign_occupants(usage.preemptible, offer.devices, held_gpus, bound_gpus)
        node = _build_node(
            record,
            source,
            offer,
            usage.requests,
            occupants,
            slices=slices_by_node[name],
            unknown_drivers=unknown_drivers.get(name, ()),
            platforms=platforms,
        )
        inventory.append(node)
    return Inventory(tuple(inventory))


@dataclass
class _NodeUsage:
    """The resource requests of one node's pods."""

    requests: Counter[str] = field(default_factory=Counter)
    preemptible: list[PodUsage] = field(default_factory=list)

    def sum_firm_requests(self) -> Counter[str]:
        """Return the requests that preemption cannot free."""
        requests = self.requests
        for pod in self.preemptible:
            requests = requests - Counter(pod.requests)
        return requests


def _sum_usage(
    pods: Iterable[PodUsage], preemptible_below: int | None
) -> tuple[defaultdict[str, _NodeUsage], set[tuple[str, str]]]:
    """Return the usage by node, and the node and name of each device that a scheduled pod of ours holds."""
    usage_by_node: defaultdict[str, _NodeUsage] = defaultdict(_NodeUsage)
    bound_gpus: set[tuple[str, str]] = set()
    for pod in pods:
        devices = pod.holds or ()
        if pod.node:
            bound_gpus.update(devices)
        # A pending pod of ours counts on the node for which it was planned.
        node = pod.node or next((name for name, _ in devices), "")
        usage = usage_by_node[node]
        is_foreign = pod.holds is None
        usage.requests.update(pod.requests if is_foreign else pod.beyond)
        usage.requests["pods"] += 1
        has_lower_priority = preemptible_below is not None and pod.priority < preemptible_below
        if has_lower_priority and is_foreign and not pod.daemon and select_gpu_requests(pod.requests):
            usage.preemptible.append(pod)
    return usage_by_node, bound_gpus


def _list_releasing_devices(claims: Iterable[ClaimUsage]) -> set[DeviceId]:
    """Return the devices of shared claims that are being deleted."""
    devices: set[DeviceId] = set()
    for claim in claims:
        if claim.shared and claim.deleting:
            devices.update(claim.devices)
    return devices


def _group_slices(slices: Iterable[ResourceSlice]) -> defaultdict[str, list[ResourceSlice]]:
    """Return the slices of each node, with the newest generation first."""
    slices_by_node = defaultdict(list)
    for part in sorted(slices, key=lambda part: (-part.generation, part.name)):
        for name in {device.node for device in part.devices}:
            slices_by_node[name].append(part)
    return slices_by_node


def _list_records(nodes: Iterable[NodeRecord], static_nodes: Mapping[str, StaticNode]) -> list[NodeRecord]:
    """Return the cluster's nodes and those that only the static inventory has, in the order of their names."""
    records = {node.name: node for node in nodes}
    for name, node in static_nodes.items():
        if name not in records:
            records[name] = assume_node_record(node)
    return [records[name] for name in sorted(records)]


def _has_shared_gpus(record: NodeRecord) -> bool:
    return any(find_sharing_strategy(record, resource) for resource in list_gpu_resources(record))


def _discover_gpus(
    record: NodeRecord,
    published: GpuOffer | None,
    usage: _NodeUsage,
    held: Collection[str],
    broken: Collection[str],
    reserve_bytes: int,
) -> tuple[InventorySource, GpuOffer]:
    """Return the GPUs that a node's DRA driver has `published`, or else those of its device plugin."""
    has_device_plugin = bool(list_gpu_resources(record))
    if published is not None and has_device_plugin:
        return InventorySource.NONE, GpuOffer(notes=(_CONFLICTING_SOURCES,))
    if published is not None:
        return InventorySource.RESOURCE_SLICES, published
    if has_device_plugin:
        offer = offer_labelled_gpus(record, usage.sum_firm_requests(), held, reserve_bytes, broken)
        return InventorySource.LABELS, offer
    return InventorySource.NONE, GpuOffer()


def _build_node(
    record: NodeRecord,
    source: InventorySource,
    offer: GpuOffer,
    requests: Counter[str],
    occupants: tuple[Occupant, ...],
    *,
    slices: Sequence[ResourceSlice],
    unknown_drivers: Iterable[str],
    platforms: Collection[str],
) -> Node:
    driver_notes = sorted(f"driver {driver} is not a known GPU driver" for driver in unknown_drivers)
    gpu_by_type = {gpu.type: gpu for gpu in offer.devices}
    cpu = record.allocatable.get("cpu", 0)
    memory = record.allocatable.get("memory", 0)
    return Node(
        name=record.name,
        ready=record.ready,
        excluded=_explain_exclusion(record, platforms),
        devices=offer.devices,
        cpu_millis=cpu,
        memory_bytes=memory,
        cpu_free_millis=max(0, cpu - requests["cpu"]),
        memory_free_bytes=max(0, memory - requests["memory"]),
        taints=record.taints,
        pods_free=record.allocatable.get("pods", UNLIMITED_PODS) - requests["pods"],
        labels=record.labels,
        source=source,
        notes=(*offer.notes, *driver_notes, *describe_other_vendors(record.allocatable)),
        memory_deficit_bytes=max(0, requests["memory"] - memory),
        occupants=occupants,
        foreign_gpus=sum(select_gpu_requests(requests).values()) + len(offer.barred),
        removable=KARPENTER_POOL in record.labels,
        gpu_platforms={kind: read_gpu_platform(gpu, record, slices) for kind, gpu in gpu_by_type.items()},
        closed_gpus=offer.closed,
    )


def _assign_occupants(
    pods: Collection[PodUsage], devices: Iterable[Device], held: Collection[str], bound: Collection[tuple[str, str]]
) -> tuple[Occupant, ...]:
    """Assign a node's anonymous GPUs to preemptible pods. The lowest priorities get those of our pending pods."""
    if not pods:
        return ()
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
    missing = _find_missing_gpus(offer, kept)
    if not missing:
        return offer
    there, ours = {device.name: device for device in offer.devices}, {device.name for device in kept}
    overcommitted_resources = set()
    for device in missing.values():
        if device.uuid is not None or device.name in there:
            continue
        others = (d for d in offer.devices if d.name in there and d.name not in ours and d.uuid is None)
        alike = (d.name for d in others if d.type == device.type)
        spare = next(alike, None)
        if spare is not None:
            del there[spare]
        else:
            overcommitted_resources.add(get_resource_name(device))
    devices = tuple(device for _, device in sorted((there | missing).items()))
    # kube-scheduler only counts such GPUs. While pods hold more than are allocatable, stopping one frees none.
    overcommitted = _list_slots(devices, overcommitted_resources)
    return _close_gpus(replace(offer, devices=devices), overcommitted.union(missing))


def _list_slots(devices: Iterable[Device], resources: Collection[str]) -> set[str]:
    """Return the names of the device-plugin GPUs of these extended resources."""
    anonymous = (device for device in devices if device.uuid is None)
    return {device.name for device in anonymous if get_resource_name(device) in resources}


def _find_missing_gpus(offer: GpuOffer, kept: Iterable[Device]) -> dict[str, Device]:
    """Return, by name, the GPUs of our pods that an offer lacks or describes with another type."""
    offered = {device.name: device for device in offer.devices}
    missing = {}
    for device in kept:
        namesake = offered.get(device.name)
        is_missing = namesake is None or (device.uuid is None and namesake.type != device.type)
        if is_missing and device.name not in offer.barred:
            missing[device.name] = device
    return missing


def _close_gpus(offer: GpuOffer, names: set[str]) -> GpuOffer:
    if not names:
        return offer
    note = f"{len(names)} of its {NOT_OFFERED}"
    return replace(offer, closed=offer.closed | names, notes=(*offer.notes, note))
