"""The progress of a local server's start."""

from __future__ import annotations

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from ensemblectl.running.local.serving import _list_cell_states
from support.testbed.certificates import certificate


class Statistics(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"model_stats": [{"cells": [{"state": "Ready"}, {"state": "Loading"}]}]}).encode())


def test_ready_cells_are_counted_with_a_self_signed_certificate(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate(tmp_path, "models.example.com"))
    with HTTPServer(("127.0.0.1", 0), Statistics) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.handle_request, daemon=True).start()
        assert _list_cell_states(f"https://127.0.0.1:{server.server_port}") == ["Ready", "Loading"]
