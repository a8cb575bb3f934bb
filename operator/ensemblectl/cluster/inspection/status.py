"""Presents the status that the operator has written: in full for one ensemble, or as a line for each."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rich.console import Group, RenderableType

from ensemble_runtime.util.formatting import format_number
from ensemblectl.clients.cluster import KubeObject, get_status, is_stale
from ensemblectl.util.reports.terminal import titled_table

_NONE = "-"


def build_status_document(body: KubeObject) -> dict[str, Any]:
    """Return an ensemble's entry in the JSON or YAML output."""
    identity = {key: body["metadata"][key] for key in ("namespace", "name")}
    return identity | {"stale": is_stale(body), "status": get_status(body)}


def render_status_list(ensembles: list[KubeObject], namespace: str) -> RenderableType:
    """Return a table with a line for each ensemble of a namespace."""
    rows = [_summary_row(body, get_status(body)) for body in ensembles]
    return titled_table(f"Ensembles in namespace {namespace}", _list_columns(ensembles), rows, left=3)


def render_fleet_status(ensembles: list[KubeObject]) -> RenderableType:
    """Return a table with a line for each ensemble of the cluster."""
    rows = [[body["metadata"]["namespace"], *_summary_row(body, get_status(body))] for body in ensembles]
    return titled_table("Ensembles in all namespaces", ["namespace", *_list_columns(ensembles)], rows, left=4)


def _list_columns(ensembles: list[KubeObject]) -> list[str]:
    unit = "items" if any(body["spec"].get("transforms") for body in ensembles) else "rows"
    return ["name", "ready", "reason", "members", "replicas", "devices", "nodes", f"planned {unit}/s", "observed"]


def _get_desired_replicas(body: KubeObject) -> int:
    """Return the autoscaler's number of replicas, or else that of the spec."""
    scale = get_status(body).get("autoscaling") or body["spec"]
    return int(scale.get("replicas", 1))


def _summary_row(body: KubeObject, status: Mapping[str, Any]) -> list[str]:
    conditions = {c["type"]: c["status"] for c in status.get("conditions") or ()}
    ready = "stale" if is_stale(body) else conditions.get("Ready", "Unknown")
    replicas = f"{status.get('readyReplicas', 0)}/{_get_desired_replicas(body)}"
    counts = [str(status.get(field, _NONE)) for field in ("members", "devices", "nodes")]
    reason = status.get("reason") or ""
    return [body["metadata"]["name"], ready, reason, counts[0], replicas, *counts[1:], *_format_rates(status)]


def _format_rates(status: Mapping[str, Any]) -> list[str]:
    return [format_number(status[f]) if f in status else _NONE for f in ("rate", "observedRate")]


def render_status(body: KubeObject) -> RenderableType:
    """Return the summary, the conditions, the devices and the last failure of one ensemble."""
    status = get_status(body)
    parts: list[RenderableType] = ["\n".join(_header_lines(body, status)), ""]
    conditions = [[c["type"], c["status"], c["reason"], c.get("message", "")] for c in status.get("conditions") or ()]
    parts.append(titled_table("Conditions", ["type", "status", "reason", "message"], conditions, left=4))
    if matrix := status.get("matrix"):
        rows = [_matrix_row(row) for row in matrix]
        parts.append(titled_table("Devices", ["node", "device", "type", "UUID", "source", "members"], rows, left=6))
    if failure := status.get("lastFailure"):
        where = f"pod {failure['pod']}, container {failure['container']}"
        parts.append(f"last failure: {where}, exit code {failure['exitCode']}: {failure['message']}")
    return Group(*parts)


def _header_lines(body: KubeObject, status: Mapping[str, Any]) -> Iterator[str]:
    predicted, observed = _format_rates(status)
    replicas = f"{status.get('readyReplicas', 0)} of {_get_desired_replicas(body)}"
    yield f"{body['metadata']['name']}: {status.get('members', '0')} members, {replicas} replicas ready"
    if is_stale(body):
        yield "the operator has not observed the current spec yet; this status describes an earlier one"
    unit = "items" if body["spec"].get("transforms") else "rows"
    yield f"plan {status.get('plan') or _NONE}: {predicted} {unit}/s predicted, {observed} observed"
    if rollout := status.get("rollout"):
        yield from _rollout_lines(rollout)
    if runtime := status.get("runtime"):
        yield f"runtime: {', '.join([runtime['state'], *runtime.get('images', ())])}"
    if status.get("bottleneck"):
        yield f"bottleneck: {status['bottleneck']}"
    for url in status.get("endpoints") or ():
        yield f"endpoint: {url}"
    if inventory := status.get("inventory"):
        sources = ", ".join(inventory.get("sources") or ()) or "no source"
        devices, free = inventory.get("devices", 0), inventory.get("free", 0)
        yield f"inventory: {devices} eligible devices, {free} free ({sources})"


def _rollout_lines(rollout: Mapping[str, Any]) -> Iterator[str]:
    yield f"version: {rollout['version']}" + (f", candidate {rollout['candidate']}" if "candidate" in rollout else "")
    if "method" in rollout:
        yield f"rollout: {rollout.get('phase')}, {rollout['method']}: {rollout.get('message', '')}".removesuffix(": ")
    if "analysis" in rollout:
        yield f"analysis: {rollout['analysis']['message']}"
    if members := rollout.get("estimatedMembers"):
        yield f"not profiled yet, so memory and speed are a guess: {', '.join(members)}"


def _matrix_row(row: Mapping[str, Any]) -> list[str]:
    models = [f"{cell['member']} ({', '.join(_describe_cell(cell))})" for cell in row.get("cells") or ()]
    models += [f"{each['name']} ({', '.join(_describe_calls(each))})" for each in row.get("estimators") or ()]
    return [row["node"], row["device"], row["type"], row.get("uuid") or _NONE, row["source"], ", ".join(models)]


def _describe_cell(cell: Mapping[str, Any]) -> list[str]:
    demoted = [f"demoted {name}" for name in cell.get("demotedEngines") or ()]
    verification = [cell["verification"].lower()] if cell.get("verification") else []
    return [f"batch {cell['batchSize']}", *(cell.get("engines") or ()), *demoted, *verification, *_describe_calls(cell)]


def _describe_calls(model: Mapping[str, Any]) -> list[str]:
    calls = [f"{model['acceleratedPercent']}% of calls"] if "acceleratedPercent" in model else []
    if "ownMethodReason" in model:
        calls.append(f"own method: {model['ownMethodReason']}")
    return calls
