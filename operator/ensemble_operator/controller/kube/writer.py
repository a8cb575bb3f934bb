"""Applies and deletes the objects of ensembles, and updates the cache at once: watches may be late."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient, KubeError
from ensemble_operator.controller.kube.records import ChildRecord, content_hash
from ensemble_operator.controller.kube.resources import BUDGETS, BY_KIND, PODS, POLICIES, SECRETS, SERVICES, Resource

_USER_NAMED_RESOURCES = (SERVICES, BUDGETS, POLICIES)
"""Bear the ensemble's name, which an object of another owner may bear as well."""

ResourceKey = tuple[Resource, str, str]
"""Kind, namespace, name."""


class ObjectWriter:
    """Writes objects, and keeps what they held when they were applied."""

    def __init__(self, kube: KubeClient, cache: ObjectCache, changed: Callable[[], None]) -> None:
        """`cache` is told what came of each write, and `changed` is called then."""
        self._kube, self._cache, self._changed = kube, cache, changed
        self._applied: dict[ResourceKey, str] = {}

    async def apply(self, body: dict[str, Any]) -> None:
        """Make an object what it is here; a Secret only where there is none of its name.

        Raises:
            KubeError: It is refused, or an object of its name has another owner.
        """
        resource, meta = BY_KIND[body["kind"]], body["metadata"]
        if resource is SECRETS:
            await self._kube.create(body)
            return
        if resource in _USER_NAMED_RESOURCES:
            await self._refuse_foreign(resource, body)
        result = await self._kube.apply(body)
        self._cache.observe(resource, result)
        if resource is not PODS:  # from the answer itself: a watch may have told of it, or of a later edit, before
            self._applied[resource, meta["namespace"], meta["name"]] = content_hash(result)
        self._changed()

    async def delete(self, resource: Resource, namespace: str, name: str, uid: str, *, at_once: bool = False) -> None:
        """Delete an object. A pod takes its time, which the watch tells of; or none, where its node is away.

        Raises:
            KubeError: It is refused.
        """
        answer = await self._kube.delete(resource, namespace, name, uid, at_once=at_once)
        left = answer.get("metadata", {}) if answer is not None else {}
        if "deletionTimestamp" in left and "resourceVersion" in left:  # of what is gone there is no version
            self._cache.observe(resource, answer or {})
        else:
            self._cache.drop(resource, namespace, name, uid)
        self._changed()

    def edited(self, place: ResourceKey, child: ChildRecord) -> bool:
        """Whether an object was changed since it was applied.

        What an earlier operator applied counts as changed if another client has written to it since.
        """
        if place not in self._applied and not child.foreign:
            self._applied[place] = child.content
        return self._applied.get(place) != child.content

    def forget_all_but(self, there: set[ResourceKey]) -> None:
        """Forget what is gone."""
        for place in self._applied.keys() - there:
            del self._applied[place]

    async def _refuse_foreign(self, resource: Resource, body: dict[str, Any]) -> None:
        """To apply by force would take over an object of another owner."""
        meta = body["metadata"]
        if self._cache.get(resource, meta["namespace"], meta["name"]) is not None:
            return  # only what is ours is seen
        found = await self._kube.named(resource, meta["namespace"], meta["name"])
        owners = {owner["uid"] for owner in meta["ownerReferences"]}
        if found is not None and not any(o["uid"] in owners for o in found["metadata"].get("ownerReferences", ())):
            raise KubeError(
                f"{body['kind']} {meta['namespace']}/{meta['name']} is there already and not this ensemble's; "
                "delete or rename it, or name the ensemble otherwise",
                409,
            )
