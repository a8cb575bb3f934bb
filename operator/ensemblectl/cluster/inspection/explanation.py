"""Reconstructs the plans that a deployed ensemble runs, and finds the reasons why it is pending or unhealthy."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from pydantic import ValidationError
from rich.console import Group, RenderableType
from rich.text import Text

from ensemble_operator.api.autoscaling import Scale
from ensemble_operator.api.cpu_types import to_generic_type
from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.inventory.cpu import get_memory_ceiling
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.gateway_capacity import describe_gateway_bottleneck
from ensemble_operator.manifests.planning_problem import build_problem, with_stage_ratios
from ensemble_operator.manifests.profiling import RowSize, select_profiles
from ensemble_operator.planner import Plan, Problem, given_plan, with_pairs
from ensemble_operator.profiles.table import parse_model_profiles
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError, ManifestError
from ensemblectl.clients.cluster import Cluster, KubeObject, get_status
from ensemblectl.cluster.inspection.devices import read_inventory
from ensemblectl.cluster.inspection.problems import describe_problem, read_problems
from ensemblectl.util.reports.plan_tables import render_explanation

Cells = dict[tuple[str, str, str], int]
_URI_ANNOTATION = "ensembles.dev/uri"


@dataclass(frozen=True)
class EnsembleExplanation:
    """The problems and the plans of a deployed ensemble."""

    body: KubeObject
    reasons: list[str]
    remedies: list[str]
    plans: dict[int, Plan]
    """By replica."""


def explain_ensemble(cluster: Cluster, name: str) -> EnsembleExplanation:
    """Read an ensemble and its pods.

    Raises:
        EnsembleError: The ensemble does not exist, or the API request failed.
    """
    (body,) = cluster.ensembles(name)
    status = get_status(body)
    problems = read_problems(cluster, body)
    reasons = [describe_problem(problem, body) for problem in problems]
    remedies = [problem.remedy for problem in problems if problem.remedy]
    plans: dict[int, Plan] = {}
    pods = cluster.pods(f"{labels.ENSEMBLE}={name},app.kubernetes.io/component={labels.SERVING}")
    for replica, (devices, cells, reached) in sorted(_read_replicas(pods).items()):
        try:
            problem = _with_transform_cores(_build_problem(cluster, body, devices, reached), pods, replica)
            plans[replica] = reconstruct_plan(problem, cells)
        except EnsembleError as error:
            reasons.append(f"cannot reconstruct the plan of replica {replica}: {error}")
    if not pods and status.get("matrix"):
        plans[0] = reconstruct_plan(*_read_status_matrix(cluster, body))
    if not plans and not reasons:
        reasons.append("the ensemble has no pods")
    return EnsembleExplanation(body, reasons, list(dict.fromkeys(remedies)), plans)


def _read_replicas(pods: list[KubeObject]) -> dict[int, tuple[tuple[Device, ...], Cells, tuple[float, ...]]]:
    """Return each replica's devices, cells and cascade stage ratios, as recorded on its pods.

    If a replica has pods of two plans, the newer plan is used.
    """
    by_replica: dict[int, dict[str, list[tuple[Mapping[str, Any], str]]]] = defaultdict(lambda: defaultdict(list))
    for pod in sorted(pods, key=lambda pod: str(pod["metadata"]["creationTimestamp"])):
        metadata = pod["metadata"]
        if "deletionTimestamp" not in metadata and labels.COPY in metadata["labels"]:
            placement = metadata["annotations"], pod["spec"].get("nodeName") or ""
            by_replica[int(metadata["labels"][labels.COPY])][metadata["labels"][labels.PLAN]].append(placement)
    replicas = {}
    for replica, plans in by_replica.items():
        placements = list(plans.values())[-1]
        devices = {(d.node, d.name): d for placement in placements for d in labels.parse_devices(*placement)}
        cells = {(d.node, d.name, m): size for placement in placements for d, m, size in labels.parse_cells(*placement)}
        # Only the leader pod records the ratios.
        reached = max(labels.parse_stage_ratios(annotations) for annotations, _ in placements)
        replicas[replica] = (tuple(devices.values()), cells, reached)
    return replicas


def _with_transform_cores(problem: Problem, pods: list[KubeObject], replica: int) -> Problem:
    """Return the problem with the cores that the newest head pod of a replica has for its transforms."""
    if problem.transform is None:
        return problem
    cores = 0
    for pod in sorted(pods, key=lambda pod: str(pod["metadata"]["creationTimestamp"])):
        recorded = labels.parse_transform_cores(pod["metadata"]["annotations"])
        if recorded is not None and pod["metadata"]["labels"].get(labels.COPY) == str(replica):
            cores = recorded.cores
    return replace(problem, transform=replace(problem.transform, cores=cores))


def reconstruct_plan(problem: Problem, cells: Cells) -> Plan:
    """Rebuild a plan from its cells. A CPU device without cells is the second device of a partitioned member."""
    paired = with_pairs(problem, frozenset(member.name for member in problem.members if member.pairs))
    busy = {place[:2] for place in cells}
    idle = paired is not None and not any((d.node, d.name) in busy for d in paired.companions.values())
    return given_plan(paired if paired is not None and idle else problem, cells)


def _read_status_matrix(cluster: Cluster, body: KubeObject) -> tuple[Problem, Cells]:
    """Read the plan from `status.matrix`, for mode PlanOnly, which creates no pods."""
    nodes = {node.name: node for node in read_inventory(cluster, cluster.pods(all_namespaces=True)).nodes}
    devices, cells = [], Cells()
    for row in body["status"]["matrix"]:
        node, cores = nodes.get(row["node"]), re.fullmatch(r"cpu-(\d+)", to_generic_type(row["type"]))
        if node is None:
            raise ManifestError(f"the plan uses node {row['node']}, which does not exist; wait for a new plan")
        known = {device.name: device for device in node.devices}
        if cores is not None:
            memory = get_memory_ceiling(node)
            devices.append(Device(row["device"], node.name, DeviceKind.CPU, row["type"], memory))
        elif row["device"] in known:
            devices.append(known[row["device"]])
        cells |= {(node.name, row["device"], cell["member"]): cell["batchSize"] for cell in row["cells"]}
    return _build_problem(cluster, body, tuple(devices)), cells


def _build_problem(
    cluster: Cluster, body: KubeObject, devices: tuple[Device, ...], reached: tuple[float, ...] = ()
) -> Problem:
    spec = with_stage_ratios(parse_deployed_spec(body), reached)
    profiles = list(_list_profiles(cluster))
    by_uri = {uri: profile.spec.model.sha256 for profile, uri in profiles if uri}
    digests = {}
    for member in spec.members:
        digest = member.digest or by_uri.get(member.model.uri)
        if digest is not None:
            digests[member.name] = digest
    if missing := [m.name for m in spec.members if m.name not in digests]:
        raise ManifestError(f"no ModelProfile records the digest of {', '.join(missing)}")
    known = parse_model_profiles(select_profiles((profile for profile, _ in profiles), RowSize(spec.row_bytes)))
    return build_problem(spec, digests, devices, known, pairs=True, folds=True)


def parse_deployed_spec(body: KubeObject) -> EnsembleSpec:
    """Return the spec of an InferenceEnsemble from the API server, or raise `ManifestError`."""
    metadata = {key: body["metadata"][key] for key in ("name", "namespace")}
    document = {**body, "metadata": metadata, "status": None}
    try:
        return InferenceEnsemble.model_validate_json(json.dumps(document), by_alias=True, by_name=False).spec
    except ValidationError as error:
        cause = error.errors()[0]["msg"]
        raise ManifestError(f"cannot parse the spec: {cause}; upgrade ensemblectl to the operator's version") from error


def _list_profiles(cluster: Cluster) -> Iterator[tuple[ModelProfile, str | None]]:
    for body in cluster.profiles():
        try:
            profile = ModelProfile.model_validate_json(json.dumps({k: v for k, v in body.items() if k != "status"}))
        except ValidationError:
            continue  # the operator also skips it, and logs that
        yield profile, (body["metadata"].get("annotations") or {}).get(_URI_ANNOTATION)


def render_deployment(
    body: KubeObject, reasons: list[str], plans: Mapping[int, Plan], remedies: list[str]
) -> RenderableType:
    """Return an ensemble's problems, the explained plan of each replica, and what to do."""
    name = body["metadata"]["name"]
    parts: list[RenderableType] = [*reasons]
    if scaling := get_status(body).get("autoscaling"):
        unit = "items" if body["spec"].get("transforms") else "rows"
        scale = Scale(scaling["replicas"], scaling["devicesPerReplica"], scaling["idle"])
        parts += ["", Text(f"Autoscaling: {scale}, for {scaling['capacity']:,.0f} {unit}/s", style="bold")]
        parts += [f"- {x['time']} {x['reason']} {x['message']}" for x in scaling.get("decisions", ())]
    for replica, plan in plans.items():
        title = f"Plan {plan.digest} of {name}" + (f", replica {replica}" if len(plans) > 1 else "")
        gateway_limit = describe_gateway_bottleneck(parse_deployed_spec(body), plan)
        parts += ["", Text(title, style="bold"), "", render_explanation(plan, gateway_limit=gateway_limit)]
    otherwise = (
        "The ensemble is not as specified yet. If that lasts, act on the first line above."
        if reasons
        else "No action is needed."
    )
    actions = [Text(f"- {remedy}") for remedy in remedies] or [Text(otherwise)]
    parts += ["", Text("What to do", style="bold"), *actions]
    return Group(*parts)
