"""Shows that a replacement can start, before the last serving replica stops for it. No I/O.

There are three steps. The quota must admit the new pods once the old ones are gone. A preflight pod must pull the
image, mount the Secrets and fetch the files. And the API server must accept the new pods in a dry run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from ensemble_operator.api.remedies import is_quota_error
from ensemble_operator.controller.kube.records import ManagedPod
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
    """The quota error because of which no preflight pod can run."""

    @property
    def due(self) -> float | None:
        """The seconds until the next check. A changed quota alone does not make an ensemble reconcile."""
        return _POLL_SECONDS if self.has_error else None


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
    desired: Sequence[Object], observed: Mapping[str, ManagedPod], rejected: Mapping[str, str]
) -> Preflight:
    """Return the preflight pods to create, and the one that the rollout waits for."""
    names = []
    create = []
    errors = []
    running = []
    skipped = None
    for body in desired:
        name = body["metadata"]["name"]
        pod = observed.get(name)
        if pod is None or pod.phase != "Failed":  # an evicted pod is deleted, and then recreated
            names.append(name)
        if name in rejected and is_quota_error(rejected[name]):
            skipped = rejected[name]
        elif pod is None or not _has_passed(pod):
            running.append(f"preflight pod {name} is checking the image, the Secrets and the files")
            if pod is None:
                create.append(body)
            elif pod.problem is not None:
                errors.append(f"{pod.problem} (in preflight pod {name})")
    waits_for = next(iter(errors + running), None)
    return Preflight(tuple(names), tuple(create), waits_for=waits_for, has_error=bool(errors), skipped=skipped)


def _has_passed(pod: ManagedPod) -> bool:
    """Return whether the main container has succeeded. Simulated nodes such as KWOK's only report it as ready."""
    has_succeeded = pod.ended is not None and pod.ended.container == CONTAINER and pod.ended.exit_code == 0
    return has_succeeded or pod.ready
