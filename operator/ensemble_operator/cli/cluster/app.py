"""The commands that ask a cluster, for `ensemblectl` and for `kubectl ensemble`."""

from __future__ import annotations

from typing import Annotated

import typer

from ensemble_operator.cli.options import OutputOption
from ensemble_operator.cli.output import OutputFormat

NamespaceOption = Annotated[
    str | None, typer.Option("--namespace", "-n", help="Namespace; by default that of the kubeconfig's context.")
]
ContextOption = Annotated[str | None, typer.Option(help="Context of the kubeconfig; by default the current one.")]


def status(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="An ensemble; without it all.")] = None,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Show how ensembles of a cluster fare: conditions, devices, predicted and observed rate, last failure.

    [bold]Examples[/]

        ensemblectl status

        ensemblectl status digits -n vision -o json
    """
    from ensemble_operator.cli.cluster.client import connect
    from ensemble_operator.cli.commands.status import show_status

    show_status(connect(context, namespace), name, output)


def inventory(context: ContextOption = None, output: OutputOption = OutputFormat.TABLE) -> None:
    """Show what a cluster has for ensembles: devices of every node, who holds them, and what is not offered, and why.

    Needs leave to read nodes and the pods of all namespaces. A static inventory is not looked at.
    """
    from ensemble_operator.cli.cluster.client import connect
    from ensemble_operator.cli.commands.inventory import show_inventory

    show_inventory(connect(context, None), output)


def explain(
    name: Annotated[str, typer.Argument(metavar="NAME", help="An ensemble.")],
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Show the plan that an ensemble of a cluster runs, with its reasons, and why what waits is waiting."""
    from ensemble_operator.cli.cluster.client import connect
    from ensemble_operator.cli.commands.explain import show_explanation

    show_explanation(connect(context, namespace), name, output)


def restart(
    name: Annotated[str, typer.Argument(metavar="NAME", help="An ensemble.")],
    namespace: NamespaceOption = None,
    context: ContextOption = None,
) -> None:
    """Make all pods of an ensemble anew, as `kubectl rollout restart` does: the new beside the old where there is room.

    [bold]Example[/]

        ensemblectl restart digits && kubectl wait ie/digits --for=condition=UpToDate --timeout=10m
    """
    from datetime import UTC, datetime

    from ensemble_operator.cli.cluster.client import connect

    cluster = connect(context, namespace)
    cluster.restart(name, datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))
    typer.echo(f"{name} restarts", err=True)


def add_cluster_commands(app: typer.Typer) -> None:
    """Make these commands commands of an application."""
    for command in (status, inventory, explain, restart):
        app.command()(command)
