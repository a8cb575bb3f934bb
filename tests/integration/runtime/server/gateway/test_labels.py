"""A request can ask for a classifier's label, which the manifest need not declare."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http

from support.testbed.processes import free_ports

Start = Callable[..., Any]
V1 = "/v1/models/digits:predict"
RETURN_LABEL = {"return_label": True}
CHURN = {"kind": "Binary", "classes": ["churn", "stay"]}
ROWS = [[0.75, 0.25], [0.125, 0.875]]


def start_classifier(start: Start, shape: list[int], fields: dict[str, Any], **changes: Any) -> Any:
    """Start a gateway whose output `y` equals its input."""
    tensor = {"datatype": "FP32", "shape": shape}
    outputs = [tensor | {"name": "y"} | fields]
    return start(tensors=[tensor | {"name": "x"}], outputs=outputs, members=["a"], **changes)


def post_v2(served: Any, rows: Any, **fields: Any) -> Any:
    tensor = {"name": "x", "datatype": "FP32", "shape": np.shape(rows), "data": rows}
    return served.post_json({"inputs": [tensor], **fields})


@pytest.mark.parametrize(
    ("fields", "rows", "labels"),
    [
        (CHURN, ROWS, ["churn", "stay"]),
        (CHURN, [[0.25], [0.75]], ["churn", "stay"]),
        ({"kind": "Binary"}, [0.75, 0.5], [1, 0]),
        ({"kind": "MultiClass"}, ROWS, [0, 1]),
        ({"kind": "MultiClass", "classes": ["7", "-1"]}, ROWS, [7, -1]),
        ({"kind": "MultiClass", "classes": ["007", "8"]}, ROWS, ["007", "8"]),
        ({"kind": "MultiClass", "classes": ["9" * 30, "8"]}, ROWS, ["9" * 30, "8"]),
        ({"kind": "MultiClass", "classes": ["null", "Zoë"]}, [ROWS], [["null", "Zoë"]]),
        ({"kind": "MultiLabel", "classes": ["rude", "spam"]}, [[0.75, 0.625], [0.25, 0.75]], [[1, 1], [0, 1]]),
        ({"classes": ["cat", "dog"]}, ROWS, ["cat", "dog"]),
        ({"kind": "MultiClass", "datatype": "BF16"}, ROWS, [0, 1]),
    ],
)
def test_label_is_returned_beside_the_probabilities(start: Start, fields: Any, rows: Any, labels: Any) -> None:
    served = start_classifier(start, list(np.shape(rows)[1:]), fields)
    predictions = served.post_json({"instances": rows, "parameters": RETURN_LABEL}, path=V1).json["predictions"]
    assert predictions == [{"y": row, "label": label} for row, label in zip(rows, labels, strict=True)]

    flat = np.ravel(labels).tolist()
    datatype = "BYTES" if isinstance(flat[0], str) else "INT64"
    expected = {"name": "label", "shape": list(np.shape(labels)), "datatype": datatype, "data": flat}
    assert post_v2(served, rows, parameters=RETURN_LABEL | {"classes": True}).json["outputs"][1] == expected
    assert post_v2(served, rows, outputs=[{"name": "label"}]).json["outputs"] == [expected]


def test_other_requests_and_the_metadata_have_no_label(start: Start) -> None:
    served = start_classifier(start, [2], CHURN)
    assert served.post_json({"instances": ROWS}, path=V1).json == {"predictions": ROWS}
    for parameters in ({}, {"return_label": False}, {"label": "stay"}):
        assert [output["name"] for output in post_v2(served, ROWS, parameters=parameters).json["outputs"]] == ["y"]
    assert b"label" not in served.get("/v2/models/digits").body + served.get("/v2/models/digits/config").body


@pytest.mark.parametrize(("fields", "labels"), [(CHURN, [b"churn", b"stay", b""]), ({"kind": "Binary"}, [0, 1, -1])])
def test_triton_clients_receive_binary_labels(start: Start, fields: Any, labels: Any) -> None:
    (port,) = free_ports(1)
    served = start_classifier(start, [2], fields, serving={"grpcPort": port})
    served.get("/v2/health/ready")  # gRPC listens by the time HTTP responds
    rows = np.array([*ROWS, [np.nan, np.nan]], np.float32)
    for triton, address in ((tritonclient.http, served.url), (tritonclient.grpc, f"127.0.0.1:{port}")):
        inputs = [triton.InferInput("x", [3, 2], "FP32").set_data_from_numpy(rows)]
        named = [triton.InferRequestedOutput(name) for name in ("y", "label")]
        with triton.InferenceServerClient(address) as client:
            for options in ({"parameters": RETURN_LABEL}, {"outputs": named}):
                response = client.infer("digits", inputs, **options)
                assert response.as_numpy("label").tolist() == labels
                np.testing.assert_array_equal(response.as_numpy("y"), rows)


def test_declared_label_is_not_computed_again(start: Start) -> None:
    """The fake pipeline returns a label that contradicts the argmax, as one with a threshold can."""
    scores = {"datatype": "FP32", "shape": [2]}
    label = {"datatype": "INT64", "shape": []}
    served = start(
        tensors=[scores | {"name": "x"}, label | {"name": "z"}],
        outputs=[scores | {"name": "y", "kind": "Binary"}, label | {"name": "fraud", "kind": "Label", "of": "y"}],
        members=["a"],
    )
    response = served.post_json({"instances": [{"x": ROWS[0], "z": 1}], "parameters": RETURN_LABEL}, path=V1)
    assert response.json == {"predictions": [{"y": ROWS[0], "fraud": 1}]}


def test_each_of_several_classifying_outputs_has_a_label(start: Start) -> None:
    tensors = [{"name": name, "datatype": "FP32", "shape": [2]} for name in ("color", "size")]
    served = start(tensors=tensors, outputs=[tensor | {"kind": "MultiClass"} for tensor in tensors], members=["a"])
    parameters = RETURN_LABEL | {"return_members": True}
    request = {"instances": [{"color": ROWS[0], "size": ROWS[1]}], "parameters": parameters}
    (prediction,) = served.post_json(request, path=V1).json["predictions"]
    assert (prediction["color.label"], prediction["size.label"]) == (0, 1)
    assert prediction.keys() == {"color", "size", "color.label", "size.label", "color@a", "size@a"}


@pytest.mark.parametrize(
    ("fields", "changes"), [({"kind": "Regression"}, {}), ({}, {"combination": {"predictions": "Values"}})]
)
def test_label_of_plain_values_is_rejected(start: Start, fields: Any, changes: Any) -> None:
    response = post_v2(start_classifier(start, [2], fields, **changes), ROWS, parameters=RETURN_LABEL)
    assert response.status == 400 and response.json["error"].startswith("parameters.return_label:")


def test_label_has_no_top_classes(start: Start) -> None:
    requested = [{"name": "label", "parameters": {"classification": 1}}]
    response = post_v2(start_classifier(start, [2], {"kind": "Binary"}), ROWS, outputs=requested)
    assert response.status == 400 and response.json["error"].startswith("outputs[0].parameters.classification:")


def start_file_classifier(start_items: Start, shape: list[int]) -> Any:
    """Start a gateway whose transform returns the JSON array in a file as its probabilities."""
    file = {"name": "file", "datatype": "BYTES", "shape": [], "mediaTypes": ["text/plain"]}
    scores = {"name": "scores", "datatype": "FP32", "shape": shape, "kind": "MultiClass", "classes": ["cat", "dog"]}
    return start_items([file], [scores], lambda item: {"scores": np.array(json.loads(item["file"]), np.float32)})


def test_file_request_asks_for_the_label_in_its_query(start_items: Start) -> None:
    served = start_file_classifier(start_items, [2])
    response = served.post(b"[0.25, 0.75]", path=f"{V1}?return_label=true")
    assert response.json == {"predictions": [{"scores": [0.25, 0.75], "label": "dog"}]}
    response = served.post(b"[0.25, 0.75]", path=f"{served.path}?output=label")
    assert response.json["outputs"] == [{"name": "label", "shape": [1], "datatype": "BYTES", "data": ["dog"]}]
    assert served.pipeline.seen[-1].outputs == (0,)


def test_padding_of_items_has_no_label(start_items: Start) -> None:
    served = start_file_classifier(start_items, [-1, 2])
    files = [b64encode(json.dumps(rows).encode()).decode() for rows in (ROWS, ROWS[1:])]
    tensor = {"name": "file", "datatype": "BYTES", "shape": [2], "data": files}
    (label,) = served.post_json({"inputs": [tensor], "outputs": [{"name": "label"}]}).json["outputs"]
    assert label["data"] == ["cat", "dog", "dog", ""]
    assert json.loads(label["parameters"]["item_shapes"]) == [[2], [1]]
    request = {"instances": [{"b64": file} for file in files], "parameters": RETURN_LABEL}
    predictions = served.post_json(request, path=V1).json["predictions"]
    assert [prediction["label"] for prediction in predictions] == [["cat", "dog"], ["dog"]]
