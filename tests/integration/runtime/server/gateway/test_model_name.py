"""With `serving.modelName`, a canary responds in place of another ensemble, and its telemetry keeps its own name."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http

from support.testbed.processes import free_ports, wait_for

VALUES = np.ones((1, 4), np.float32)
REQUEST = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": VALUES.tolist()}]}


@pytest.fixture
def canary(start: Any) -> Any:
    (port,) = free_ports(1)
    served = start(name="digits-canary", serving={"modelName": "digits", "grpcPort": port})
    assert served.get("/v2/health/ready").status == 200
    return served


@pytest.mark.parametrize("name", ["digits", "digits/versions/3", "digits-canary"])
def test_http_responses_carry_the_model_name(canary: Any, lane: str, name: str) -> None:
    response = canary.post_json(REQUEST, lane, path=f"/v2/models/{name}/infer")
    assert (response.status, json.loads(response.body)["model_name"]) == (200, "digits")
    assert canary.post_json({"instances": VALUES.tolist()}, lane, path=f"/v1/models/{name}:predict").status == 200


def test_http_metadata_has_the_model_name(canary: Any) -> None:
    with tritonclient.http.InferenceServerClient(canary.url) as client:
        assert client.is_model_ready("digits")
        assert client.get_model_metadata("digits")["name"] == "digits"
        assert client.get_model_config("digits")["name"] == "digits"
        assert client.get_model_repository_index()[0]["name"] == "digits"
        assert client.get_inference_statistics("digits")["model_stats"][0]["name"] == "digits"
    assert json.loads(canary.get("/v2/models").body) == {"models": ["digits"]}
    assert "/v2/models/digits/infer" in json.loads(canary.get("/openapi.json").body)["paths"]


def test_grpc_accepts_both_names(canary: Any) -> None:
    tensor = tritonclient.grpc.InferInput("x", [1, 4], "FP32")
    tensor.set_data_from_numpy(VALUES)
    with tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{canary.config.serving.grpc_port}") as client:

        def is_ready() -> bool:
            try:
                return bool(client.is_server_ready())
            except tritonclient.grpc.InferenceServerException:
                return False

        wait_for(is_ready, "the gRPC port")
        for name in ("digits", "digits-canary"):
            assert client.is_model_ready(name)
            assert client.get_model_metadata(name).name == "digits"
            assert client.infer(name, [tensor]).get_response().model_name == "digits"
        assert not client.is_model_ready("other")


def test_other_names_are_rejected(canary: Any, lane: str) -> None:
    response = canary.post_json(REQUEST, lane, path="/v2/models/other/infer")
    assert response.status == 404 and b"serves 'digits'" in response.body


def test_metrics_and_the_operator_use_the_ensembles_own_name(canary: Any) -> None:
    metrics = canary.get("/metrics").body
    assert b'model="digits-canary"' in metrics and b'model="digits"' not in metrics
    assert canary.get("/v2/models/digits-canary/stats").status == 200
