"""Records every state of a namespace's objects, by replaying their watch events afterwards."""

from __future__ import annotations

import json
from collections.abc import Iterator

from support.testbed.client import Manifest
from support.testbed.operating import Space

_ROOTS = {"endpointslices": "/apis/discovery.k8s.io/v1", "pods": "/api/v1"}


class Recording:
    """The pods or the EndpointSlices of a namespace, from now on."""

    def __init__(self, space: Space, plural: str) -> None:
        self._plane = space.plane
        self._path = f"{_ROOTS[plural]}/namespaces/{space.namespace}/{plural}"
        self._start = space.plane.admin.get(self._path)

    def replay(self) -> Iterator[list[Manifest]]:
        """Yield the objects at the start, and after each change until now."""
        state = {body["metadata"]["uid"]: body for body in self._start["items"]}
        yield list(state.values())
        query = f"watch=true&timeoutSeconds=1&resourceVersion={self._start['metadata']['resourceVersion']}"
        for line in self._plane.kubectl("get", "--raw", f"{self._path}?{query}").splitlines():
            event = json.loads(line)
            uid = event["object"]["metadata"]["uid"]
            state[uid] = event["object"]
            if event["type"] == "DELETED":
                del state[uid]
            yield list(state.values())


def list_ready_endpoints(slices: list[Manifest], service: str) -> list[str]:
    """Return the UIDs of the pods that are ready endpoints of a Service."""
    own = [part for part in slices if part["metadata"]["labels"]["kubernetes.io/service-name"] == service]
    endpoints = [endpoint for part in own for endpoint in part.get("endpoints") or ()]
    return [endpoint["targetRef"]["uid"] for endpoint in endpoints if endpoint["conditions"]["ready"]]


def get_ready_endpoints(space: Space, service: str) -> set[str]:
    """Return the UIDs of the pods that are ready endpoints of a Service now."""
    slices = space.plane.admin.items(f"{_ROOTS['endpointslices']}/namespaces/{space.namespace}/endpointslices")
    return set(list_ready_endpoints(slices, service))


def count_fewest_endpoints(recording: Recording, *services: str) -> list[int]:
    """Return the lowest number of ready endpoints that each Service had during a recording of EndpointSlices."""
    states = list(recording.replay())
    return [min(len(list_ready_endpoints(slices, service)) for slices in states) for service in services]
