"""Applies and deletes child objects, and writes the result through to the cache, because watches lag."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ensemble_operator.api.common_metadata import CommonMetadata
from ensemble_operator.api.remedies import is_quota_error
from ensemble_operator.controller.kube.cache import ObjectCache, ResourceKey
from ensemble_operator.controller.kube.client import CONFLICT, INVALID, Body, KubeClient, KubeError, suppress_status
from ensemble_operator.controller.kube.records import COMMON_METADATA, ChildRecord, EnsembleRecord, content_hash
from ensemble_operator.controller.kube.resources import (
    BUDGETS,
    BY_KIND,
    CONFIG_MAPS,
    ENSEMBLES,
    PODS,
    POLICIES,
    SECRETS,
    SERVICES,
    TEMPLATES,
    Resource,
)
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Owner, hash_json

_USER_NAMED_RESOURCES = (SERVICES, BUDGETS, POLICIES)
"""Resources that are named after the ensemble, so that their name may collide with a user's object."""


class ObjectWriter:
    """Writes objects and tracks their applied content to detect drift. A failed write raises `KubeError`."""

    def __init__(
        self,
        kube: KubeClient,
        cache: ObjectCache,
        on_change: Callable[[], None],
        defaults: CommonMetadata | None = None,
    ) -> None:
        """Add `defaults` to every object. After each write, update `cache` and call `on_change`."""
        self._kube, self._cache, self._on_change = kube, cache, on_change
        self._defaults = defaults
        self._applied: dict[ResourceKey, str] = {}

    async def apply(self, body: dict[str, Any]) -> None:
        """Apply an object. A Secret is only created, never updated.

        Raises:
            KubeError: The request failed, or the name belongs to an object with another owner.
        """
        body = self.add_common_metadata(body)
        resource, meta = BY_KIND[body["kind"]], body["metadata"]
        if resource is SECRETS:
            await self._kube.create(body)
            return
        if resource in _USER_NAMED_RESOURCES:
            await self._check_owner(resource, body)
        result = await self._apply_over_edits(resource, body)
        self._cache.observe(resource, result)
        if resource is not PODS:  # hash the response, since the cache may already hold a later edit
            self._applied[resource, meta["namespace"], meta["name"]] = content_hash(result)
        self._on_change()

    async def dry_run(self, body: Body) -> Body:
        """Return an object as the API server would admit it."""
        return await self._kube.apply(self.add_common_metadata(body), dry_run=True)

    def add_common_metadata(self, body: Body) -> Body:
        """Return an object with the labels and annotations of its ensemble and of the installation.

        A policy may reject any object without them, so they are added here, and not by each builder.
        """
        metadata = body["metadata"]
        owner: Body = next(iter(metadata.get("ownerReferences", ())), {})
        common = self._merge_common_metadata(metadata["namespace"], owner.get("name", ""))
        if not common:
            return body
        stated = CommonMetadata.model_construct(**common)
        metadata = stated.add_to(metadata)
        metadata["annotations"] = metadata.get("annotations", {}) | {COMMON_METADATA: hash_json(common, 16)}
        if body["kind"] == TEMPLATES.kind:  # the claims get this metadata
            body = body | {"spec": body["spec"] | {"metadata": stated.add_to(body["spec"]["metadata"])}}
        return body | {"metadata": metadata}

    def has_outdated_metadata(self, resource: Resource, ensemble: EnsembleRecord, child: ChildRecord) -> bool:
        """Return whether a child lacks the current common metadata. Those of pods are replaced with their pods."""
        if resource not in _USER_NAMED_RESOURCES:
            return False
        common = self._merge_common_metadata(ensemble.namespace, ensemble.name)
        return child.common_metadata != (hash_json(common, 16) if common else None)

    def _merge_common_metadata(self, namespace: str, ensemble: str) -> Body:
        cached = self._cache.get(ENSEMBLES, namespace, ensemble)
        record = cached.record if cached is not None else None
        own = record.common_metadata if isinstance(record, EnsembleRecord) else None
        merged: Body = {}
        for source in filter(None, (own, self._defaults)):
            merged = source.add_to(merged)
        return merged

    async def check_admission(self, pod: dict[str, Any]) -> None:
        """Create a pod in a dry run. A quota error passes, because the quota still counts the pod that it replaces."""
        try:
            await self.dry_run(pod)
        except KubeError as error:
            if not is_quota_error(str(error)):
                raise

    async def _apply_over_edits(self, resource: Resource, body: Body) -> Body:
        """Apply an object. An apply keeps the fields of other managers, so first undo an edit that contradicts it."""
        try:
            result = await self._kube.apply(body)
        except KubeError as error:
            if error.status != INVALID or not await self._undo_edit(resource, body, error):
                raise
            result = await self._kube.apply(body)  # a further edit may have added a port meanwhile
        if resource is SERVICES and _list_ports(result) != _list_ports(body):
            return await self._patch_spec(resource, body, {"ports": body["spec"]["ports"]}) or result
        return result

    async def _undo_edit(self, resource: Resource, body: Body, error: KubeError) -> bool:
        """Remove from the existing object what may have made the apply invalid. Return whether there is such a step."""
        namespace = body["metadata"]["namespace"]
        name = body["metadata"]["name"]
        if resource is SERVICES:  # a changed port number makes a second port with the same name
            return await self._patch_spec(resource, body, {"ports": body["spec"]["ports"]}) is not None
        if resource is BUDGETS:
            return await self._patch_spec(resource, body, {**body["spec"], "maxUnavailable": None}) is not None
        cached = self._cache.get(resource, namespace, name)
        if resource in (CONFIG_MAPS, TEMPLATES) and cached is not None and "immutable" in str(error):
            await self.delete(resource, namespace, name, cached.uid)
            return True
        return False

    async def _patch_spec(self, resource: Resource, body: Body, fields: Body) -> Body | None:
        """Overwrite fields in the spec of one of the operator's objects. Return None if it does not exist."""
        namespace = body["metadata"]["namespace"]
        name = body["metadata"]["name"]
        cached = self._cache.get(resource, namespace, name)
        if cached is None:
            return None
        return await self._kube.patch(resource, namespace, name, cached.uid, {"spec": fields})

    async def label_pod(self, namespace: str, name: str, uid: str, values: Mapping[str, str | None]) -> bool:
        """Set labels of the pod with this UID, or remove those that are None. Return whether the pod exists."""
        result = await self._kube.patch(PODS, namespace, name, uid, {"metadata": {"labels": dict(values)}})
        if result is None:
            self._cache.drop(PODS, namespace, name, uid)
        else:
            self._cache.observe(PODS, result)
        self._on_change()
        return result is not None

    async def adopt(self, resource: Resource, name: str, uid: str, owner: Owner) -> None:
        """Make an ensemble the owner of the object with this UID, and change nothing else."""
        metadata = owner.metadata(name, {}) | {"uid": uid}
        del metadata["labels"]
        body = resource.build_object(metadata)
        # An apply by the usual field manager would remove all fields that this body omits.
        self._cache.observe(resource, await self._kube.apply(body, manager=f"{labels.MANAGER}-adoption"))

    async def annotate_pod(self, namespace: str, name: str, uid: str, annotations: Mapping[str, str]) -> None:
        """Set annotations of the pod with this UID, if it still exists."""
        metadata = {"name": name, "namespace": namespace, "uid": uid, "annotations": dict(annotations)}
        with suppress_status(CONFLICT):
            result = await self._kube.apply(PODS.build_object(metadata), manager=f"{labels.MANAGER}-update")
            self._cache.observe(PODS, result)
        self._on_change()

    async def delete(
        self, resource: Resource, namespace: str, name: str, uid: str, *, immediately: bool = False
    ) -> None:
        """Delete an object. A pod stays in the cache while it terminates, unless `immediately` is set."""
        response = await self._kube.delete(resource, namespace, name, uid, immediately=immediately) or {}
        # A removed object has no resource version.
        if {"deletionTimestamp", "resourceVersion"} <= response.get("metadata", {}).keys():
            self._cache.observe(resource, response)
        else:
            self._cache.drop(resource, namespace, name, uid)
        self._on_change()

    def is_edited(self, key: ResourceKey, child: ChildRecord) -> bool:
        """Return whether an object was edited since it was applied.

        An object applied before a restart counts as edited if another field manager has written to it.
        """
        if key not in self._applied and not child.foreign:
            self._applied[key] = child.content
        return self._applied.get(key) != child.content

    def retain(self, keys: set[ResourceKey]) -> None:
        """Drop the entries of all other objects."""
        for key in self._applied.keys() - keys:
            del self._applied[key]

    async def _check_owner(self, resource: Resource, body: dict[str, Any]) -> None:
        """Raise if the object exists with another owner, since a forced apply would take it over."""
        meta = body["metadata"]
        if self._cache.get(resource, meta["namespace"], meta["name"]) is not None:
            return  # the cache holds only the operator's objects
        found = await self._kube.find_by_name(resource, meta["namespace"], meta["name"])
        owners = {owner["uid"] for owner in meta["ownerReferences"]}
        if found is not None and not any(o["uid"] in owners for o in found["metadata"].get("ownerReferences", ())):
            raise KubeError(
                f"{body['kind']} {meta['namespace']}/{meta['name']} already exists and is not owned by this ensemble; "
                "delete or rename it, or rename the ensemble",
                CONFLICT,
            )


def _list_ports(service: Body) -> set[tuple[str, int]]:
    return {(port.get("name", ""), port["port"]) for port in service.get("spec", {}).get("ports", ())}
