"""The configuration in docs/runtime.md serves, and the Python clients in the docs work against it."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from support.doc_examples import SAVE_TUTORIAL, blocks

BATCH_PAGES = ("README.md", SAVE_TUTORIAL, "docs/lifecycle/serve/score-a-dataset.md", "docs/reference/python-api.md")
"""Their programs need models and a dataset, and no server."""


def test_documented_configuration_serves_documented_clients(
    serve: Callable[..., Any], weights: dict[Path, NDArray[np.float32]], config: dict[str, Any], tmp_path: Path
) -> None:
    (shown,) = (block for block in blocks("json") if block.page == "docs/runtime.md")
    document = json.loads(shown.text)
    for member, file in zip(document["members"], weights, strict=True):
        member["model"]["uri"] = file.as_uri()
    document |= {"devices": config["devices"], "listen": {"port": 0}}
    for cell in document["cells"]:
        cell["device"] = config["devices"][0]["name"]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    document["serving"] = {**document.get("serving", {}), "grpcPort": port, "sharedMemory": True}
    (tmp_path / "config.json").write_text(json.dumps(document))
    address = serve(document).address()
    said = []
    for program in (block for block in blocks("python") if block.page not in BATCH_PAGES):
        command = [
            sys.executable,
            "-c",
            program.text.replace("127.0.0.1:8000", address).replace("127.0.0.1:8001", f"127.0.0.1:{port}"),
        ]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, cwd=tmp_path)
        assert done.returncode == 0, f"{program}\n{done.stderr}"
        if done.stdout:  # others write files
            said.append(done.stdout.strip())
    assert said[0] == "(32, 3) (32, 3)"
    a, b = weights.values()
    row = np.array([0.1, 0.2, 0.3, 0.4], np.float32)
    assert said[2] == "(32, 3) (32, 3)"
    assert json.loads(said[1]) == pytest.approx(row @ (2 * a + b) / 3, rel=1e-5)
    assert said[3] == "(32, 3)"
    assert said[4] == "2 members in 2 cells"
