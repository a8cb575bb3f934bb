"""Reads an ensemble's problems from its status, and adds the one that no operator can report: its own absence."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from ensemble_operator.api.status import Problem
from ensemblectl.clients.cluster import Cluster, KubeObject, get_status, is_stale

_MAX_LEASE_AGE = timedelta(minutes=2)
"""An operator renews its Lease every few seconds. The rest allows for the skew of this machine's clock."""
_CHECK_OPERATOR = (
    "check that the operator runs and watches this namespace: "
    "kubectl get deployments -A -l app.kubernetes.io/part-of=ensembles"
)


def read_problems(cluster: Cluster, body: KubeObject) -> list[Problem]:
    """Return the problems of an ensemble, with causes before their effects."""
    problems = []
    leases = cluster.operator_leases()
    if leases and not any(map(_is_held, leases)):
        problems.append(
            Problem(
                reason="NoOperator",
                message="no operator is running, so the status may be out of date",
                remedy=_CHECK_OPERATOR,
            )
        )
    elif is_stale(body):
        problems.append(
            Problem(
                reason="NotObserved",
                message="the operator has not observed the current spec yet",
                remedy=_CHECK_OPERATOR,
            )
        )
    stored = get_status(body).get("problems") or ()
    return problems + [Problem.model_validate(problem, extra="ignore") for problem in stored]


def describe_problem(problem: Problem, body: KubeObject) -> str:
    """Return one line with a problem, and the condition that shows it."""
    for condition in get_status(body).get("conditions") or ():
        if condition["type"] == problem.condition:
            return f"{condition['type']} is {condition['status']}, {problem.reason}: {problem.message}"
    return problem.message


def _is_held(lease: KubeObject) -> bool:
    spec = lease.get("spec") or {}
    if not spec.get("holderIdentity") or not spec.get("renewTime"):
        return False
    return datetime.now(UTC) - datetime.fromisoformat(spec["renewTime"]) < _MAX_LEASE_AGE
