"""A custom metrics API that scrapes the pods' /metrics on demand, in place of Prometheus and its adapter.

It is registered as an aggregated API, with a Service that points outside the cluster.
"""

from __future__ import annotations

import json
import re
import ssl
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import TracebackType
from typing import Any, Self
from urllib.parse import parse_qs, unquote, urlsplit

from support.testbed.access import Access
from support.testbed.certificates import certificate
from support.testbed.client import Manifest
from support.testbed.processes import wait_for
from support.testbed.scraping import samples

GROUP, VERSION = "custom.metrics.k8s.io", "v1beta2"
NAME, NAMESPACE = "custom-metrics", "kube-system"
_PODS = re.compile(rf"/apis/{GROUP}/{VERSION}/namespaces/([^/]+)/pods/\*/([^/]+)")


class CustomMetrics:
    """A context manager that serves every metric of a namespace's pods."""

    def __init__(self, plane: Access, address: str) -> None:
        """Choose a free port at this address, without listening yet."""
        self._plane = plane
        self._address = address

    def __enter__(self) -> Self:
        self._server = ThreadingHTTPServer((self._address, 0), self._handler())
        self._server.daemon_threads = True
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate(self._plane.folder / NAME, NAME))
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        threading.Thread(target=self._server.serve_forever, name=NAME, daemon=True).start()
        for manifest in _registration(self._address, self._server.server_port):
            self._plane.admin.apply(manifest)
        wait_for(self._available, "the custom metrics API")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for manifest in _registration(self._address, self._server.server_port):
            self._plane.admin.delete(self._plane.admin.path(manifest))
        self._server.shutdown()
        self._server.server_close()

    def _available(self) -> bool:
        path = f"/apis/apiregistration.k8s.io/v1/apiservices/{VERSION}.{GROUP}"
        conditions = self._plane.admin.get(path).get("status", {}).get("conditions", ())
        return any(c["type"] == "Available" and c["status"] == "True" for c in conditions)

    def _handler(self) -> type[BaseHTTPRequestHandler]:
        metrics = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                where = urlsplit(self.path)
                found = metrics._found(unquote(where.path), parse_qs(where.query))
                content = json.dumps(found or {"kind": "Status", "apiVersion": "v1", "code": 404}).encode()
                self.send_response(200 if found else 404)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            def log_message(self, *_: object) -> None:
                """Quiet."""

        return Handler

    def _found(self, path: str, query: dict[str, list[str]]) -> dict[str, Any] | None:
        if path == f"/apis/{GROUP}/{VERSION}":
            return {
                "kind": "APIResourceList",
                "apiVersion": "v1",
                "groupVersion": f"{GROUP}/{VERSION}",
                "resources": [],
            }
        if not (asked := _PODS.fullmatch(path)):
            return None
        namespace, metric = asked.groups()
        selector = query.get("labelSelector", [""])[0]
        pods = self._plane.admin.items(f"/api/v1/namespaces/{namespace}/pods", labelSelector=selector)
        values = [value for pod in pods for value in _values(pod, metric)]
        return {"kind": "MetricValueList", "apiVersion": f"{GROUP}/{VERSION}", "metadata": {}, "items": values}


def _values(pod: Manifest, metric: str) -> list[dict[str, Any]]:
    """Return the pod's value, if it responds."""
    try:
        found = samples(pod, metric)
    except (OSError, KeyError):  # it has no address yet, or does not listen
        return []
    meta = pod["metadata"]
    described = {"kind": "Pod", "apiVersion": "v1", "namespace": meta["namespace"], "name": meta["name"]}
    return [
        {
            "describedObject": described,
            "metric": {"name": metric},
            "timestamp": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
            "value": f"{sum(value for _, value in found) * 1000:.0f}m",
        }
    ]


def _registration(address: str, port: int) -> list[Manifest]:
    """A Service without pods that leads here, and the APIService that names it."""
    meta = {"name": NAME, "namespace": NAMESPACE}
    named = meta | {"labels": {"kubernetes.io/service-name": NAME}}
    service = {"name": NAME, "namespace": NAMESPACE, "port": 443}
    api = {
        "group": GROUP,
        "version": VERSION,
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
        "insecureSkipTLSVerify": True,
        "service": service,
    }
    ports = [{"name": "https", "port": 443, "targetPort": port}]
    return [
        {"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": {"ports": ports}},
        {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": named,
            "addressType": "IPv4",
            "endpoints": [{"addresses": [address]}],
            "ports": [{"name": "https", "port": port}],
        },
        {
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": {"name": f"{VERSION}.{GROUP}"},
            "spec": api,
        },
    ]
