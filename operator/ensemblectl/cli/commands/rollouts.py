"""`restart`, `upgrade`, `promote` and `abort`, which start and end the rollouts of a cluster's ensembles."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import ContextOption, NameArgument, NamespaceOption

if TYPE_CHECKING:
    from ensemble_operator.api.runtime_upgrades import UpgradeProgress
    from ensemblectl.clients.cluster import Cluster, KubeObject

_POLL_SECONDS = 2.0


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

    if bool(names) == (everything or all_namespaces):
        raise typer.BadParameter("expected either names, or --all or --all-namespaces")
    cluster = connect(context, namespace)
    upgrade_ensembles(cluster, names or (), all_namespaces=all_namespaces, limit=max_concurrent, timeout=timeout)


def upgrade_ensembles(
    cluster: Cluster, names: Sequence[str], *, all_namespaces: bool, limit: int, timeout: float
) -> None:
    """Restart each outdated ensemble once, wait for the rollouts, and print the result for each ensemble.

    Args:
        names: The ensembles. Without any, all are selected.
        limit: The number of upgrades that may be in progress.
        timeout: The seconds to wait without any ensemble changing its state.

    Raises:
        EnsembleError: An ensemble remains on an older runtime, or an API request failed.
    """
    from ensemble_operator.api.runtime_upgrades import select_upgrades

    restarted: set[str] = set()
    before: dict[str, str | None] = {}
    deadline = time.monotonic() + timeout
    while True:
        ensembles = _list_ensembles(cluster, names, all_namespaces=all_namespaces)
        progress = {key: _read_progress(body) for key, body in ensembles.items()}
        states = {key: progress[key].state for key in progress}
        if states != before:
            before = states
            deadline = time.monotonic() + timeout

        selected = select_upgrades(progress, restarted, limit)
        for key in selected:
            namespace, _, name = key.partition("/")
            replace(cluster, namespace=namespace).restart(name)
            restarted.add(key)
            typer.echo(f"upgrading {key}", err=True)

        is_waiting = any(progress[key].is_in_progress for key in progress) and time.monotonic() < deadline
        if not selected and not is_waiting:
            break
        time.sleep(_POLL_SECONDS)
    _report_results(ensembles)


def _list_ensembles(cluster: Cluster, names: Sequence[str], *, all_namespaces: bool) -> dict[str, KubeObject]:
    """Return the selected ensembles by NAMESPACE/NAME."""
    if names:
        bodies = [body for name in names for body in cluster.ensembles(name)]
    else:
        bodies = cluster.all_ensembles() if all_namespaces else cluster.ensembles()
    return {f"{body['metadata']['namespace']}/{body['metadata']['name']}": body for body in bodies}


def _read_progress(body: KubeObject) -> UpgradeProgress:
    from ensemble_operator.api.runtime_upgrades import UpgradeProgress
    from ensemblectl.clients.cluster import get_status

    return UpgradeProgress.parse(get_status(body), body["metadata"]["generation"])


def _report_results(ensembles: Mapping[str, KubeObject]) -> None:
    from ensemble_operator.api.status import RuntimeState
    from ensemblectl.errors import ServerRefusedError

    if not ensembles:
        typer.echo("no ensembles found", err=True)
    left = 0
    for key, body in ensembles.items():
        state = _read_progress(body).state
        if state in (RuntimeState.CURRENT, RuntimeState.PINNED):
            typer.echo(f"{key}: {state}")
        else:
            typer.echo(f"{key}: {state or 'Unknown'}: {_explain_failure(body)}")
            left += 1
    if left:
        count = f"{left} of {len(ensembles)} ensembles"
        raise ServerRefusedError(f"{count} did not reach the default runtime; fix the causes above, and try again")


def _explain_failure(body: KubeObject) -> str:
    from ensemble_operator.api.status import ConditionType, RuntimeState
    from ensemblectl.clients.cluster import get_status

    progress = _read_progress(body)
    if progress.state is None:
        return "the operator has reported no runtime; check that it is upgraded and accepts the spec"
    if progress.blocked_by is not None:
        return progress.blocked_by
    if progress.is_in_progress:
        return "--timeout has passed, and the rollout continues"
    if progress.state == RuntimeState.ROLLED_BACK:
        messages = {condition["type"]: condition["message"] for condition in get_status(body)["conditions"]}
        return str(messages[ConditionType.DEGRADED])
    return "its rollout has not started"
