"""Labels that select an ensemble's objects, and annotations from which a restarted operator recovers its state."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from ensemble_operator.api.cpu_types import to_generic_type
from ensemble_operator.inventory.device import Device, GpuShare
from ensemble_operator.inventory.unpinned import ANY_NODE
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.rollouts.updates import Update
from ensemble_runtime.config.serving import MAX_TRANSFORM_WORKERS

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
"""The content hash, on a pod and on its ConfigMap. A ConfigMap is kept while a pod has its hash."""
METRICS_PORT = f"{GROUP}/metrics-port"
"""Set on pods that serve metrics on a separate port."""
CELLS = f"{GROUP}/cells"
DEVICES = f"{GROUP}/devices"
REACHED = f"{GROUP}/reached"
DOWNLOAD_SECRETS = f"{GROUP}/download-secrets"
"""The files that the pod's sidecars download, as comma-separated pairs NAME=SECRET."""
TRANSFORM_CORES = f"{GROUP}/transform-cores"
"""See `TransformCores`."""
ROW_BYTES = f"{GROUP}/row-bytes"
"""Set on profiling pods: the maximum size of the rows that they profile with."""
UPDATE = f"{GROUP}/update"
"""The `Update` that a pod's runtime reads through the downward API. A pod lacks it if it is too large."""
VERSION, CANDIDATE = f"{GROUP}/version", f"{GROUP}/candidate"
"""The IDs of the versions in that `Update`."""
FITTED = f"{GROUP}/fitted"
"""The hash of the `FittedFields` in a pod's configuration."""
MODEL_BYTES = f"{GROUP}/model-bytes"
"""The part of a pod's memory limit that models may use."""
_MAX_UPDATE_LENGTH = 128 * 1024
"""Half of the API server's limit for all annotations of an object."""

HEAD, REMOTE = "head", "shard"
SERVING, PROFILER = "shard", "profiler"
PREFLIGHT = "preflight"

Labels = dict[str, str]
Cell = tuple[Device, str, int]

IN_SERVICE: Mapping[str, str] = {SHARD: "0"}
"""The label without which the Service does not select a head pod. A head lacks it while a rollout holds it back.

The heads of every release have this label. A new one would have to be added to running pods during an upgrade, and the
EndpointSlice controller might see the new selector first, and find no pod.
"""


def build_common_labels(ensemble: str, component: str = SERVING) -> Labels:
    """Return the labels of every object that the operator creates for an ensemble."""
    return {
        "app.kubernetes.io/name": "ensemble-runtime",
        "app.kubernetes.io/instance": ensemble,
        COMPONENT: component,
        "app.kubernetes.io/managed-by": MANAGER,
        "app.kubernetes.io/part-of": "ensembles",
        ENSEMBLE: ensemble,
    }


def select_heads(ensemble: str) -> Labels:
    """Return the selector of the head pods of all replicas and revisions."""
    return {ENSEMBLE: ensemble, ROLE: HEAD}


def format_selector(labels: Mapping[str, str]) -> str:
    """Format labels as a selector string, for example for `status.selector`."""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def annotate_devices(devices: Iterable[Device], cells: Iterable[Cell], *, is_pinned: bool = True) -> Labels:
    """Return the annotations that record a pod's devices and cells."""
    if not is_pinned:
        # Every release moves the devices that await a node to the one on which their pod is scheduled.
        devices = [replace(device, node=ANY_NODE, awaits=(("kubernetes.io/os", "linux"),)) for device in devices]
        cells = [(replace(device, node=ANY_NODE), member, size) for device, member, size in cells]
    held = [
        {
            "name": d.whole.name,
            "node": d.node,
            "kind": d.kind.value,
            "type": to_generic_type(d.type),  # an older operator can read no other
            "memoryBytes": d.whole.memory_bytes,
            "cores": list(d.cores),
            "uuid": d.uuid,
            "source": d.source,
            **({"specificType": d.type} if d.type != to_generic_type(d.type) else {}),
            **({"driver": d.driver} if d.driver else {}),
            **({"awaits": dict(d.awaits)} if d.awaits else {}),
            **({"slots": d.slots} if d.slots else {}),
            **({"share": _dump_share(d, d.share)} if d.share else {}),
        }
        for d in devices
    ]
    run = [{"node": d.node, "device": d.whole.name, "member": m, "batchSize": size} for d, m, size in cells]
    return {DEVICES: _dump_compact(held), CELLS: _dump_compact(run)}


def _dump_share(device: Device, share: GpuShare) -> dict[str, Any]:
    """Describe a share. The rest of the annotation describes its GPU, which an older operator then leaves alone."""
    return {
        "name": device.name,
        "ensemble": share.ensemble,
        "memoryBytes": device.memory_bytes,
        "seconds": share.seconds,
        "rate": share.planned_rate,
        "p99Seconds": share.p99_seconds,
        "deviceClass": device.device_class,
    }


def _parse_share(gpu: Device, share: Mapping[str, Any] | None) -> Device:
    if share is None:
        return gpu
    size, seconds, rate = int(share["memoryBytes"]), float(share["seconds"]), float(share["rate"])
    target = None if share["p99Seconds"] is None else float(share["p99Seconds"])
    if not all(0 < number < math.inf for number in (size, gpu.memory_bytes, seconds, rate, target or 1)):
        raise ValueError(f"annotation {DEVICES}: the numbers of a share must be positive")
    parsed = GpuShare(gpu.name, gpu.memory_bytes, str(share["ensemble"]), seconds, rate, rate, target)
    return replace(gpu, name=str(share["name"]), memory_bytes=size, device_class=share["deviceClass"], share=parsed)


def annotate_stage_ratios(reached: Iterable[float]) -> Labels:
    """Return the annotation with the fraction of rows that the plan expects at each cascade stage."""
    shares = list(reached)
    return {REACHED: _dump_compact(shares)} if shares else {}


class TransformCores(NamedTuple):
    """The cores that a head pod requests for its transforms, and what they were chosen for."""

    cores: int
    seconds: float | None
    """The CPU seconds per item."""
    devices: int
    """The number of devices of its replica."""


def annotate_transform_cores(cores: TransformCores | None) -> Labels:
    """Return the annotation from which a restarted operator recovers the cores of a pod's transforms."""
    return {} if cores is None else {TRANSFORM_CORES: _dump_compact(cores._asdict())}


def parse_transform_cores(annotations: Mapping[str, str]) -> TransformCores | None:
    """Parse the annotation of `annotate_transform_cores`. A missing or malformed one gives None."""
    try:
        fields = json.loads(annotations[TRANSFORM_CORES])
        seconds = None if fields["seconds"] is None else float(fields["seconds"])
        parsed = TransformCores(int(fields["cores"]), seconds, int(fields["devices"]))
    except (KeyError, ValueError, TypeError, OverflowError):
        return None
    return parsed if 0 <= parsed.cores <= MAX_TRANSFORM_WORKERS else None


def annotate_update(update: Update) -> Labels:
    """Return the annotations that deliver an update to a pod, or none if it is too large."""
    text, candidate = update.model_dump_json(by_alias=True, exclude_none=True), update.candidate
    found = {UPDATE: text, VERSION: update.current.id, CANDIDATE: candidate.id if candidate else ""}
    return found if len(text.encode()) <= _MAX_UPDATE_LENGTH else {}


def annotate_download_secrets(secrets: Mapping[str, str]) -> Labels:
    """Return the annotation that records the Secrets of a pod's download sidecars, if it has any."""
    return {DOWNLOAD_SECRETS: ",".join(f"{file}={secret}" for file, secret in secrets.items())} if secrets else {}


def parse_download_secrets(annotations: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return each file that a pod's sidecars download, with its Secret."""
    pairs = (pair.partition("=") for pair in annotations.get(DOWNLOAD_SECRETS, "").split(","))
    return tuple((file, secret) for file, _, secret in pairs if secret)


def parse_versions(annotations: Mapping[str, str]) -> tuple[str, str]:
    """Return the IDs of the current version and the candidate that a pod was given. An absent one is empty."""
    return annotations.get(VERSION, ""), annotations.get(CANDIDATE, "")


def parse_model_bytes(annotations: Mapping[str, str]) -> int:
    """Return the memory that a pod's models may use, or 0 if it is unknown."""
    text = annotations.get(MODEL_BYTES, "")
    return int(text) if text.isdecimal() else 0


def parse_row_bytes(annotations: Mapping[str, str]) -> int | None:
    """Return the row size of a profiling pod, or None for pods of the first release."""
    text = annotations.get(ROW_BYTES, "")
    return int(text) if text.isdecimal() else None


def parse_stage_ratios(annotations: Mapping[str, str]) -> tuple[float, ...]:
    """Parse the annotation of `annotate_stage_ratios`. A missing or malformed one gives an empty tuple."""
    try:
        return tuple(float(share) for share in json.loads(annotations.get(REACHED, "[]")))
    except (ValueError, TypeError):
        return ()


def parse_devices(annotations: Mapping[str, str], node: str = "") -> tuple[Device, ...]:
    """Return the devices that one of our pods holds.

    Args:
        node: The node that the pod is bound to. It replaces the planned node of devices from a node pool.

    Raises:
        ValueError: The annotation is malformed.
    """
    try:
        listed = json.loads(annotations.get(DEVICES, "[]"))
        devices = (
            Device(
                name=str(d["name"]),
                node=node if node and d.get("awaits") else str(d["node"]),
                kind=DeviceKind(d["kind"]),
                type=_parse_type(d),
                memory_bytes=int(d["memoryBytes"]),
                cores=tuple(d["cores"]),
                uuid=d["uuid"],
                source=str(d["source"]),
                driver=d.get("driver"),
                awaits=() if node or d["node"] == ANY_NODE else tuple(sorted((d.get("awaits") or {}).items())),
                slots=int(d.get("slots", 0)),
            )
            for d in listed
        )
        return tuple(_parse_share(device, d.get("share")) for device, d in zip(devices, listed, strict=True))
    except (KeyError, TypeError, AttributeError, OverflowError) as error:
        raise ValueError(f"annotation {DEVICES}: {error!r}") from error


def _parse_type(device: Mapping[str, Any]) -> str:
    generic = str(device["type"])
    specific = str(device.get("specificType", generic))
    return specific if to_generic_type(specific) == generic else generic


def parse_cells(annotations: Mapping[str, str], node: str = "") -> tuple[Cell, ...]:
    """Return the cells of one of our pods in the form of `Plan.cells`. See `parse_devices` for the arguments.

    Raises:
        ValueError: An annotation is malformed.
    """
    # All devices of a pod are on one node, so their names are unique.
    devices = {d.whole.name: d for d in parse_devices(annotations, node)}
    try:
        return tuple(
            (devices[c["device"]], str(c["member"]), int(c["batchSize"]))
            for c in json.loads(annotations.get(CELLS, "[]"))
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"annotation {CELLS}: {error!r}") from error


def _dump_compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"))
