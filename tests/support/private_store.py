"""A model store with its own certificate authority, which clients reach only through a proxy with a password."""

from __future__ import annotations

import json
import re
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from support.sources import basic, oci_manifest, sha256
from support.testbed.certificates import certificate

HOST = "store.invalid"
"""No DNS server knows it, so a download succeeds only through the proxy."""
PASSWORD = "hidden-password"
CONTENT = b"the weights of a model"


class PrivateStore(ThreadingHTTPServer):
    """The proxy. It connects nowhere, but serves the store inside each tunnel."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        self.proxy_url = f"http://user:{PASSWORD}@127.0.0.1:{self.server_port}"
        self.uploads: list[bytes] = []
        self.paths: list[str] = []
        authority, authority_key = certificate(folder, "authority", extension="keyUsage=keyCertSign")
        self.authority = authority.read_text()

        chain, key = folder / "store.crt", folder / "store.key"
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        command += ["-subj", f"/CN={HOST}", "-addext", f"subjectAltName=DNS:{HOST}"]
        files = ["-CA", authority, "-CAkey", authority_key, "-out", chain, "-keyout", key]
        subprocess.run(
            [*command, "-addext", "basicConstraints=CA:FALSE", *map(str, files)], check=True, capture_output=True
        )
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(chain, key)


@contextmanager
def serve_private_store(folder: Path) -> Iterator[PrivateStore]:
    """Run the store, with its certificates in `folder`."""
    with PrivateStore(folder) as store:
        Thread(target=store.serve_forever, daemon=True).start()
        try:
            yield store
        finally:
            store.shutdown()


class _Handler(BaseHTTPRequestHandler):
    server: PrivateStore
    protocol_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None: ...


class _ProxyHandler(_Handler):
    def do_CONNECT(self) -> None:
        self.close_connection = True
        if self.headers["Proxy-Authorization"] != basic(f"user:{PASSWORD}"):
            self.send_error(407)
            return
        self.send_response(200)
        self.end_headers()
        with suppress(OSError), self.server.tls.wrap_socket(self.connection, server_side=True) as tunnel:
            _StoreHandler(tunnel, self.client_address, self.server)


class _StoreHandler(_Handler):
    """Serves `CONTENT` as m.onnx to the clients of HTTP, S3, GCS, Azure, OCI and the Hugging Face Hub."""

    def do_GET(self) -> None:
        self.server.paths.append(self.path)
        body = self._find_document()
        requested = re.findall(r"\d+", self.headers["x-ms-range"] or self.headers["Range"] or "")
        self.send_response(206 if requested else 200)
        if requested:
            first, size = int(requested[0]), len(body)
            body = body[first:]
            self.send_header("Content-Range", f"bytes {first}-{size - 1}/{size}")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"one"')
        self.send_header("x-ms-blob-type", "BlockBlob")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()

    def do_PUT(self) -> None:
        self.server.uploads.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def _find_document(self) -> bytes:
        if "/manifests/" in self.path:
            return oci_manifest({"m.onnx": CONTENT})
        if self.path.startswith("/storage/") and "alt=media" not in self.path:
            return json.dumps({"kind": "storage#object", "name": "m.onnx", "size": str(len(CONTENT))}).encode()
        if "/tree/" in self.path or "/paths-info/" in self.path:
            return json.dumps(
                [{"type": "file", "path": "m.onnx", "size": len(CONTENT), "oid": sha256(CONTENT)}]
            ).encode()
        if self.path.startswith("/api/"):
            return json.dumps({"id": "team/models"}).encode()
        return CONTENT
