"""Lists the devices of a cluster and the ensembles that hold them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from rich.console import Group, RenderableType

from ensemble_operator.inventory.builder import build_inventory
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_platforms import explain_unsupported_gpu
from ensemble_operator.inventory.node import Inventory, Node, parse_node
from ensemble_operator.inventory.slices import parse_slice
from ensemble_operator.inventory.usage import (
    collect_broken_devices,
    collect_held_devices,
    parse_claim_usage,
    parse_pod_usage,
)
from ensemble_operator.manifests.labels import ENSEMBLE, parse_devices
from ensemble_operator.profiles.table import MIB
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.gpu_support import BUILDS, FRAMEWORKS
from ensemblectl.clients.cluster import Cluster, KubeObject, get_status
from ensemblectl.errors import ServerRefusedError
from ensemblectl.util.reports.terminal import titled_table

Holders = dict[tuple[str, str], str]
"""(node, device) -> namespace/name of the ensemble that holds it. For a shared GPU, the name is `*`."""
Shares = dict[tuple[str, str], list[dict[str, Any]]]
"""(node, GPU) -> the document of each share."""


@dataclass(frozen=True)
class DeviceListing:
    """The devices of a cluster."""

    inventory: Inventory
    holders: Holders
    documents: list[dict[str, Any]]
    """Each node as plain data, with the reasons why devices are unavailable."""


def list_devices(cluster: Cluster) -> DeviceListing:
    """Read the nodes, their devices and the holders of these.

    Raises:
        EnsembleError: The API request failed, or the user lacks permission to list nodes.
    """
    pods = cluster.pods(all_namespaces=True)
    inventory = read_inventory(cluster, pods)
    holders = _find_holders(pods)
    ensembles: Iterable[KubeObject] = ()
    with suppress(ServerRefusedError):  # the user may read pods, but not ensembles
        ensembles = cluster.all_ensembles()
    shares = _find_shares(ensembles, pods)
    avoidance = _describe_avoided_nodes(ensembles)
    documents = [_node_document(node, holders, shares, avoidance.get(node.name, [])) for node in inventory.nodes]
    return DeviceListing(inventory, holders, documents)


def _describe_avoided_nodes(ensembles: Iterable[KubeObject]) -> dict[str, list[str]]:
    """Return, by node, a note for each ensemble whose pod did not work there."""
    notes: dict[str, list[str]] = {}
    for ensemble in ensembles:
        name = f"{ensemble['metadata']['namespace']}/{ensemble['metadata']['name']}"
        for avoided in get_status(ensemble).get("avoidedNodes") or ():
            notes.setdefault(avoided["node"], []).append(f"{name} avoids it after a {avoided['reason']}")
    return notes


def read_inventory(cluster: Cluster, pods: Iterable[KubeObject]) -> Inventory:
    """Build the inventory as the operator does, ignoring any static inventory."""
    uses = [use for pod in pods if (use := parse_pod_usage(pod)) is not None]
    claims = [taken for claim in cluster.claims() if (taken := parse_claim_usage(claim)) is not None]
    nodes = [parse_node(node) for node in cluster.nodes()]
    slices = [parse_slice(s) for s in cluster.slices()]
    broken = collect_broken_devices(uses)
    return build_inventory(
        nodes, uses, slices, claims, held=collect_held_devices(uses), broken=broken, kept=_gpus_in_use(pods, broken)
    )


def _gpus_in_use(pods: Iterable[KubeObject], broken: Mapping[str, Collection[str]]) -> dict[str, list[Device]]:
    """Return, per node, the healthy GPUs that ready ensemble pods hold, even if the node stopped reporting them."""
    gpus: dict[str, list[Device]] = {}
    for pod in pods:
        conditions = get_status(pod).get("conditions") or ()
        if not any((c["type"], c["status"]) == ("Ready", "True") for c in conditions):
            continue
        for device in parse_devices(pod["metadata"].get("annotations") or {}):
            if device.kind is DeviceKind.GPU and device.whole.name not in broken.get(device.node, ()):
                gpus.setdefault(device.node, []).append(device)
    return gpus


def _find_holders(pods: Iterable[KubeObject]) -> Holders:
    holders: Holders = {}
    for pod in pods:
        if (use := parse_pod_usage(pod)) is not None and use.holds is not None:
            labels = pod["metadata"].get("labels") or {}
            name = "*" if use.shares else labels.get(ENSEMBLE) or use.name
            holders |= dict.fromkeys(use.holds, f"{use.namespace}/{name}")
    return holders


def _find_shares(ensembles: Iterable[KubeObject], pods: Iterable[KubeObject]) -> Shares:
    """Return the shares of pods. GPU time is the current one from the status, or else the one at placement."""
    found: list[tuple[str, Device]] = []
    for pod in pods:
        if (use := parse_pod_usage(pod)) is not None and use.shares and use.consistent:
            with suppress(ValueError):  # a malformed annotation
                found += [(use.name, device) for device in parse_devices(pod["metadata"]["annotations"])]
    current = {}
    for ensemble in ensembles:
        for row in get_status(ensemble).get("matrix") or ():
            current[ensemble["metadata"]["namespace"], row["node"], row["device"]] = row.get("gpuTime")
    shares: Shares = {}
    for name, device in sorted(found, key=lambda one: one[0]):
        if (share := device.share) is not None:
            time = current.get((device.tenant, device.node, device.name)) or round(share.rate * share.seconds, 6)
            document = {"ensemble": share.ensemble, "pod": name, "memoryMib": device.memory_bytes // MIB}
            shares.setdefault(device.gpu_slot, []).append(document | {"gpuTime": time})
    return shares


def _node_document(node: Node, holders: Holders, shares: Shares, avoidance: list[str]) -> dict[str, Any]:
    gpus = {device.name for device in node.devices}
    cpus = Counter(holder for (name, device), holder in holders.items() if name == node.name and device not in gpus)
    return {
        "name": node.name,
        "ready": node.ready,
        "excluded": node.excluded,
        "taints": [str(taint) for taint in node.taints],
        "source": node.source.value,
        "coresFree": node.cpu_free_millis / 1000,
        "memoryFreeMib": node.memory_free_bytes // MIB,
        "devices": [_device_document(device, holders, shares.get(device.gpu_slot, [])) for device in node.devices],
        "cpuDevicesHeldBy": dict(sorted(cpus.items())),
        "notes": [*_list_notes(node), *avoidance],
    }


def _list_notes(node: Node) -> list[str]:
    """Return a node's notes, and the limits of its GPUs under the released images."""
    notes = list(node.notes)
    for kind, platform in node.gpu_platforms.items():
        if unsupported := explain_unsupported_gpu(kind, platform, FRAMEWORKS, BUILDS):
            notes.append(unsupported)
        elif mismatch := BUILDS[0].explain_mismatch(platform, FRAMEWORKS):
            notes.append(f"its {kind} needs the cuda12 image, because the full image {mismatch}")
    return notes


def _device_document(device: Device, holders: Holders, shares: list[dict[str, Any]]) -> dict[str, Any]:
    parts = device.slots if device.is_partitioned else 1
    usage = {
        "shares": shares,
        "memoryUsed": round(sum(share["memoryMib"] for share in shares) * MIB / device.memory_bytes / parts, 4),
        "gpuTime": round(sum(share["gpuTime"] for share in shares) / parts, 4),
    }
    return {
        "name": device.name,
        "type": device.type,
        "memoryMib": device.memory_bytes // MIB,
        "uuid": device.uuid,
        "heldBy": holders.get((device.node, device.name)),
        **(usage if shares else {}),
    }


def render_inventory(snapshot: Inventory, holders: Holders, documents: list[dict[str, Any]]) -> RenderableType:
    """Return the table of the nodes, their notes, and a table for each shared GPU."""
    columns = ["node", "state", "from", "type", "held by", "devices", "free", "MiB each", "cores", "MiB"]
    rows = [row for node in snapshot.nodes for row in _node_rows(node, holders)]
    notes = [f"{node['name']}: {note}" for node in documents for note in node["notes"]]
    total = sum(len(node.devices) for node in snapshot.nodes)
    held = sum((d.node, d.name) in holders for node in snapshot.nodes for d in node.devices)
    title = f"{len(snapshot.nodes)} nodes, {total} GPUs, {total - held} of them free for ensembles"
    shared = [_render_shares(node["name"], gpu) for node in documents for gpu in node["devices"] if "shares" in gpu]
    return Group(titled_table(title, columns, rows, left=5), *notes, *shared)


def _render_shares(node: str, gpu: Mapping[str, Any]) -> RenderableType:
    title = f"\n{node}/{gpu['name']} is shared: {gpu['memoryUsed']:.0%} of its memory, {gpu['gpuTime']:.0%} of its time"
    rows = [[one["ensemble"], one["pod"], f"{one['memoryMib']:,}", f"{one['gpuTime']:.1%}"] for one in gpu["shares"]]
    return titled_table(title, ["ensemble", "pod", "MiB", "GPU time"], rows, left=2)


def _node_rows(node: Node, holders: Holders) -> list[list[str]]:
    """Return one table row per device type of a node, or a single row if it has no devices."""
    state = ", ".join([node.excluded or "Ready", *map(str, node.taints)])
    size = [f"{node.cpu_free_millis / 1000:g}", f"{node.memory_free_bytes // MIB:,}"]
    kinds: dict[tuple[str, int], list[Device]] = {}
    for device in node.devices:
        kinds.setdefault((device.type, device.memory_bytes), []).append(device)
    rows = []
    for (type_, memory), devices in sorted(kinds.items()):
        held = Counter(holders[d.node, d.name] for d in devices if (d.node, d.name) in holders)
        names = ", ".join(f"{holder} ({count})" for holder, count in sorted(held.items()))
        counts = [str(len(devices)), str(len(devices) - held.total()), f"{memory // MIB:,}"]
        rows.append([node.name, state, node.source.value, type_, names, *counts, *size])
    return rows or [[node.name, state, node.source.value, "-", "", "0", "0", "-", *size]]
