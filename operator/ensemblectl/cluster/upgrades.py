"""Moves ensembles to the operator's default runtime, a few at a time.

An upgrade of the operator restarts no pod, so ensembles keep their runtime until something restarts them. A rollout
needs spare capacity, so only a few run at once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from ensemble_operator.api.runtime_upgrades import UpgradeProgress, select_upgrades
from ensemble_operator.api.status import ConditionType, RuntimeState
from ensemblectl.clients.cluster import Cluster, KubeObject, get_status
from ensemblectl.errors import ServerRefusedError
from ensemblectl.util.messages import note

_POLL_SECONDS = 2.0


def upgrade_ensembles(
    cluster: Cluster,
    names: Sequence[str],
    *,
    all_namespaces: bool,
    limit: int,
    timeout: float,
    report: Callable[[str], None],
) -> None:
    """Restart each outdated ensemble once, wait for the rollouts, and report the result for each ensemble.

    Args:
        names: The ensembles. Without any, all are selected.
        limit: The number of upgrades that may be in progress.
        timeout: The seconds to wait without any ensemble changing its state.
        report: Receives a line with the result of each ensemble.

    Raises:
        EnsembleError: An ensemble remains on an older runtime, or an API request failed.
    """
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
            note(f"upgrading {key}")

        is_waiting = any(progress[key].is_in_progress for key in progress) and time.monotonic() < deadline
        if not selected and not is_waiting:
            break
        time.sleep(_POLL_SECONDS)
    _report_results(ensembles, report)


def _list_ensembles(cluster: Cluster, names: Sequence[str], *, all_namespaces: bool) -> dict[str, KubeObject]:
    """Return the selected ensembles by NAMESPACE/NAME."""
    if names:
        bodies = [body for name in names for body in cluster.ensembles(name)]
    else:
        bodies = cluster.all_ensembles() if all_namespaces else cluster.ensembles()
    return {f"{body['metadata']['namespace']}/{body['metadata']['name']}": body for body in bodies}


def _read_progress(body: KubeObject) -> UpgradeProgress:
    return UpgradeProgress.parse(get_status(body), body["metadata"]["generation"])


def _report_results(ensembles: Mapping[str, KubeObject], report: Callable[[str], None]) -> None:
    if not ensembles:
        note("no ensembles found")
    left = 0
    for key, body in ensembles.items():
        state = _read_progress(body).state
        if state in (RuntimeState.CURRENT, RuntimeState.PINNED):
            report(f"{key}: {state}")
        else:
            report(f"{key}: {state or 'Unknown'}: {_explain_failure(body)}")
            left += 1
    if left:
        count = f"{left} of {len(ensembles)} ensembles"
        raise ServerRefusedError(f"{count} did not reach the default runtime; fix the causes above, and try again")


def _explain_failure(body: KubeObject) -> str:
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
