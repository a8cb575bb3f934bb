"""Adopts objects that have lost their owner, so that their ensemble keeps them or replaces them as usual."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Iterable

from ensemble_operator.controller.decision import ObjectKey
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.resources import ENSEMBLES, PODS, Resource
from ensemble_operator.controller.reconcile.context import Context, run_bounded
from ensemble_operator.controller.reconcile.scope import Scope
from ensemble_operator.manifests.objects import Owner

logger = logging.getLogger(__name__)


async def adopt_orphans(context: Context, scope: Scope) -> None:
    """Adopt the orphans of existing ensembles. The others are left alone: theirs may be restored or applied again."""
    cache = context.cache
    by_ensemble: dict[ObjectKey, list[tuple[Resource, str]]] = defaultdict(list)
    for (resource, namespace, name), ensemble in cache.orphans.items():
        if scope.is_managed(namespace):
            by_ensemble[namespace, ensemble].append((resource, name))
    claimed = sorted(key for key in by_ensemble if cache.get(ENSEMBLES, *key) is not None)
    await run_bounded(_adopt(context, key, by_ensemble[key]) for key in claimed)
    left = (orphans for key, orphans in by_ensemble.items() if cache.get(ENSEMBLES, *key) is None)
    context.metrics.orphans.set(sum(resource is PODS for orphans in left for resource, _ in orphans))


async def _adopt(context: Context, key: ObjectKey, orphans: Iterable[tuple[Resource, str]]) -> None:
    if context.backoff.is_waiting(("adoption", *key), time.monotonic()):
        return
    cache = context.cache
    namespace, ensemble = key
    fields = {"ensemble": "/".join(key)}
    try:
        # The cache may not show yet that the ensemble is being deleted with `--cascade=orphan`.
        body = await context.kube.find_by_name(ENSEMBLES, *key)
        if body is None:
            if (cached := cache.get(ENSEMBLES, *key)) is not None:
                cache.drop(ENSEMBLES, *key, cached.uid)
            return
        cache.observe(ENSEMBLES, body)
        if "deletionTimestamp" in body["metadata"]:
            return
        owner = Owner(ensemble, namespace, body["metadata"]["uid"])
        for resource, name in orphans:
            if (seen := cache.get(resource, namespace, name)) is not None:
                logger.info("adopting %s %s", resource.kind, name, extra=fields)
                await context.writer.adopt(resource, name, seen.uid, owner)
    except KubeError as error:
        context.record_failure("ensemble", ("adoption", *key), error)
        logger.warning("cannot adopt an object: %s", error, extra=fields)
