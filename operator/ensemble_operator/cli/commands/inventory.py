"""`ensemblectl inventory`: the devices of a cluster and the ensembles that hold them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.cluster.client import Cluster, KubeObject
from ensemble_operator.cli.output import OutputFormat, emit, titled_table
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
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.gpu_support import BUILDS, FRAMEWORKS

if TYPE_CHECKING:
    from rich.console import RenderableType

_MIB = 2**20
Holders = dict[tuple[str, str], str]
"""(node, device) -> namespace/name of the ensemble that holds it."""


def show_inventory(cluster: Cluster, output: OutputFormat) -> None:
    """Print each node with its devices, their holders, and the reasons why devices are unavailable.

    Raises:
        EnsembleError: The API request failed, or the user lacks permission to list nodes.
    """
    pods = cluster.pods(all_namespaces=True)
    snapshot, holders = read_inventory(cluster, pods), _find_holders(pods)
    emit(output, [_node_document(node, holders) for node in snapshot.nodes], lambda: _render(snapshot, holders))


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
        conditions = (pod.get("status") or {}).get("conditions") or ()
        if not any((c["type"], c["status"]) == ("Ready", "True") for c in conditions):
            continue
        for device in parse_devices(pod["metadata"].get("annotations") or {}):
            if device.kind is DeviceKind.GPU and device.name not in broken.get(device.node, ()):
                gpus.setdefault(device.node, []).append(device)
    return gpus


def _find_holders(pods: Iterable[KubeObject]) -> Holders:
    holders: Holders = {}
    for pod in pods:
        if (use := parse_pod_usage(pod)) is not None and use.holds is not None:
            labels = pod["metadata"].get("labels") or {}
            holders |= dict.fromkeys(use.holds, f"{use.namespace}/{labels.get(ENSEMBLE) or use.name}")
    return holders


def _node_document(node: Node, holders: Holders) -> dict[str, Any]:
    return {
        "name": node.name,
        "ready": node.ready,
        "excluded": node.excluded,
        "taints": [str(taint) for taint in node.taints],
        "source": node.source.value,
        "coresFree": node.cpu_free_millis / 1000,
        "memoryFreeMib": node.memory_free_bytes // _MIB,
        "devices": [_device_document(device, holders) for device in node.devices],
        "cpuDevicesHeldBy": dict(sorted(_count_cpu_devices(node, holders).items())),
        "notes": _list_notes(node),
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


def _device_document(device: Device, holders: Holders) -> dict[str, Any]:
    return {
        "name": device.name,
        "type": device.type,
        "memoryMib": device.memory_bytes // _MIB,
        "uuid": device.uuid,
        "heldBy": holders.get((device.node, device.name)),
    }


def _count_cpu_devices(node: Node, holders: Holders) -> Counter[str]:
    """Count the node's CPU devices per holding ensemble."""
    gpus = {device.name for device in node.devices}
    return Counter(holder for (name, device), holder in holders.items() if name == node.name and device not in gpus)


def _render(snapshot: Inventory, holders: Holders) -> RenderableType:
    from rich.console import Group

    columns = ["node", "state", "from", "type", "held by", "devices", "free", "MiB each", "cores", "MiB"]
    rows = [row for node in snapshot.nodes for row in _node_rows(node, holders)]
    notes = [f"{node.name}: {note}" for node in snapshot.nodes for note in _list_notes(node)]
    total = sum(len(node.devices) for node in snapshot.nodes)
    held = sum((d.node, d.name) in holders for node in snapshot.nodes for d in node.devices)
    title = f"{len(snapshot.nodes)} nodes, {total} GPUs, {total - held} of them free for ensembles"
    return Group(titled_table(title, columns, rows, left=5), *notes)


def _node_rows(node: Node, holders: Holders) -> list[list[str]]:
    """Return one table row per device type of a node, or a single row if it has no devices."""
    taints = [str(taint) for taint in node.taints]
    state = ", ".join([node.excluded or "Ready", *taints])
    size = [f"{node.cpu_free_millis / 1000:g}", f"{node.memory_free_bytes // _MIB:,}"]
    kinds: dict[tuple[str, int], list[Device]] = {}
    for device in node.devices:
        kinds.setdefault((device.type, device.memory_bytes), []).append(device)
    rows = []
    for (type_, memory), devices in sorted(kinds.items()):
        held = Counter(holders[d.node, d.name] for d in devices if (d.node, d.name) in holders)
        names = ", ".join(f"{holder} ({count})" for holder, count in sorted(held.items()))
        counts = [str(len(devices)), str(len(devices) - held.total()), f"{memory // _MIB:,}"]
        rows.append([node.name, state, node.source.value, type_, names, *counts, *size])
    return rows or [[node.name, state, node.source.value, "-", "", "0", "0", "-", *size]]
