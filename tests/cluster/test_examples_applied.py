"""Every manifest that the examples and the docs show is applied to a real API server."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.testbed.controlplane import ControlPlane

ROOT = Path(__file__).parents[2]
ADD_ON_KIND = re.compile(r"^apiVersion: (gateway\.networking\.k8s\.io|(http\.)?keda\.sh)/", re.MULTILINE)
"""These kinds need the CRDs of an add-on."""


def shown() -> Iterator[Any]:
    for path in sorted((ROOT / "examples" / "kubernetes").glob("*.yaml")):
        documents = path.read_text().split("\n---\n")
        if known := [text for text in documents if not ADD_ON_KIND.search(text)]:
            yield pytest.param("\n---\n".join(known), id=path.stem)
    for page in sorted((ROOT / "docs").rglob("*.md")):
        for i, text in enumerate(re.findall(r"```yaml\n(apiVersion:.*?)```", page.read_text(), flags=re.DOTALL)):
            if ".fluxcd.io/" not in text:  # an API server has that kind only with Flux
                yield pytest.param(text, id=f"{page.stem}-{i}")


@pytest.mark.parametrize("text", list(shown()))
def test_documented_manifest_is_accepted(control_plane: ControlPlane, text: str) -> None:
    objects = list(yaml.safe_load_all(text))
    command = ("apply", "--server-side", "--validate=strict", "-f", "-")
    if "file://./" in text:  # for `ensemblectl up` alone
        with pytest.raises(subprocess.CalledProcessError) as refused:
            control_plane.kubectl(*command, manifests=objects)
        assert "relative to a manifest on a disk" in refused.value.stderr
        return
    said = control_plane.kubectl(*command, manifests=objects)  # without effect: no operator runs here
    assert said.count("serverside-applied") == len(objects)
    control_plane.kubectl("delete", "--wait=false", "-f", "-", manifests=objects)
