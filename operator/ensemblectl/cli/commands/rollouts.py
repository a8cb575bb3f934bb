"""`restart`, `upgrade`, `promote` and `abort`, which start and end the rollouts of a cluster's ensembles."""

from __future__ import annotations

from typing import Annotated

import typer

from ensemblectl.cli.options import ContextOption, NameArgument, NamespaceOption


def restart(name: NameArgument, namespace: NamespaceOption = None, context: ContextOption = None) -> None:
    """Recreate the pods of an ensemble, like `kubectl rollout restart`; new pods start first if capacity allows.

    [bold]Example[/]

        ensemblectl restart digits && kubectl wait ie/digits --for=condition=UpToDate --timeout=10m
    """
    from ensemblectl.clients.cluster import connect

    connect(context, namespace).restart(name)
    typer.echo(f"restarting {name}", err=True)


def promote(name: NameArgument, namespace: NamespaceOption = None, context: ContextOption = None) -> None:
    """Serve a changed member whatever its analysis says, also after the analysis has rolled it back.

    [bold]Example[/]

        ensemblectl status digits && ensemblectl promote digits
    """
    from ensemblectl.clients.cluster import connect

    typer.echo(f"promoting version {connect(context, namespace).decide_rollout(name, 'promote')} of {name}", err=True)


def abort(name: NameArgument, namespace: NamespaceOption = None, context: ContextOption = None) -> None:
    """Roll back an unfinished rollout; the previous version serves until the spec changes.

    [bold]Example[/]

        ensemblectl abort digits
    """
    from ensemblectl.clients.cluster import connect

    typer.echo(f"aborting version {connect(context, namespace).decide_rollout(name, 'abort')} of {name}", err=True)


def upgrade(
    names: Annotated[list[str] | None, typer.Argument(help="The ensembles to upgrade.", show_default=False)] = None,
    *,
    everything: Annotated[bool, typer.Option("--all", help="Upgrade all ensembles of the namespace.")] = False,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="Upgrade all ensembles of the cluster.")
    ] = False,
    max_concurrent: Annotated[int, typer.Option(min=1, max=1000, help="Ensembles to upgrade at a time.")] = 2,
    timeout: Annotated[int, typer.Option(min=1, max=86_400, help="Seconds to wait without any progress.")] = 3600,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
) -> None:
    """Roll out the operator's default runtime image to ensembles that run another; a failed rollout is rolled back.

    [bold]Example[/]

        ensemblectl upgrade digits && ensemblectl upgrade --all-namespaces
    """
    from ensemblectl.clients.cluster import connect
    from ensemblectl.cluster.upgrades import upgrade_ensembles

    if bool(names) == (everything or all_namespaces):
        raise typer.BadParameter("expected either names, or --all or --all-namespaces")
    cluster = connect(context, namespace)
    upgrade_ensembles(
        cluster, names or (), all_namespaces=all_namespaces, limit=max_concurrent, timeout=timeout, report=print
    )
