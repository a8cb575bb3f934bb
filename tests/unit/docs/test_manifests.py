"""Every manifest, value and configuration in the docs and examples is valid.

`test_examples_applied` and `test_chart_rendering` in tests/cluster also check them with an API server and Helm.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.inventory.static import parse_static_inventory
from ensemble_runtime.config import RuntimeConfig
from support.doc_examples import ROOT, Block, blocks

OURS = {"InferenceEnsemble": InferenceEnsemble, "ModelProfile": ModelProfile}
OTHERS = {
    "ConfigMap",
    "Deployment",
    "GRPCRoute",
    "Gateway",
    "HTTPRoute",
    "HorizontalPodAutoscaler",
    "Ingress",
    "InterceptorRoute",
    "Kustomization",
    "NetworkPolicy",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Pod",
    "PriorityClass",
    "ResourceQuota",
    "ScaledObject",
    "Secret",
    "StorageClass",
}
"""Kinds that are not ours, which only an API server can check."""
MODEL = {"uri": "file:///models/a.onnx", "format": "ONNX"}
SMALLEST = {
    "members": [{"name": name, "model": MODEL} for name in ("tiny", "small", "medium", "large")],
    "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
    "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
}
"""The minimal spec that a documented fragment is merged into."""


def documents() -> Iterator[Any]:
    """Return the complete objects in examples/kubernetes and the docs."""
    texts = {path.name: path.read_text() for path in sorted((ROOT / "examples" / "kubernetes").glob("*.yaml"))}
    texts |= {str(block): block.text for block in blocks("yaml") if "apiVersion:" in block.text}
    for name, text in texts.items():
        for document in yaml.safe_load_all(text):
            yield pytest.param(document, id=f"{name}-{document['metadata']['name']}")


@pytest.mark.parametrize("document", list(documents()))
def test_documented_object_is_valid(document: dict[str, Any]) -> None:
    if document["kind"] in OURS:
        OURS[document["kind"]].model_validate_json(json.dumps(document))
    else:
        assert document["kind"] in OTHERS


@pytest.mark.parametrize("block", [one for one in blocks("yaml") if "apiVersion:" not in one.text], ids=str)
def test_documented_fragment_is_valid(block: Block) -> None:
    content = yaml.safe_load(block.text)
    if block.text.startswith("# values.yaml"):
        assert content.keys() <= yaml.safe_load((ROOT / "charts/ensembles/values.yaml").read_text()).keys()
    elif isinstance(content, list):
        assert len(parse_static_inventory({"nodes.yaml": block.text}).nodes) == len(content)
    else:
        EnsembleSpec.model_validate_json(json.dumps(SMALLEST | content))


@pytest.mark.parametrize("block", blocks("json"), ids=str)
def test_documented_json_is_valid(block: Block) -> None:
    if "cells" in json.loads(block.text):
        RuntimeConfig.model_validate_json(block.text)


def test_digits_example_is_valid() -> None:
    text = (ROOT / "examples" / "digits" / "ensemble.yaml").read_text()
    assert len(load_manifest(text, folder="/models").ensemble.spec.members) == 5


def test_every_example_is_listed() -> None:
    folder = ROOT / "examples" / "kubernetes"
    listed = set(re.findall(r"\]\((\S+\.yaml)\)", (folder / "README.md").read_text()))
    assert listed == {path.name for path in folder.glob("*.yaml")}


def test_claim_loader_pod_sets_no_user_id() -> None:
    """OpenShift rejects user IDs outside its range, and restricted namespaces reject root."""
    _, pod = yaml.safe_load_all((ROOT / "examples" / "kubernetes" / "pvc.yaml").read_text())
    assert set(pod["spec"]["securityContext"]) == {"runAsNonRoot", "seccompProfile"}
    version = yaml.safe_load((ROOT / "charts" / "ensembles" / "Chart.yaml").read_text())["appVersion"]
    assert pod["spec"]["containers"][0]["image"] == f"localhost/ensemble-runtime:{version}-onnx"
    assert re.search(r"^USER \d+", (ROOT / "runtime" / "Dockerfile").read_text(), re.MULTILINE)
