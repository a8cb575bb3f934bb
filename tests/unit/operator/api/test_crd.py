"""The checked-in CRDs match the models, and are valid structural schemas."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_operator.api.crd import crds
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.crd_files import main, render
from ensemble_runtime.config.transforms.registry import TRANSFORMS, list_transform_types

CRDS = Path(__file__).parents[4] / "crds"
FORBIDDEN = {
    "$ref",
    "$defs",
    "definitions",
    "anyOf",
    "oneOf",
    "allOf",
    "not",
    "prefixItems",
    "const",
    "title",
    "uniqueItems",
    "patternProperties",
    "propertyNames",
}


def nodes(schema: dict[str, Any], path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield every node of a schema with its path."""
    yield path, schema
    for name, child in schema.get("properties", {}).items():
        yield from nodes(child, f"{path}.{name}")
    for key in ("items", "additionalProperties"):
        if isinstance(schema.get(key), dict):
            yield from nodes(schema[key], f"{path}.{key}")


def schemas() -> list[Any]:
    return [
        pytest.param(version["schema"]["openAPIV3Schema"], id=name)
        for name, crd in crds().items()
        for version in crd["spec"]["versions"]
    ]


def test_checked_in_crds_match_models() -> None:
    assert {path.name: path.read_text() for path in CRDS.glob("*.yaml")} == render()


def test_crds_fit_client_side_apply_limit() -> None:
    """Client-side apply stores the whole manifest in an annotation, whose size is limited."""
    assert all(len(text) < 200_000 for text in render().values())


@pytest.mark.lengthy
def test_generated_files_match_render(tmp_path: Path) -> None:
    main([str(tmp_path / "new")])
    assert {path.name: path.read_text() for path in (tmp_path / "new").iterdir()} == render()


@pytest.mark.parametrize("schema", schemas())
def test_every_node_is_structural(schema: dict[str, Any]) -> None:
    for path, node in nodes(schema):
        if node == {"nullable": True, "x-kubernetes-preserve-unknown-fields": True}:  # any value
            continue
        if "x-kubernetes-int-or-string" in node:  # the only other kind of node that has no type
            assert "type" not in node and not FORBIDDEN & set(node), path
            continue
        assert node.get("type") in ("object", "array", "string", "integer", "number", "boolean"), path
        assert not FORBIDDEN & set(node), path
        assert ("items" in node) == (node["type"] == "array"), path
        assert not ("properties" in node and "additionalProperties" in node), path
        assert node.get("additionalProperties") is not False, path
        assert not isinstance(node.get("exclusiveMinimum"), float | int) or node["exclusiveMinimum"] is True, path
        assert not {"maxLength", "minLength", "pattern"} & set(node) or node["type"] == "string", path
        assert not {"maxItems", "minItems"} & set(node) or node["type"] == "array", path
        assert set(node.get("required", ())) <= set(node.get("properties", {})), path


@pytest.mark.parametrize("schema", schemas())
def test_defaults_are_values_of_their_own_schema(schema: dict[str, Any]) -> None:
    python = {"object": dict, "array": list, "string": str, "integer": int, "number": float | int, "boolean": bool}
    for path, node in nodes(schema):
        if "default" in node:
            assert isinstance(node["default"], python[node["type"]]), path
            assert node["type"] != "object" or (node["default"] == {} and not node.get("required")), path
            assert "enum" not in node or node["default"] in node["enum"], path


def test_new_fields_have_no_crd_default() -> None:
    """The API server writes a default into every object, and an older operator may reject that field. Never add one."""
    found = {
        path
        for crd in crds().values()
        for path, node in nodes(crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"], crd["spec"]["names"]["kind"])
        if "default" in node
    }
    # An older operator does not know these optional objects anyway, and nothing is written into one that is absent.
    optional_objects = {"autoscaling", "analysis", "predictionLog", "transform"}
    found = {path for path in found if not optional_objects & {*path.split(".")[:-1]}}
    assert found <= set((Path(__file__).parent / "released_defaults.txt").read_text().split())


@pytest.mark.parametrize("schema", schemas())
def test_keys_of_lists_are_required_fields(schema: dict[str, Any]) -> None:
    keyed = [(path, node) for path, node in nodes(schema) if node.get("x-kubernetes-list-type") == "map"]
    assert keyed
    for path, node in keyed:
        assert set(node["x-kubernetes-list-map-keys"]) <= set(node["items"]["required"]), path


@pytest.mark.parametrize("schema", schemas())
def test_every_spec_field_has_description(schema: dict[str, Any]) -> None:
    for path, node in nodes(schema["properties"]["spec"], "spec"):
        assert path.endswith((".items", ".additionalProperties")) or "description" in node, path


def test_the_root_restricts_only_the_name() -> None:
    for crd in crds().values():
        root = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
        assert root["properties"]["apiVersion"] == root["properties"]["kind"] == {"type": "string"}
        assert set(root["properties"]["metadata"]["properties"]) == {"name"}


def test_printer_columns_read_fields_that_exist() -> None:
    for crd in crds().values():
        version = crd["spec"]["versions"][0]
        paths = {path for path, _ in nodes(version["schema"]["openAPIV3Schema"])}
        for column in version["additionalPrinterColumns"]:
            path = column["jsonPath"].partition("[")[0]
            assert path in paths or path == ".metadata.creationTimestamp"


def test_crd_names_and_subresources() -> None:
    ensemble = crds()["inferenceensembles.yaml"]
    assert ensemble["metadata"]["name"] == "inferenceensembles.ensembles.dev"
    assert ensemble["spec"]["names"]["shortNames"] == ["ie"]
    assert ensemble["spec"]["names"]["categories"] == ["ensembles"]
    assert set(ensemble["spec"]["versions"][0]["subresources"]) == {"status", "scale"}


def test_schema_defaults_match_model_defaults(good: dict[str, Any]) -> None:
    """A manifest with the API server's defaults parses to the same spec as one without."""
    schema = crds()["inferenceensembles.yaml"]["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    filled = fill(good, schema)
    assert filled != good
    assert load_manifest(yaml.safe_dump(filled), folder="/") == load_manifest(yaml.safe_dump(good), folder="/")


def fill(value: Any, schema: dict[str, Any]) -> Any:
    """Apply the schema's defaults recursively, as Kubernetes does."""
    if isinstance(value, list):
        return [fill(item, schema["items"]) for item in value]
    if not isinstance(value, dict):
        return value
    properties = schema.get("properties", {})
    given = {name: child["default"] for name, child in properties.items() if "default" in child} | value
    return {name: fill(item, properties.get(name, {})) for name, item in given.items()}


def test_installed_plugin_does_not_change_the_crds(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = crds()
    plugin = EntryPoint("Custom", "their_package:Options", TRANSFORMS.group)
    monkeypatch.setitem(TRANSFORMS._entry_points, "Custom", {plugin})

    assert "Custom" in list_transform_types()
    assert crds() == expected
