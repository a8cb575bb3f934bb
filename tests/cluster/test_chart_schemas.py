"""Validates the chart's objects with kubeconform, against the schemas that the API server publishes."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.chart_values import VALUES
from support.testbed.controlplane import ControlPlane
from support.testbed.helm import Helm

NOT_KUBERNETES = "ServiceMonitor,PodMonitor,PrometheusRule"


@pytest.fixture(scope="module")
def schemas(control_plane: ControlPlane, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a schema for each kind, in kubeconform's layout."""
    folder = tmp_path_factory.mktemp("schemas")
    definitions = control_plane.admin.get("/openapi/v2")["definitions"]
    for definition in definitions.values():
        _close(definition)
    whole = folder / "definitions.json"
    whole.write_text(json.dumps({"definitions": definitions}))
    for name, definition in definitions.items():
        for kind in definition.get("x-kubernetes-group-version-kind", ()):
            group = kind["group"] or kind["version"]  # which is how kubeconform reads `v1` alone
            file = folder / f"{kind['kind'].lower()}-{group}-{kind['version']}.json"
            file.write_text(json.dumps({"$ref": f"file://{whole}#/definitions/{name}"}))
    return folder


def _close(schema: dict[str, Any]) -> None:
    """Translate OpenAPI extensions to JSON Schema: int-or-string, and no additional properties."""
    if schema.get("format") == "int-or-string" or schema.pop("x-kubernetes-int-or-string", False):
        schema["type"] = ["integer", "string"]
    if "properties" in schema and not schema.get("x-kubernetes-preserve-unknown-fields"):
        schema.setdefault("additionalProperties", False)
    for below in schema.get("properties", {}).values():
        _close(below)
    for key in ("items", "additionalProperties"):
        if isinstance(schema.get(key), dict):
            _close(schema[key])


def checked(kubeconform: Path, schemas: Path, objects: list[dict[str, Any]]) -> subprocess.CompletedProcess[str]:
    where = f"{schemas}/{{{{.ResourceKind}}}}-{{{{.Group}}}}-{{{{.ResourceAPIVersion}}}}.json"
    command = [kubeconform, "-strict", "-summary", "-skip", NOT_KUBERNETES, "-schema-location", where, "-"]
    text = yaml.dump_all(objects, Dumper=yaml.CSafeDumper)
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=60)


def test_every_object_matches_its_schema(helm: Helm, kubeconform: Path, schemas: Path) -> None:
    # Each run of kubeconform compiles the schemas again, and most values leave most objects unchanged.
    objects: list[dict[str, Any]] = []
    for case in VALUES:
        objects += [rendered for rendered in helm.template(*case.values) if rendered not in objects]
    result = checked(kubeconform, schemas, objects)
    assert result.returncode == 0, result.stdout + result.stderr


def test_misspelled_field_is_detected(kubeconform: Path, schemas: Path) -> None:
    meta = {"name": "x"}
    for spec in ({"clusterIp": "None"}, {"ports": [{"port": "http"}]}):
        service = {"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": spec}
        assert checked(kubeconform, schemas, [service]).returncode == 1
