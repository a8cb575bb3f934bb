"""Generates the CustomResourceDefinitions from the models."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel

from ensemble_operator.api.ensemble import API_VERSION, InferenceEnsemble
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.api.schema import structural
from ensemble_operator.api.transform_options import build_option_rules, describe_options
from ensemble_operator.api.validations import VALIDATIONS
from ensemble_runtime.config.transforms.spec import TransformSpec

GROUP, VERSION = API_VERSION.split("/")
CATEGORY = "ensembles"


def crds() -> dict[str, dict[str, Any]]:
    """Return all CRDs by file name."""
    return {
        "inferenceensembles.yaml": _build_crd(
            InferenceEnsemble,
            _build_ensemble_schema(),
            "inferenceensembles",
            ["ie"],
            _ENSEMBLE_COLUMNS,
            subresources={"status": {}, "scale": _SCALE},
        ),
        "modelprofiles.yaml": _build_crd(
            ModelProfile,
            structural(ModelProfile, VALIDATIONS),
            "modelprofiles",
            ["mp"],
            _PROFILE_COLUMNS,
            subresources={},
        ),
    }


def _build_ensemble_schema() -> dict[str, Any]:
    schema = structural(InferenceEnsemble, {**VALIDATIONS, TransformSpec.__name__: build_option_rules()})
    transform = schema["properties"]["spec"]["properties"]["transforms"]["items"]
    transform["properties"]["options"]["description"] += f"\n\n{describe_options()}"
    return schema


def _column(name: str, kind: str, path: str, *, wide: bool = False) -> dict[str, Any]:
    return {"name": name, "type": kind, "jsonPath": path} | ({"priority": 1} if wide else {})


_AGE = _column("Age", "date", ".metadata.creationTimestamp")
_ENSEMBLE_COLUMNS = [
    _column("Ready", "string", '.status.conditions[?(@.type=="Ready")].status'),
    _column("Reason", "string", ".status.reason"),
    _column("Members", "string", ".status.members"),
    _column("Devices", "integer", ".status.devices"),
    _column("Rate", "number", ".status.rate"),
    _AGE,
    _column("Nodes", "integer", ".status.nodes", wide=True),
    _column("Plan", "string", ".status.plan", wide=True),
    _column("Bottleneck", "string", ".status.bottleneck", wide=True),
    _column("Runtime", "string", ".status.runtime.state", wide=True),
]
_SCALE = {
    "specReplicasPath": ".spec.replicas",
    "statusReplicasPath": ".status.replicas",
    "labelSelectorPath": ".status.selector",
}
_PROFILE_COLUMNS = [
    _column("Device", "string", ".spec.deviceType"),
    _column("Precision", "string", ".spec.precision"),
    _column("Model", "string", ".spec.model.sha256", wide=True),
    _AGE,
]


def _build_crd(
    model: type[BaseModel],
    schema: dict[str, Any],
    plural: str,
    short: list[str],
    columns: list[dict[str, Any]],
    *,
    subresources: dict[str, Any],
) -> dict[str, Any]:
    version = {
        "name": VERSION,
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": _restrict_root(schema)},
        "additionalPrinterColumns": columns,
    }
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}"},
        "spec": {
            "group": GROUP,
            "scope": "Namespaced",
            "names": {
                "kind": model.__name__,
                "listKind": f"{model.__name__}List",
                "plural": plural,
                "singular": model.__name__.lower(),
                "shortNames": short,
                "categories": [CATEGORY],
            },
            "versions": [version | ({"subresources": subresources} if subresources else {})],
        },
    }


def _restrict_root(schema: dict[str, Any]) -> dict[str, Any]:
    """Reduce the root to what a CRD may specify: the types of apiVersion and kind, and metadata.name."""
    name = schema["properties"]["metadata"]["properties"]["name"]
    fixed: dict[str, Any] = {
        "apiVersion": {"type": "string"},
        "kind": {"type": "string"},
        "metadata": {"type": "object", "properties": {"name": name}},
    }
    return schema | {"properties": schema["properties"] | fixed, "required": ["spec"]}
