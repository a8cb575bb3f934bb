"""Helm values that the chart tests share."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.testbed.helm import Object

ROOT = Path(__file__).parents[2]
EVERYTHING = {
    "metrics": {
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "podMonitor": {"enabled": True},
        "prometheusRule": {"enabled": True},
        "dashboards": {"enabled": True, "annotations": {"folder": "Ensembles"}},
    },
    "networkPolicy": {"enabled": True, "metricsFrom": [{"namespaceSelector": {}}]},
    "podDisruptionBudget": {"enabled": True},
    "global": {"imageRegistry": "registry.example.com", "imagePullSecrets": ["pull"]},
    "image": {"digest": "sha256:" + "0" * 64},
    "modelCache": {"claimName": "models", "maxMib": 51_200},
    "priorityClassName": "system-cluster-critical",
    "nodeSelector": {"kubernetes.io/os": "linux"},
    "tolerations": [{"key": "infra", "operator": "Exists"}],
    "podLabels": {"team": "ml"},
    "podAnnotations": {"note": "yes"},
    "extraEnv": [{"name": "HTTPS_PROXY", "value": "http://proxy:3128"}],
    "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
    "extraVolumeMounts": [{"name": "ca", "mountPath": "/ca"}],
    "extraObjects": [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "more"}, "data": {"of": "{{ .Release.Name }}"}}
    ],
}
STATED = [
    {"name": "node-1", "gpus": {"type": "NVIDIA-L4", "count": 2, "memoryMib": 23_034}, "cores": 8, "memoryMib": 16}
]


def documented() -> Iterator[dict[str, Any]]:
    """Every set of values that the docs show."""
    for page in sorted((ROOT / "docs").rglob("*.md")):
        for text in re.findall(r"```yaml\n# values\.yaml.*?\n(.*?)```", page.read_text(), flags=re.DOTALL):
            yield pytest.param(yaml.safe_load(text), id=f"{page.stem}-{len(text)}")


VALUES = [
    pytest.param({}, id="default"),
    pytest.param(EVERYTHING, id="everything"),
    pytest.param({"scope": "Namespace", "inventory": {"static": STATED}}, id="namespace"),
    *documented(),
]


def of_kind(objects: list[Object], kind: str) -> list[Object]:
    return [found for found in objects if found["kind"] == kind]
