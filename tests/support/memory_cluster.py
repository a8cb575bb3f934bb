"""An in-memory API server and an in-process scheduler, for tests of the reconciler."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

from ensemble_operator.controller.decision import ClusterState, Decisions
from ensemble_operator.controller.kube.client import KubeError, Listing
from ensemble_operator.controller.kube.resources import Resource
from ensemble_operator.controller.scheduler.cycle import Scheduler

Body = dict[str, Any]


class Cluster:
    """Stores applied objects, and fails each verb and kind in `refuses` with its status."""

    def __init__(self, *bodies: Body) -> None:
        self.version, self.requests = 0, Counter[tuple[str, str]]()
        self.refuses: dict[tuple[str, str], int] = {}
        self.objects: dict[tuple[str, str], Body] = {}
        for body in bodies:
            self.store(body)

    def store(self, body: Body) -> Body:
        self.version += 1
        meta = body["metadata"] | {"resourceVersion": str(self.version)}
        meta = {"uid": meta["name"], "generation": 1, "creationTimestamp": "2026-01-01T00:00:00Z"} | meta
        key = body["kind"], meta["name"]
        self.objects[key] = {"spec": {}} | self.objects.get(key, {}) | body | {"metadata": meta}
        return self.objects[key]

    def record_request(self, verb: str, kind: str) -> None:
        self.requests[verb, kind] += 1
        if (verb, kind) in self.refuses:
            raise KubeError(f"{verb} {kind}: refused", self.refuses[verb, kind])

    async def list(self, resource: Resource, **_: object) -> Listing:
        self.record_request("list", resource.kind)
        return Listing(tuple(b for (kind, _), b in self.objects.items() if kind == resource.kind), self.version)

    async def find_by_name(self, *_: object) -> None:
        return None

    async def apply(self, body: Body, *, dry_run: bool = False, **_: object) -> Body:
        self.record_request("dry run" if dry_run else "apply", body["kind"])
        return body if dry_run else self.store(body)

    async def patch(self, resource: Resource, namespace: str, name: str, uid: str, fields: Body) -> Body | None:
        """Patch the labels of an object, which is all that these tests need."""
        self.record_request("patch", resource.kind)
        body = self.objects.get((resource.kind, name))
        if body is None:
            return None
        merged = body["metadata"]["labels"] | fields["metadata"]["labels"]
        kept = {key: value for key, value in merged.items() if value is not None}
        return self.store(body | {"metadata": body["metadata"] | {"labels": kept}})

    async def apply_status(self, body: Body) -> Body:
        self.record_request("status", body["kind"])
        return self.store(body)

    async def delete(self, resource: Resource, namespace: str, name: str, uid: str, **_: object) -> None:
        self.record_request("delete", resource.kind)
        self.objects.pop((resource.kind, name), None)


class InProcessScheduler:
    """Runs the scheduler in this process. It has no time limit, so plans do not depend on the machine's speed."""

    def __init__(self) -> None:
        self.scheduler = Scheduler(600 * 2**20, {})

    async def decide(self, state: ClusterState, seconds: float) -> Decisions:
        return self.scheduler(state, math.inf)
