"""`ensemblectl explain`: the plan that a deployed ensemble runs, and the reasons why it is pending or unhealthy."""

from __future__ import annotations

from collections.abc import Mapping

from rich.console import Group, RenderableType
from rich.text import Text

from ensemble_operator.api.autoscaling import Scale
from ensemble_operator.manifests.gateway_capacity import describe_gateway_bottleneck
from ensemble_operator.planner import Plan
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.clients.cluster import Cluster, KubeObject, get_status
from ensemblectl.cluster.inspection.explanation import explain_ensemble, parse_deployed_spec
from ensemblectl.util.reports.plan_tables import explanation_document, render_explanation


def show_explanation(cluster: Cluster, name: str, output: OutputFormat) -> None:
    """Print an ensemble's problems, if any, and the explained plan of each replica.

    Raises:
        EnsembleError: The ensemble does not exist, or the API request failed.
    """
    explained = explain_ensemble(cluster, name)
    replicas = [{"copy": replica, **explanation_document(plan)} for replica, plan in explained.plans.items()]
    document = {"name": name, "reasons": explained.reasons, "copies": replicas, "toDo": explained.remedies}
    scaling = get_status(explained.body).get("autoscaling")
    if scaling:
        document["autoscaling"] = scaling
    emit(output, document, lambda: _render(explained.body, explained.reasons, explained.plans, explained.remedies))


def _render(body: KubeObject, reasons: list[str], plans: Mapping[int, Plan], remedies: list[str]) -> RenderableType:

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
