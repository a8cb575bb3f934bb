"""The constraints that a namespace's LimitRanges and ResourceQuotas put on containers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.node import parse_resource_list

CPU, MEMORY = "cpu", "memory"
_LIMIT_TO_REQUEST_RATIO = 4
"""The ratio used when the namespace requires a limit that the container would not otherwise have."""
DEVICE_QUOTA_SUFFIX = ".deviceclass.resource.k8s.io/devices"
"""The suffix of the resource under which a ResourceQuota limits the devices of a DeviceClass."""


@dataclass(frozen=True, slots=True)
class ResourceLimits:
    """The constraints of one object or of a whole namespace. CPU is in millicores and memory in bytes."""

    limited: frozenset[str] = frozenset()
    """Resources for which a limit is required or defaulted."""
    most: Mapping[str, int] = field(default_factory=dict)
    """The maximum that a container may request, or the remaining quota."""
    ratio: Mapping[str, float] = field(default_factory=dict)
    """The maximum ratio of limit to request."""
    hard: Mapping[str, int] = field(default_factory=dict)
    """The whole quota, including the used part."""
    least: Mapping[str, int] = field(default_factory=dict)
    """The minimum that a container must request."""
    left: Mapping[str, int] = field(default_factory=dict)
    """The remaining quota by its full name, such as `limits.memory`. It is negative if the quota is exceeded."""

    def limit(self, resource: str, request: int) -> int:
        """Return a limit that the namespace allows and that leaves headroom above the request."""
        generous = request * min(_LIMIT_TO_REQUEST_RATIO, self.ratio.get(resource, _LIMIT_TO_REQUEST_RATIO))
        return max(request, int(min(generous, self.most.get(resource, generous))))


def merge_limits(rules: Iterable[ResourceLimits]) -> ResourceLimits:
    """Return the strictest combination of several constraints."""
    found = tuple(rules)
    most: dict[str, int] = {}
    ratio: dict[str, float] = {}
    hard: dict[str, int] = {}
    least: dict[str, int] = {}
    left: dict[str, int] = {}
    for one in found:
        least |= {name: max(value, least.get(name, value)) for name, value in one.least.items()}
        left |= {name: min(value, left.get(name, value)) for name, value in one.left.items()}
        hard |= {name: min(value, hard.get(name, value)) for name, value in one.hard.items()}
        most |= {name: min(value, most.get(name, value)) for name, value in one.most.items()}
        ratio |= {name: min(value, ratio.get(name, value)) for name, value in one.ratio.items()}
    return ResourceLimits(frozenset().union(*(one.limited for one in found)), most, ratio, hard, least, left)


def parse_limit_range(body: Mapping[str, Any]) -> ResourceLimits:
    """Parse a LimitRange. Its maximum also acts as a default limit."""
    found = []
    for item in body["spec"].get("limits") or ():
        if item.get("type") in ("Container", "Pod"):
            ratio = {name: float(value) for name, value in (item.get("maxLimitRequestRatio") or {}).items()}
            limited = frozenset(item.get("default") or ()) | frozenset(item.get("max") or ())
            least = parse_resource_list(item.get("min") or {})
            found.append(ResourceLimits(limited, parse_resource_list(item.get("max") or {}), ratio, least=least))
    return merge_limits(found)


def parse_quota(body: Mapping[str, Any]) -> ResourceLimits:
    """Parse a ResourceQuota. A scoped quota may not apply to our pods, so its amounts are ignored."""
    spec, status = body["spec"], body.get("status") or {}
    hard, used = spec.get("hard") or {}, status.get("used") or {}
    limited = frozenset(name.removeprefix("limits.") for name in hard if name.startswith("limits."))
    if spec.get("scopes") or spec.get("scopeSelector"):
        return ResourceLimits(limited)
    found = [ResourceLimits(limited)]
    for name, value in hard.items():
        resource = name.removeprefix("limits.").removeprefix("requests.")
        if resource in (CPU, MEMORY, GPU) or resource.endswith(DEVICE_QUOTA_SUFFIX):
            total, spent = (
                parse_resource_list({resource: amount})[resource] for amount in (value, used.get(name, "0"))
            )
            found.append(ResourceLimits(most={resource: max(0, total - spent)}, hard={resource: total}))
            full_name = name if name.startswith("limits.") else f"requests.{resource}"
            found.append(ResourceLimits(left={full_name: total - spent}))
    return merge_limits(found)
