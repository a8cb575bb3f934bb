"""Reports a load on behalf of simulated pods, which have no runtime."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from support.testbed.operating import Space, is_ready


class ReportedLoad:
    """The counter of rows that every pod reports. Set an ensemble's `serving.metricsPort` to `port`."""

    def __init__(self, rate: float) -> None:
        self.port = 0
        self.rate = rate
        """Rows per second of each pod. It may change at any time."""
        self._rows = 0.0
        self._counted_at = time.monotonic()
        self._lock = threading.Lock()

    def count_rows(self) -> float:
        with self._lock:
            now = time.monotonic()
            self._rows += self.rate * (now - self._counted_at)
            self._counted_at = now
            return self._rows

    def redirect_pods(self, space: Space, name: str) -> None:
        """Give the ready pods of an ensemble the address of this server."""
        for pod in filter(is_ready, space.pods(name)):
            path = f"/api/v1/namespaces/{space.namespace}/pods/{pod['metadata']['name']}/status"
            if pod["status"]["podIP"] != "127.0.0.1":
                space.plane.admin.merge(path, {"status": {"podIP": "127.0.0.1", "podIPs": [{"ip": "127.0.0.1"}]}})


@contextmanager
def report_load(rate: float) -> Iterator[ReportedLoad]:
    load = ReportedLoad(rate)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            rows = load.count_rows()
            counters = {"requests": rows, "rows": rows, "seconds": 0, "dropped": 0, "pending": 0}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(counters).encode())

        def log_message(self, *_: object) -> None:
            """Keep the test's output clean."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        load.port = server.server_port
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield load
        finally:
            server.shutdown()
