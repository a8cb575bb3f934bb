"""The configuration in docs/runtime.md serves, and the Python clients in the docs work against it."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from support.doc_examples import blocks

PAGES = (
    "docs/lifecycle/extend/python-members.md",
    "docs/lifecycle/extend/write-a-plugin.md",
    "docs/lifecycle/serve/send-requests.md",
    "docs/runtime.md",
)
"""The pages whose programs need only a server, or only define classes."""
NAMES_IN_CONFIGURATION = {"digits": "pair", "image": "x", "probabilities": "y", "@forest": "@a"}
"""The clients are written for the digits ensemble."""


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
    (tmp_path / "config.json").write_text(json.dumps(document))
    address = serve(document).address()
    rows = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
    np.savez(tmp_path / "held-out.npz", x=rows)
    stand_ins = NAMES_IN_CONFIGURATION | {"127.0.0.1:8000": address}

    outputs = []
    for program in (block for block in blocks("python") if block.page in PAGES):
        code = program.text
        for documented, actual in stand_ins.items():
            code = code.replace(documented, actual)
        done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, cwd=tmp_path)
        assert done.returncode == 0, f"{program}\n{done.stderr}"
        if done.stdout:
            outputs.append(done.stdout.strip())

    over_http, summary = outputs
    a, b = weights.values()
    combined = rows @ (2 * a + b) / 3
    assert over_http == f"{combined.argmax(axis=1)}\n{(rows @ a).argmax(axis=1)}"
    assert summary == "2 members in 2 cells"
