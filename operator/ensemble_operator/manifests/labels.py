"""Labels and annotations: what selects the objects of an ensemble, and what a restarted operator reads from pods."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind

MANAGER = "ensemble-operator"
GROUP = "ensembles.dev"

COMPONENT = "app.kubernetes.io/component"
ENSEMBLE = f"{GROUP}/ensemble"
PLAN = f"{GROUP}/plan"
REVISION = f"{GROUP}/revision"
COPY = f"{GROUP}/copy"
SHARD = f"{GROUP}/shard"
ROLE = f"{GROUP}/role"
CONFIG = f"{GROUP}/config"
"""On a pod and on its ConfigMap: the hash in that name. A ConfigMap stays as long as a pod that bears its label."""
METRICS_PORT = f"{GROUP}/metrics-port"
"""On a pod whose metrics have a port of their own."""
CELLS = f"{GROUP}/cells"
DEVICES = f"{GROUP}/devices"
REACHED = f"{GROUP}/reached"
ROW_BYTES = f"{GROUP}/row-bytes"
"""On a pod that measures: most bytes of a row that it measures with."""

HEAD, REMOTE = "head", "shard"
SERVING, PROFILER = "shard", "profiler"

Labels = dict[str, str]
Cell = tuple[Device, str, int]


def build_common_labels(ensemble: str, component: str = SERVING) -> Labels:
    """On everything that the operator makes for an ensemble."""
    return {
        "app.kubernetes.io/name": "ensemble-runtime",
        "app.kubernetes.io/instance": ensemble,
        COMPONENT: component,
        "app.kubernetes.io/managed-by": MANAGER,
        "app.kubernetes.io/part-of": "ensembles",
        ENSEMBLE: ensemble,
    }


def select_heads(ensemble: str) -> Labels:
    """Selects the pods that answer, one for each copy, of any revision."""
    return {ENSEMBLE: ensemble, ROLE: HEAD}


def label_metrics_port(port: int | None) -> Labels:
    """On a pod: where its metrics are, if not where it answers."""
    return {} if port is None else {METRICS_PORT: str(port)}


def format_selector(labels: Mapping[str, str]) -> str:
    """Labels as a selector is written, e.g. for `status.selector`."""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def annotate_devices(devices: Iterable[Device], cells: Iterable[Cell]) -> Labels:
    """The annotations that say what a pod holds and runs."""
    held = [
        {
            "name": d.name,
            "node": d.node,
            "kind": d.kind.value,
            "type": d.type,
            "memoryBytes": d.memory_bytes,
            "cores": list(d.cores),
            "uuid": d.uuid,
            "source": d.source,
            **({"driver": d.driver} if d.driver else {}),
            **({"awaits": dict(d.awaits)} if d.awaits else {}),
        }
        for d in devices
    ]
    run = [{"node": d.node, "device": d.name, "member": m, "batchSize": size} for d, m, size in cells]
    return {DEVICES: _dump_compact(held), CELLS: _dump_compact(run)}


def annotate_stage_ratios(reached: Iterable[float]) -> Labels:
    """The annotation of a cascade's head that says which shares of the rows its plan counts on, stage by stage."""
    shares = list(reached)
    return {REACHED: _dump_compact(shares)} if shares else {}


def parse_row_bytes(annotations: Mapping[str, str]) -> int | None:
    """The rows that a pod measures with; None where it does not say, as those of the first release."""
    said = annotations.get(ROW_BYTES, "")
    return int(said) if said.isdecimal() else None


def parse_stage_ratios(annotations: Mapping[str, str]) -> tuple[float, ...]:
    """What `annotate_stage_ratios` wrote; nothing where that is not what stands there."""
    try:
        return tuple(float(share) for share in json.loads(annotations.get(REACHED, "[]")))
    except (ValueError, TypeError):
        return ()


def parse_devices(annotations: Mapping[str, str], node: str = "") -> tuple[Device, ...]:
    """The devices that a pod of ours holds.

    Args:
        annotations: The pod's.
        node: Where it is; devices of a node that was to come are there then.

    Raises:
        ValueError: The annotation is not as `annotate_devices` writes it.
    """
    try:
        return tuple(
            Device(
                name=str(d["name"]),
                node=node if node and d.get("awaits") else str(d["node"]),
                kind=DeviceKind(d["kind"]),
                type=str(d["type"]),
                memory_bytes=int(d["memoryBytes"]),
                cores=tuple(d["cores"]),
                uuid=d["uuid"],
                source=str(d["source"]),
                driver=d.get("driver"),
                awaits=() if node else tuple(sorted((d.get("awaits") or {}).items())),
            )
            for d in json.loads(annotations.get(DEVICES, "[]"))
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"annotation {DEVICES}: {error!r}") from error


def parse_cells(annotations: Mapping[str, str], node: str = "") -> tuple[Cell, ...]:
    """The cells that a pod of ours runs, as `Plan.cells` has them; arguments as in `parse_devices`.

    Raises:
        ValueError: The annotations are not as `annotate_devices` writes them.
    """
    # Of one pod, all on one node: names tell its devices apart.
    devices = {d.name: d for d in parse_devices(annotations, node)}
    try:
        return tuple(
            (devices[c["device"]], str(c["member"]), int(c["batchSize"]))
            for c in json.loads(annotations.get(CELLS, "[]"))
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"annotation {CELLS}: {error!r}") from error


def _dump_compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"))
