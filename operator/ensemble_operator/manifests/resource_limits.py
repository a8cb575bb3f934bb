"""The constraints of a namespace's LimitRanges and ResourceQuotas on containers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.node import parse_resource_list

CPU, MEMORY = "cpu", "memory"
_LIMIT_TO_REQUEST_RATIO = 4
"""So many times its request is the limit of what needs none of its own, where one has to be stated."""


@dataclass(frozen=True, slots=True)
class ResourceLimits:
    """The rules of one object, or of all objects of a namespace; CPU in thousandths of a core, memory in bytes."""

    limited: frozenset[str] = frozenset()
    """Resources for which a limit is demanded, or filled in whatever the request is."""
    most: Mapping[str, int] = field(default_factory=dict)
    """The most that a container may ask for, or that is left for one."""
    ratio: Mapping[str, float] = field(default_factory=dict)
    """The most that a limit may be of its request."""

    def limit(self, resource: str, request: int) -> int:
        """A limit that leaves a container with this request enough room."""
        roomy = request * min(_LIMIT_TO_REQUEST_RATIO, self.ratio.get(resource, _LIMIT_TO_REQUEST_RATIO))
        return max(request, int(min(roomy, self.most.get(resource, roomy))))


def merge_limits(rules: Iterable[ResourceLimits]) -> ResourceLimits:
    """All rules at once."""
    found = tuple(rules)
    most: dict[str, int] = {}
    ratio: dict[str, float] = {}
    for one in found:
        most |= {name: min(value, most.get(name, value)) for name, value in one.most.items()}
        ratio |= {name: min(value, ratio.get(name, value)) for name, value in one.ratio.items()}
    return ResourceLimits(frozenset().union(*(one.limited for one in found)), most, ratio)


def parse_limit_range(body: Mapping[str, Any]) -> ResourceLimits:
    """The rules of a LimitRange, as the API server gives it: what it states as a maximum is a default, too."""
    found = []
    for item in body["spec"].get("limits") or ():
        if item.get("type") in ("Container", "Pod"):
            ratio = {name: float(value) for name, value in (item.get("maxLimitRequestRatio") or {}).items()}
            limited = frozenset(item.get("default") or ()) | frozenset(item.get("max") or ())
            found.append(ResourceLimits(limited, parse_resource_list(item.get("max") or {}), ratio))
    return merge_limits(found)


def parse_quota(body: Mapping[str, Any]) -> ResourceLimits:
    """The rules of a ResourceQuota; one for some pods only may leave ours out, so that it bounds none."""
    spec, status = body["spec"], body.get("status") or {}
    hard, used = spec.get("hard") or {}, status.get("used") or {}
    limited = frozenset(name.removeprefix("limits.") for name in hard if name.startswith("limits."))
    if spec.get("scopes") or spec.get("scopeSelector"):
        return ResourceLimits(limited)
    most: dict[str, int] = {}
    for name, value in hard.items():
        resource = name.removeprefix("limits.").removeprefix("requests.")
        if resource in (CPU, MEMORY, GPU):
            left = (
                parse_resource_list({resource: value})[resource]
                - parse_resource_list({resource: used.get(name, "0")})[resource]
            )
            most[resource] = max(0, min(left, most.get(resource, left)))
    return ResourceLimits(limited, most)
