"""Shows that a replacement can start, before the last serving replica stops for it. No I/O.

There are three steps. The quota must admit the new pods once the old ones are gone. A preflight pod must pull the
image, mount the Secrets and fetch the files. And the API server must accept the new pods in a dry run.

Only evidence that the new pods would fail stops the rollout. A preflight pod that cannot run is skipped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from ensemble_operator.controller.kube.records import ManagedPod, is_gated
from ensemble_operator.inventory.usage import CONTAINER, compute_quota_usage
from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.resource_limits import CPU, MEMORY, ResourceLimits
from ensemble_operator.manifests.resources import format_cpu, format_memory

_POLL_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class Preflight:
    """The state of the check. The default means that none is needed."""

    pods: tuple[str, ...] = ()
    """The names of the preflight pods to keep."""
    create: tuple[Object, ...] = ()
    dependencies: tuple[Object, ...] = ()
    """The ConfigMaps that they mount."""
    dry_run: tuple[Object, ...] = ()
    """The new pods. If the API server rejects one for another reason than the quota, the old pods stay."""
    waits_for: str | None = None
    """Set while the last replica must keep serving."""
    has_error: bool = False
    """Whether `waits_for` is an error, which then begins with its reason."""
    skipped: str | None = None
    """The reason why a preflight pod cannot run."""

    @property
    def due(self) -> float | None:
        """The seconds until the next check. Neither a changed quota nor a pod's age makes an ensemble reconcile."""
        return None if self.waits_for is None else _POLL_SECONDS


def check_quota(new_pods: Iterable[Object], old_pods: Iterable[ManagedPod], rules: ResourceLimits) -> Preflight | None:
    """Return the error if the namespace's quota would reject the new pods, even without the old ones."""
    needed: Counter[str] = Counter()
    for body in new_pods:
        needed.update(compute_quota_usage(body["spec"]))
    freed: Counter[str] = Counter()
    for pod in old_pods:
        freed.update(pod.quota_usage)
        millis, size = pod.injected  # admission adds the same to a new pod
        freed.subtract({f"requests.{CPU}": millis, f"requests.{MEMORY}": size})
    for name, left in sorted(rules.left.items()):
        available = max(0, left + freed[name])
        if needed[name] > available:
            need = f"{_format_amount(name, needed[name])} of {name}"
            amounts = f"{need}, and the quota leaves {_format_amount(name, available)}"
            return Preflight(waits_for=f"ExceededQuota: the new pods need {amounts}", has_error=True)
    return None


def _format_amount(quota_name: str, amount: int) -> str:
    if quota_name.endswith(MEMORY):
        return format_memory(amount)
    return format_cpu(amount) if quota_name.endswith(CPU) else str(amount)


def check_preflight_pods(
    desired: Sequence[Object],
    observed: Mapping[str, ManagedPod],
    rejected: Mapping[str, str],
    timeout: float,
    now: datetime,
) -> Preflight:
    """Return the preflight pods to create, and the one that the rollout waits for.

    Args:
        rejected: By name, the errors of the pods that the API server did not create.
        timeout: The progress deadline in seconds. A pod without a result gets half of it.
    """
    names = []
    create = []
    errors = []
    running = []
    skipped = None
    for body in desired:
        name = body["metadata"]["name"]
        names.append(name)
        pod = observed.get(name)
        if pod is not None and _has_passed(pod):
            continue
        if pod is not None and _has_evidence(pod):
            errors.append(f"{pod.problem} (in preflight pod {name})")
        elif obstacle := rejected.get(name) or _find_obstacle(pod, timeout / 2, now):
            skipped = obstacle
        else:
            running.append(f"preflight pod {name} is checking the image, the Secrets and the files")
            if pod is None:
                create.append(body)
    waits_for = next(iter(errors + running), None)
    return Preflight(tuple(names), tuple(create), waits_for=waits_for, has_error=bool(errors), skipped=skipped)


def _has_evidence(pod: ManagedPod) -> bool:
    """Return whether a preflight pod has an error that the serving pod would have too."""
    if pod.problem is None:
        return False
    if not pod.node:
        return "persistentvolumeclaim" in pod.problem.lower()
    # The node has rejected or evicted a failed pod, and the serving pod has another memory limit.
    return pod.phase != "Failed" and pod.reason != "OOMKilled"


def _find_obstacle(pod: ManagedPod | None, limit: float, now: datetime) -> str | None:
    """Return why a preflight pod without evidence will have no result within `limit` seconds, or None if it may."""
    if pod is None:
        return None
    if pod.problem is not None and not is_gated(pod):  # a queue gates every new pod for a moment
        return pod.problem
    return f"it had no result within {limit:g} s" if pod.compute_age(now) >= limit else None


def _has_passed(pod: ManagedPod) -> bool:
    """Return whether the main container has succeeded. Simulated nodes such as KWOK's only report it as ready."""
    has_succeeded = pod.ended is not None and pod.ended.container == CONTAINER and pod.ended.exit_code == 0
    return has_succeeded or pod.ready
