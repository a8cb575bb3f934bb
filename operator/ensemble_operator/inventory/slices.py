"""GPUs that drivers publish as ResourceSlices (dynamic resource allocation, resource.k8s.io/v1)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

from pydantic import Field

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import GpuOffer, InventorySource, compute_usable_bytes, parse_quantity
from ensemble_operator.inventory.usage import DeviceId
from ensemble_runtime.config import DeviceKind, Schema
from ensemble_runtime.config.base import device_type


@dataclass(frozen=True, slots=True)
class TaintRule:
    """A DeviceTaintRule: a taint that an administrator applies to published devices."""

    driver: str | None
    pool: str | None
    device: str | None
    effect: str

    def covers(self, device: DeviceId) -> bool:
        """Return whether the rule applies to a device. An unset field matches all devices."""
        wanted = (self.driver, self.pool, self.device)
        return all(want in (None, there) for want, there in zip(wanted, device, strict=True))


def parse_taint_rule(body: Mapping[str, Any]) -> TaintRule | None:
    """Parse a DeviceTaintRule. Return None if it has no selector; an empty selector matches all devices."""
    selector = body["spec"].get("deviceSelector")
    if selector is None:
        return None
    return TaintRule(
        selector.get("driver"), selector.get("pool"), selector.get("device"), body["spec"]["taint"]["effect"]
    )


_MIB = 2**20
_SHAREABLE_SLOTS = 32
"""The `slots` of a device that several claims may share, for which drivers state no limit."""
_BLOCKING_EFFECTS = ("NoSchedule", "NoExecute")


class DriverSchema(Schema):
    """The names that a DRA driver uses for the attributes and the capacity of its GPUs."""

    device_class: str = ""
    """The DeviceClass to claim from. If it is empty, the class has the driver's name."""
    device_classes: dict[str, str] = Field({})
    """The DeviceClass for each value of `kind` that `device_class` does not cover."""
    uuid: str = "uuid"
    product: str = "productName"
    kind: str = "type"
    gpu_kinds: frozenset[str] = frozenset({"gpu", "mig"})
    """The values of `kind` that denote GPUs. All devices of a driver without this attribute are GPUs."""
    profile: str = "profile"
    memory: str = "memory"


DRIVERS: Mapping[str, DriverSchema] = MappingProxyType(
    {"gpu.nvidia.com": DriverSchema(device_classes={"mig": "mig.nvidia.com"})}
)


@dataclass(frozen=True, slots=True)
class SliceDevice:
    """A device of a slice."""

    name: str
    node: str
    attributes: Mapping[str, str]
    """The attributes, without the driver's domain in their names."""
    capacity: Mapping[str, int]
    taints: tuple[str, ...]
    """The effects of its taints."""
    broken: bool
    """Whether its own driver tainted it. Pods should leave, although they are not evicted."""
    counters: frozenset[str]
    """The counter sets that it shares with other partitions of the same GPU."""
    shareable: bool


@dataclass(frozen=True, slots=True)
class ResourceSlice:
    """The relevant fields of a ResourceSlice."""

    name: str
    driver: str
    pool: str
    generation: int
    count: int
    """The number of slices in the complete pool."""
    devices: tuple[SliceDevice, ...]


def parse_slice(body: Mapping[str, Any]) -> ResourceSlice:
    """Parse a ResourceSlice, omitting devices that do not belong to a single node."""
    spec = body["spec"]
    pool = spec["pool"]
    everywhere = spec.get("nodeName") or ""
    devices = (_parse_device(d, d.get("nodeName") or everywhere, spec["driver"]) for d in spec.get("devices") or ())
    return ResourceSlice(
        name=body["metadata"]["name"],
        driver=spec["driver"],
        pool=pool["name"],
        generation=int(pool.get("generation") or 0),
        count=int(pool.get("resourceSliceCount") or 1),
        devices=tuple(device for device in devices if device.node),
    )


def offer_published_gpus(
    slices: Iterable[ResourceSlice],
    allocated: Collection[DeviceId],
    held: Mapping[str, Collection[str]],
    reserve_bytes: int,
    drivers: Mapping[str, DriverSchema] = DRIVERS,
    rules: Collection[TaintRule] = (),
    releasing: Collection[DeviceId] = (),
) -> dict[str, GpuOffer]:
    """Return the GPUs that DRA drivers publish, by node. Nodes without any are absent.

    Only the highest generation of a pool counts. Until all of its slices exist, the pool offers only the devices that
    our pods already hold.

    Args:
        allocated: The devices allocated to other claims.
        held: The names of the devices that our pods hold, by node.
        reserve_bytes: The memory of each GPU that members may not use.
        drivers: The drivers whose devices are GPUs. Others are ignored.
        rules: Device taints that do not appear in the slices.
        releasing: The devices of shared claims that are being deleted, and that no further pod can use.
    """
    pools: dict[tuple[str, str], list[ResourceSlice]] = {}
    for slice_ in slices:
        if slice_.driver in drivers:
            pools.setdefault((slice_.driver, slice_.pool), []).append(slice_)
    found: dict[str, dict[str, Device]] = {}
    notes: dict[str, list[str]] = {}
    barred: dict[str, set[str]] = {}
    closed: dict[str, set[str]] = {}
    for (driver, name), parts in sorted(pools.items()):
        schema, pool = drivers[driver], _assemble_pool(name, parts)
        used = {device for d, p, device in allocated if (d, p) == (driver, name)}
        for published_ in pool.devices:
            if not _is_gpu(published_, schema):
                continue
            more = tuple(rule.effect for rule in rules if rule.covers((driver, name, published_.name)))
            device = replace(published_, taints=published_.taints + more) if more else published_
            offered = found.setdefault(device.node, {})
            ours = device.name in held.get(device.node, ())
            # Another claim on a shareable GPU must not evict the pods that were there first.
            others = used - {device.name} if ours and device.shareable else used
            if device.name in others or device.broken or "NoExecute" in device.taints:
                barred.setdefault(device.node, set()).add(device.name)
            is_releasing = (driver, name, device.name) in releasing
            if any((device.name in used, is_releasing, "NoSchedule" in device.taints, pool.missing)):
                closed.setdefault(device.node, set()).add(device.name)
            reason = _explain_exclusion(device, schema, ours, pool, others, reserve_bytes)
            if reason is None and device.name in offered:
                reason = f"{device.name}: two drivers publish a device of this name"
            if reason is None:
                offered[device.name] = _to_gpu(device, driver, schema, reserve_bytes)
                if device.shareable:
                    note = "several claims may share it, so only ensembles with spec.devices.sharing use it"
                    notes.setdefault(device.node, []).append(f"{device.name}: {note}")
            elif reason:
                notes.setdefault(device.node, []).append(reason)
    return {
        node: GpuOffer(
            tuple(devices[name] for name in sorted(devices)),
            tuple(dict.fromkeys(notes.get(node, ()))),
            frozenset(barred.get(node, ())),
            frozenset(closed.get(node, ())),
        )
        for node, devices in found.items()
    }


def find_unknown_drivers(
    slices: Iterable[ResourceSlice], drivers: Mapping[str, DriverSchema] = DRIVERS
) -> dict[str, frozenset[str]]:
    """Return, by node, the drivers that publish devices and are not configured as GPU drivers."""
    found: dict[str, set[str]] = {}
    for slice_ in slices:
        if slice_.driver in drivers:
            continue
        for device in slice_.devices:
            found.setdefault(device.node, set()).add(slice_.driver)
    return {node: frozenset(names) for node, names in found.items()}


@dataclass(frozen=True, slots=True)
class _Pool:
    """The merged slices of a pool."""

    devices: tuple[SliceDevice, ...]
    """Sorted by name. An incomplete pool includes older generations, because the newest may lack devices."""
    missing: str
    """A description of the missing slices. It is empty if the pool is complete."""


def _assemble_pool(name: str, parts: Iterable[ResourceSlice]) -> _Pool:
    ordered = sorted(parts, key=lambda part: (part.generation, part.name))
    newest = [part for part in ordered if part.generation == ordered[-1].generation]
    count = newest[-1].count
    complete = len(newest) == count
    seen = {device.name: device for part in (newest if complete else ordered) for device in part.devices}
    missing = "" if complete else f"pool {name}: {len(newest)} of {count} slices of its newest generation exist"
    return _Pool(tuple(seen[name] for name in sorted(seen)), missing)


def _explain_exclusion(
    device: SliceDevice, schema: DriverSchema, ours: bool, pool: _Pool, used: Collection[str], reserve_bytes: int
) -> str | None:
    """Return why a GPU is not offered, '' if that needs no message, or None if it is offered."""
    name, partition = device.name, bool(device.attributes.get(schema.profile) and device.counters)
    if name in used:
        return ""
    if device.broken:
        return f"{name}: broken, according to a taint of its driver"
    if "NoExecute" in device.taints or ("NoSchedule" in device.taints and not ours):
        return f"{name}: tainted"
    if partition:
        return ""  # created on demand from a GPU that is offered as a whole
    if any(other.name in used and other.counters & device.counters for other in pool.devices):
        return f"{name}: parts of it are allocated"
    if not device.attributes.get(schema.product) or not device.attributes.get(schema.uuid):
        return f"{name}: the driver states no {schema.product} or no {schema.uuid}"
    if compute_usable_bytes(device.capacity.get(schema.memory, 0), reserve_bytes) <= 0:
        return f"{name}: the driver states no {schema.memory} beyond the reserve of {reserve_bytes // _MIB} MiB"
    return pool.missing if pool.missing and not ours else None


def _is_gpu(device: SliceDevice, schema: DriverSchema) -> bool:
    kind = device.attributes.get(schema.kind)
    return kind is None or kind in schema.gpu_kinds


def _to_gpu(device: SliceDevice, driver: str, schema: DriverSchema, reserve_bytes: int) -> Device:
    product, profile = device.attributes[schema.product], device.attributes.get(schema.profile)
    if profile and profile not in product:
        product = f"{product}-MIG-{profile}"
    return Device(
        name=device.name,
        node=device.node,
        kind=DeviceKind.GPU,
        type=device_type(product),
        memory_bytes=compute_usable_bytes(device.capacity[schema.memory], reserve_bytes),
        uuid=device.attributes[schema.uuid],
        source=InventorySource.RESOURCE_SLICES,
        driver=driver,
        device_class=schema.device_classes.get(device.attributes.get(schema.kind, "")),
        slots=_SHAREABLE_SLOTS if device.shareable else 0,
    )


def _parse_device(body: Mapping[str, Any], node: str, driver: str) -> SliceDevice:
    taints = body.get("taints") or ()
    return SliceDevice(
        name=body["name"],
        node=node,
        attributes=dict(_parse_attributes(body.get("attributes") or {})),
        capacity={_strip_domain(name): parse_quantity(c["value"]) for name, c in (body.get("capacity") or {}).items()},
        taints=tuple(taint["effect"] for taint in taints),
        broken=any(t["effect"] in _BLOCKING_EFFECTS and t["key"].startswith(f"{driver}/") for t in taints),
        counters=frozenset(c["counterSet"] for c in body.get("consumesCounters") or ()),
        shareable=bool(body.get("allowMultipleAllocations")),
    )


def _parse_attributes(attributes: Mapping[str, Mapping[str, Any]]) -> Iterator[tuple[str, str]]:
    for name, value in attributes.items():
        yield _strip_domain(name), str(next(iter(value.values()), ""))


def _strip_domain(name: str) -> str:
    return name.rpartition("/")[2]
