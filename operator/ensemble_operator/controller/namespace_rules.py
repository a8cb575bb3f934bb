"""The constraints of a namespace's LimitRanges and ResourceQuotas on pods."""

from __future__ import annotations

from dataclasses import replace

from ensemble_operator.controller.cache import ObjectCache
from ensemble_operator.controller.resource_kinds import LIMIT_RANGES, QUOTAS
from ensemble_operator.manifests.resource_limits import merge_limits
from ensemble_operator.manifests.settings import PodSettings


def namespace_pod_settings(namespace: str, settings: PodSettings, cache: ObjectCache) -> PodSettings:
    """The installation's part of pods, with the rules of their namespace."""
    there = (cache.all(resource) for resource in (LIMIT_RANGES, QUOTAS))
    found = [rules for records in there for (place, _), rules in records.items() if place == namespace]
    return replace(settings, rules=merge_limits(found)) if found else settings
