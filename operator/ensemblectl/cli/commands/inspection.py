"""`status`, `inventory` and `explain`, which show what a cluster runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import ContextOption, NameArgument, NamespaceOption, OutputOption
from ensemblectl.cli.output import OutputFormat, emit

if TYPE_CHECKING:
    from ensemblectl.clients.cluster import Cluster


def status(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="The ensemble's name. Default: all.")] = None,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
    *,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="List the ensembles of all namespaces.")
    ] = False,
) -> None:
    """Show the status of ensembles in a cluster: conditions, devices, predicted and observed rate, last failure.

    [bold]Examples[/]

        ensemblectl status -A

        ensemblectl status digits -n vision -o json
    """
    from ensemblectl.clients.cluster import connect

    if all_namespaces and name is not None:
        raise typer.BadParameter("expected either a name or --all-namespaces")
    cluster = connect(context, namespace)
    if all_namespaces:
        show_fleet_status(cluster, output)
    else:
        show_status(cluster, name, output)


def inventory(context: ContextOption = None, output: OutputOption = OutputFormat.TABLE) -> None:
    """Show the devices of every node, the ensembles that hold them, and why any are unavailable.

    Requires permission to list nodes, and pods in all namespaces. A static inventory is ignored.
    """
    from ensemblectl.clients.cluster import connect

    show_inventory(connect(context, None), output)


def explain(
    name: NameArgument,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Explain the plan of a deployed ensemble, and why it is pending or unhealthy."""
    from ensemblectl.clients.cluster import connect

    show_explanation(connect(context, namespace), name, output)


def show_status(cluster: Cluster, name: str | None, output: OutputFormat) -> None:
    """Print the full status of one ensemble, or one line for each ensemble in the namespace.

    Raises:
        EnsembleError: The ensemble does not exist, or the API request failed.
    """
    from ensemblectl.cluster.inspection.status import build_status_document, render_status, render_status_list

    ensembles = cluster.ensembles(name)
    documents = [build_status_document(body) for body in ensembles]
    if name is not None:
        emit(output, documents[0], lambda: render_status(ensembles[0]))
    else:
        emit(output, documents, lambda: render_status_list(ensembles, cluster.namespace))


def show_fleet_status(cluster: Cluster, output: OutputFormat) -> None:
    """Print one line for each ensemble in the cluster.

    Raises:
        EnsembleError: The API request failed.
    """
    from ensemblectl.cluster.inspection.status import build_status_document, render_fleet_status

    ensembles = cluster.all_ensembles()
    emit(output, [build_status_document(body) for body in ensembles], lambda: render_fleet_status(ensembles))


def show_inventory(cluster: Cluster, output: OutputFormat) -> None:
    """Print each node with its devices, their holders, and the reasons why devices are unavailable.

    Raises:
        EnsembleError: The API request failed, or the user lacks permission to list nodes.
    """
    from ensemblectl.cluster.inspection.devices import list_devices, render_inventory

    listing = list_devices(cluster)
    emit(output, listing.documents, lambda: render_inventory(listing.inventory, listing.holders, listing.documents))


def show_explanation(cluster: Cluster, name: str, output: OutputFormat) -> None:
    """Print an ensemble's problems, if any, and the explained plan of each replica.

    Raises:
        EnsembleError: The ensemble does not exist, or the API request failed.
    """
    from ensemblectl.clients.cluster import get_status
    from ensemblectl.cluster.inspection.explanation import explain_ensemble, render_deployment
    from ensemblectl.util.reports.plan_tables import explanation_document

    explained = explain_ensemble(cluster, name)
    replicas = [{"copy": replica, **explanation_document(plan)} for replica, plan in explained.plans.items()]
    document = {"name": name, "reasons": explained.reasons, "copies": replicas, "toDo": explained.remedies}
    scaling = get_status(explained.body).get("autoscaling")
    if scaling:
        document["autoscaling"] = scaling
    emit(
        output,
        document,
        lambda: render_deployment(explained.body, explained.reasons, explained.plans, explained.remedies),
    )
