"""Helpers for the tests of model sources: small models, scripted HTTP servers, OCI manifests and `init`."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import StringIO
from pathlib import Path

import numpy as np
import onnx
import yaml
from onnx import TensorProto, helper, numpy_helper

from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.generate import generate_manifest

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
Reply = tuple[int, Mapping[str, str], bytes]


def write_classifier(path: Path, seed: int = 0, **saving: object) -> Path:
    """Write an ONNX softmax classifier with 4 features and 3 classes."""
    weights = numpy_helper.from_array(np.random.default_rng(seed).random((4, 3), "f4"), "w")
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", n]) for name, n in (("x", 4), ("y", 3)))
    nodes = [helper.make_node("MatMul", ["x", "w"], ["z"]), helper.make_node("Softmax", ["z"], ["y"])]
    graph = helper.make_graph(nodes, "classifier", [x], [y], [weights])
    path.parent.mkdir(parents=True, exist_ok=True)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path, **saving)
    return path


def run_init(*arguments: object, strict: bool = False, text: bool = False, **hints: object) -> tuple[dict, str]:
    """Run `ensemblectl init` in this process, and return the spec and stderr."""
    with contextlib.redirect_stdout(StringIO()) as stdout, contextlib.redirect_stderr(StringIO()) as stderr:
        print(
            generate_manifest(
                list(map(str, arguments)), name=None, hints=Hints(**hints), shapes={}, text=text, strict=strict
            ),
            end="",
        )
    return yaml.safe_load(stdout.getvalue())["spec"], stderr.getvalue()


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def basic(pair: str) -> str:
    return f"Basic {base64.b64encode(pair.encode()).decode()}"


def docker_config(pairs: Mapping[str, str]) -> str:
    """Return a Docker configuration with `user:password` for each host."""
    return json.dumps({"auths": {host: {"auth": basic(pair).split()[1]} for host, pair in pairs.items()}})


def oci_manifest(files: Mapping[str, bytes]) -> bytes:
    """Return the manifest that `oras push` writes for these files. Its configuration blob is `{}`."""
    layers = [
        {
            "mediaType": "application/vnd.oci.image.layer.v1.tar",
            "digest": f"sha256:{sha256(content)}",
            "size": len(content),
            "annotations": {"org.opencontainers.image.title": name},
        }
        for name, content in files.items()
    ]
    config = {"mediaType": "application/vnd.oci.empty.v1+json", "digest": f"sha256:{sha256(b'{}')}", "size": 2}
    return json.dumps({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers}).encode()


@dataclass(frozen=True)
class ReceivedRequest:
    method: str
    path: str
    body: bytes


@dataclass
class ScriptedServer:
    """A loopback HTTP server."""

    respond: Callable[[str, str | None], Reply]
    """Maps a path and an Authorization header to a response."""
    host: str = ""
    authorizations: list[str | None] = field(default_factory=list)
    """The Authorization header of each request."""
    requests: list[ReceivedRequest] = field(default_factory=list)
    """While `respond` runs, the last one is the current one."""


@contextlib.contextmanager
def scripted_server(respond: Callable[[str, str | None], Reply]) -> Iterator[ScriptedServer]:
    state = ScriptedServer(respond)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            state.requests.append(ReceivedRequest(self.command, self.path, content))
            state.authorizations.append(self.headers["Authorization"])
            status, headers, body = state.respond(self.path, self.headers["Authorization"])
            self.send_response(status)
            for name, value in {"Content-Length": str(len(body)), **headers}.items():
                self.send_header(name, value)
            self.end_headers()
            with contextlib.suppress(ConnectionError):
                self.wfile.write(b"" if self.command == "HEAD" else body)

        do_HEAD = do_POST = do_PUT = do_GET  # noqa: N815

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        state.host = f"127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield state
        finally:
            server.shutdown()
            thread.join()
