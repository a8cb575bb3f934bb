"""Informer-style cache of cluster objects, fed by lists and watch events in any order."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from ensemble_operator.controller.kube.records import Body, ManagedPod, find_orphaned_from, parse_record
from ensemble_operator.controller.kube.resources import ADOPTABLE, LIMIT_RANGES, NODES, PODS, QUOTAS, SLICES, Resource
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_platforms import read_gpu_platform
from ensemble_operator.inventory.node import NodeRecord
from ensemble_operator.manifests.resource_limits import merge_limits
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config.capacity.gpu_support import GpuPlatform

_MAX_DELETED_UIDS = 50_000

ResourceKey = tuple[Resource, str, str]
"""Resource, namespace (empty if cluster-scoped) and name."""


@dataclass(frozen=True, slots=True)
class CachedObject:
    """The latest known version of an object."""

    uid: str
    version: int
    record: object
    """The parsed record, or None if the object is irrelevant."""


class ObjectCache:
    """The latest record of each object.

    Resource versions order late and duplicate events. An object that loses a watched label looks deleted, so a deleted
    UID is added again only with a version that is newer than its deletion.
    """

    def __init__(self, parse: Callable[[Resource, Body], object | None] = parse_record) -> None:
        """Create an empty cache that converts object bodies to records with `parse`."""
        self._parse = parse
        self._objects: dict[Resource, dict[tuple[str, str], CachedObject]] = {}
        self._deleted: OrderedDict[str, float] = OrderedDict()
        """By UID, the resource version at which an object disappeared."""
        self.orphans: dict[ResourceKey, str] = {}
        """The operator's objects that have no owner, each with the name of the ensemble that it was created for."""

    def observe(self, resource: Resource, body: Body) -> bool:
        """Add or update an object, and return whether its record changed."""
        meta = body["metadata"]
        uid, version = meta["uid"], int(meta["resourceVersion"])
        key = (meta.get("namespace") or "", meta["name"])
        seen = self._objects.setdefault(resource, {})
        before = seen.get(key)
        if version <= self._deleted.get(uid, -1) or (before is not None and before.version >= version):
            return False
        record = self._parse(resource, body)
        seen[key] = CachedObject(uid, version, record)
        self.orphans.pop((resource, *key), None)
        if resource in ADOPTABLE and (ensemble := find_orphaned_from(body)) is not None:
            self.orphans[resource, *key] = ensemble
        if before is not None and before.uid == uid:
            return bool(before.record != record)
        return record is not None or (before is not None and before.record is not None)

    def forget(self, resource: Resource, body: Body) -> bool:
        """Remove a deleted object, and return whether it had a record."""
        meta = body["metadata"]
        version = int(meta["resourceVersion"]) if "resourceVersion" in meta else math.inf
        return self.drop(resource, meta.get("namespace") or "", meta["name"], meta["uid"], version)

    def drop(self, resource: Resource, namespace: str, name: str, uid: str, version: float = math.inf) -> bool:
        """Remove the object with this UID, unless it is newer than `version`. Return whether it had a record."""
        self._deleted[uid] = max(version, self._deleted.get(uid, version))
        while len(self._deleted) > _MAX_DELETED_UIDS:
            self._deleted.popitem(last=False)
        before = self._objects.get(resource, {}).get((namespace, name))
        if before is None or before.uid != uid or before.version > version:
            return False
        del self._objects[resource][namespace, name]
        self.orphans.pop((resource, namespace, name), None)
        return before.record is not None

    def replace(self, resource: Resource, bodies: Iterable[Body], version: int, namespace: str = "") -> bool:
        """Replace the objects of a namespace, or of all, with a full list, and return whether any record changed.

        Cached objects that are newer than the list's resource `version` are kept.
        """
        changed, present = False, set()
        for body in bodies:
            present.add((body["metadata"].get("namespace") or "", body["metadata"]["name"]))
            changed |= self.observe(resource, body)
        seen = self._objects.setdefault(resource, {})
        listed = (key for key in seen if key not in present and namespace in ("", key[0]))
        for key in [key for key in listed if seen[key].version <= version]:
            changed |= self.drop(resource, *key, seen[key].uid, version)
        return changed

    def all(self, resource: Resource) -> dict[tuple[str, str], Any]:
        """Return the records of a resource by namespace and name."""
        return {key: seen.record for key, seen in self._objects.get(resource, {}).items() if seen.record is not None}

    def list_managed_pods(self) -> dict[tuple[str, str], ManagedPod]:
        """Return the operator's own pods by namespace and name."""
        return {key: pod.own for key, pod in self.all(PODS).items() if pod.own is not None}

    def get(self, resource: Resource, namespace: str, name: str) -> CachedObject | None:
        """Return one cached object, or None."""
        return self._objects.get(resource, {}).get((namespace, name))

    def find_gpu_platform(self, gpu: Device) -> GpuPlatform:
        """Return a GPU's current driver and compute capability. A cached plan may be older than the driver."""
        node = self.get(NODES, "", gpu.node)
        slices = sorted(self.all(SLICES).values(), key=lambda part: -part.generation) if gpu.driver else ()
        record = node.record if node else None
        return read_gpu_platform(gpu, record if isinstance(record, NodeRecord) else None, slices)


def namespace_pod_settings(namespace: str, settings: PodSettings, cache: ObjectCache) -> PodSettings:
    """Return the pod settings with the limits of the namespace's LimitRanges and ResourceQuotas."""
    cached = (cache.all(resource) for resource in (LIMIT_RANGES, QUOTAS))
    found = [rules for records in cached for (home, _), rules in records.items() if home == namespace]
    return replace(settings, rules=merge_limits(found)) if found else settings
