"""The OpenAPI document describes an ensemble's columns, and its examples work without showing the user's rows."""

from __future__ import annotations

import json
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fastapi.openapi.models import OpenAPI
from jsonschema import Draft202012Validator
from PIL import Image

from ensemble_runtime.config.example_requests import build_v1_example
from ensemblectl.clients.gateway.server import discover_model, resolve_server

Start = Callable[..., Any]
V1 = "/v1/models/digits:predict"
PYTHON_MODEL = {"uri": "file://./model.py", "format": "Python", "className": "Model", "allowCode": True}


def declare_table(name: str, datatype: str, columns: dict[str, tuple[str, str]], **fields: Any) -> dict[str, Any]:
    """`columns` has the type and the example of each column."""
    types, examples = zip(*columns.values(), strict=True)
    tensor = {"name": name, "datatype": datatype, "shape": [len(columns)], "columns": list(columns)}
    return tensor | {"columnTypes": types, "examples": examples} | fields


NUMBERS = {"debt": ("Float", "7001.25"), "zone": ("Integer", "4711"), "member": ("Boolean", "0")}
TEXTS = {"city": ("String", "Oslo"), "born": ("Date", "1987-03-04"), "seen": ("Timestamp", "1987-03-04T05:06:07+02:00")}
TABLE = [
    declare_table("numbers", "FP64", NUMBERS),
    declare_table("categories", "BYTES", TEXTS, maxBytes=256),
    declare_table("notes", "BYTES", {"note": ("String", "Call Ada")}),
]
SYNTHETIC = {"debt": 0.5, "zone": 1, "member": True, "city": "a short text", "born": "2024-01-15"}
SYNTHETIC |= {"seen": "2024-01-15T09:30:00+00:00", "note": "a short text"}
REAL = {"debt": 7001.25, "zone": 4711, "member": False, "city": "Oslo", "born": "1987-03-04"}
REAL |= {"seen": "1987-03-04T05:06:07+02:00", "note": "Call Ada"}


def start_table(start: Start, inputs: list[dict[str, Any]], **changes: Any) -> Any:
    output = {"name": "y", "datatype": "FP64", "shape": [3], "kind": "MultiClass", "classes": ["low", "mid", "top"]}
    return start(tensors=inputs, outputs=[output], members=["a"], **changes)


def is_valid(document: Any, content: Any, value: object) -> bool:
    schema = content["application/json"]["schema"] | {"components": document["components"]}
    return Draft202012Validator(schema).is_valid(value)


def send_examples(served: Any) -> Any:
    """Send both examples, check them and their responses against their schemas, and return the V1 record."""
    document = served.get("/openapi.json").json
    OpenAPI.model_validate(document)
    for path in (served.path, V1):
        operation = document["paths"][path]["post"]
        example = operation["requestBody"]["content"]["application/json"]["example"]
        response = served.post_json(example, path=path)
        assert response.status == 200, response.body
        assert is_valid(document, operation["requestBody"]["content"], example)
        assert is_valid(document, operation["responses"]["200"]["content"], response.json)
    return example["instances"][0]


def test_columns_have_their_types(start: Start) -> None:
    document = start_table(start, TABLE).get("/openapi.json").json
    schemas = document["components"]["schemas"]
    assert list(schemas["Record"]["properties"]) == list(REAL)
    assert schemas["Record"]["properties"]["born"]["format"] == "date"
    assert "`zone` (Integer)" in schemas["Request"]["properties"]["inputs"]["items"]["oneOf"][0]["description"]
    assert "`low`, `mid`, `top`" in json.dumps(schemas["V1Response"])

    content = document["paths"][V1]["post"]["requestBody"]["content"]
    assert is_valid(document, content, {"instances": [REAL, dict.fromkeys(REAL)]})
    for wrong in (REAL | {"zone": 1.5}, REAL | {"debt": "much"}, {"debt": 1}):
        assert not is_valid(document, content, {"instances": [wrong]})


@pytest.mark.parametrize(
    ("fields", "record"),
    [
        ({}, SYNTHETIC | {"zone": 4711, "member": False, "city": "Oslo"}),
        ({"publicExamples": False}, SYNTHETIC),
        ({"publicExamples": True}, REAL),
    ],
)
def test_examples_show_only_categories_by_default(start: Start, fields: Any, record: Any) -> None:
    served = start_table(start, [tensor | fields for tensor in TABLE])
    assert send_examples(served) == record
    document = served.get("/openapi.json").body.decode()
    configuration = served.get("/v2/models/digits/config").body.decode()
    for name in ("debt", "zone", "city", "born", "note"):
        assert (str(REAL[name]) in document) == (record[name] == REAL[name])
        assert (str(REAL[name]) in configuration) == fields.get("publicExamples", True)


def test_example_has_the_types_that_a_text_input_spells(start: Start) -> None:
    columns = {"id": ("Integer", str(2**60 + 1)), "share": ("Float", "0.25"), "zip": ("String", "123")}
    columns |= {"parent": ("Integer", ""), "member": ("Boolean", "true")}
    served = start_table(start, [declare_table("spelled", "BYTES", columns, publicExamples=True)])
    expected = {"id": 2**60 + 1, "share": 0.25, "zip": "123", "parent": None, "member": True}
    assert build_v1_example(served.config)["instances"] == [expected]


def test_configuration_lists_the_examples_of_a_released_manifest(start: Start) -> None:
    examples = ["0.25", "17.5", "2.75"]
    served = start_table(start, [{"name": "x", "datatype": "FP32", "shape": [1], "examples": examples}])
    assert discover_model(f"http://{served.url}").inputs[0].examples == tuple(examples)


def test_only_a_client_with_the_manifest_has_private_examples(start: Start, tmp_path: Path) -> None:
    inputs = [declare_table("numbers", "FP64", NUMBERS, publicExamples=False)]
    served = start_table(start, inputs)
    spec = served.config.model_dump(mode="json", by_alias=True, exclude_defaults=True, include={"members", "outputs"})
    header = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "digits"}}
    manifest = tmp_path / "ensemble.yaml"
    manifest.write_text(json.dumps(header | {"spec": spec | {"inputs": inputs}}))
    port = int(served.url.rpartition(":")[2])

    assert resolve_server(f"http://{served.url}", port).inputs[0].examples == ("0.5", "1", "1")
    assert resolve_server(str(manifest), port).inputs[0].examples == ("7001.25", "4711", "0")


def test_rows_of_a_python_member_are_not_shown(start: Start) -> None:
    served = start_table(start, TABLE)
    member = served.config.members[0].model_validate({"name": "a", "model": PYTHON_MODEL})
    config = served.config.model_copy(update={"members": (member,)})
    assert build_v1_example(config)["instances"] == [SYNTHETIC]


@pytest.mark.parametrize(
    "inputs",
    [
        [{"name": "x", "datatype": "FP32", "shape": [1, 28, 28]}],
        [{"name": "x", "datatype": "BYTES", "shape": [], "maxBytes": 4}],
        [{"name": "x", "datatype": "INT64", "shape": [-1]}, {"name": "x2", "datatype": "BOOL", "shape": [1]}],
        [{"name": "x", "datatype": "INT32", "shape": [2], "columns": ["x", "width"]}],
        [{"name": "x", "datatype": "FP32", "shape": [3, 2], "columns": ["low", "high"]}],
        [{"name": "x", "datatype": "FP32", "shape": [500], "columns": [f"c{index}" for index in range(500)]}],
    ],
)
def test_examples_of_other_inputs_work(start: Start, inputs: Any) -> None:
    mirrored = {key: value for key, value in inputs[0].items() if key != "columns"}
    send_examples(start(tensors=inputs, outputs=[mirrored | {"name": "y"}], combination={"predictions": "Values"}))


def test_example_of_a_photo_is_an_image_file(start: Start) -> None:
    served = start(
        tensors=[{"name": "image", "datatype": "UINT8", "shape": [8, 8, 3]}],
        outputs=[{"name": "y", "datatype": "FP32", "shape": [3], "kind": "MultiClass"}],
        transforms=[{"type": "Photo"}],
    )
    served.pipeline.transform = lambda item: {"y": np.array(Image.open(BytesIO(item["image"])).getpixel((0, 0))) / 384}
    send_examples(served)
