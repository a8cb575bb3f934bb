"""`ensemblectl inventory`: the devices of a cluster and the ensembles that hold them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from rich.console import Group, RenderableType

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory, Node
from ensemble_operator.profiles.table import MIB
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.clients.cluster import Cluster
from ensemblectl.cluster.inspection.devices import Holders, list_devices
from ensemblectl.util.reports.terminal import titled_table


def show_inventory(cluster: Cluster, output: OutputFormat) -> None:
    """Print each node with its devices, their holders, and the reasons why devices are unavailable.

    Raises:
        EnsembleError: The API request failed, or the user lacks permission to list nodes.
    """
    listing = list_devices(cluster)
    emit(output, listing.documents, lambda: _render(listing.inventory, listing.holders, listing.documents))


def _render(snapshot: Inventory, holders: Holders, documents: list[dict[str, Any]]) -> RenderableType:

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
