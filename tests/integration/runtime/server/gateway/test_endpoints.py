"""The metadata, health, repository, statistics and metrics endpoints."""

from __future__ import annotations

import json
from typing import Any

import pytest
from fastapi.openapi.models import OpenAPI
from prometheus_client.parser import text_string_to_metric_families

from ensemblectl.clients.gateway.load_generator import LoadOptions, generate_load
from ensemblectl.clients.gateway.server import discover_model
from support.load_clock import use_response_clock

INFER = {"inputs": [{"name": "x", "shape": [2, 4], "datatype": "FP32", "data": [0] * 8}]}


@pytest.mark.parametrize("path", ["/v2", "/v2/"])
def test_server_metadata(served: Any, path: str) -> None:
    document = served.get(path).json
    assert set(document) == {"name", "version", "extensions"}
    assert "binary_tensor_data" in document["extensions"]


@pytest.mark.parametrize("version", ["", "/versions/3"])
def test_model_metadata(served: Any, version: str) -> None:
    assert served.get(f"/v2/models/digits{version}").json == {
        "name": "digits",
        "versions": ["3"],
        "platform": "ensemble",
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [-1, 4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [-1, 4]}],
    }
    assert served.get(f"/v2/models/digits{version}/config").json["max_batch_size"] == 64
    assert served.get(f"/v2/models/digits{version}/ready").json == {"name": "digits", "ready": True}
    assert served.get("/v2/models").json == {"models": ["digits"]}


def test_model_config_reports_max_length(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    served = start(
        tensors=[
            {"name": "x0", "datatype": "FP32", "shape": [4]},
            {"name": "x1", "datatype": "FP32", "shape": [-1], "maxLength": 5},
        ]
    )
    server = discover_model(f"http://{served.url}")
    assert [tensor.max_length for tensor in server.inputs] == [None, 5]
    use_response_clock(monkeypatch)
    result = generate_load(server, LoadOptions(connections=1, rows=2, seconds=0.1))
    assert result.requests


def test_health_endpoints_report_status_and_reason(served: Any) -> None:
    assert served.get("/v2/health/live").json == {"live": True}
    response = served.get("/v2/health/ready")
    assert (response.status, response.json) == (200, {"live": True, "ready": True})
    served.pipeline.reason = "no worker for b"
    response = served.get("/v2/health/ready")
    assert response.status == 503
    assert response.json == {"live": True, "ready": False, "error": "not ready: no worker for b"}
    response = served.get("/v2/models/digits/ready")
    assert response.status == 503 and "no worker for b" in response.json["error"]
    assert served.get("/v2/health/live").status == 200
    served.pipeline.live = False
    response = served.get("/v2/health/live")
    assert (response.status, response.json["live"]) == (503, False) and "no worker for b" in response.json["error"]


@pytest.mark.parametrize("suffix", ["", "/ready", "/config", "/stats"])
@pytest.mark.parametrize("model", ["other", "digits/versions/4", "%2e%2e", "digits%00"])
def test_unknown_model_or_version_returns_404(served: Any, model: str, suffix: str) -> None:
    response = served.get(f"/v2/models/{model}{suffix}")
    assert response.status == 404
    assert response.json["error"]


@pytest.mark.parametrize("path", ["/v2/models/other/infer", "/v2/models/digits/versions/4/infer"])
def test_inference_on_unknown_model_returns_404(served: Any, path: str) -> None:
    response = served.post(json.dumps(INFER).encode(), path=path)
    assert response.status == 404 and "unknown" in response.json["error"]


@pytest.mark.parametrize("path", ["/v3/models/digits", "/v2/model", "/v2/models/digits/infer/more", "/favicon.ico"])
def test_unknown_path_returns_404(served: Any, path: str) -> None:
    response = served.get(path)
    assert response.status == 404 and served.path in response.json["error"]


@pytest.mark.parametrize(
    ("method", "path"), [("GET", "/v2/models/digits/infer"), ("DELETE", "/v2"), ("POST", "/metrics")]
)
def test_wrong_method_returns_405(served: Any, method: str, path: str) -> None:
    response = served.get(path, method)
    assert (response.status, response.json) == (405, {"error": "Method Not Allowed"})
    assert response.headers["allow"]


@pytest.mark.parametrize("length", [None, 0])
def test_inference_without_body_returns_400(served: Any, length: int | None) -> None:
    response = served.post(b"", Content_Length=length)
    assert response.status == 400 and "not valid JSON" in response.json["error"]


@pytest.mark.parametrize(
    "raw",
    [
        b"nonsense\r\n\r\n",
        b"GET\r\n\r\n",
        b"POST /v2/models/digits/infer HTTP/1.1\r\nContent-Length: x\r\n\r\n",
        b"POST /v2/models/digits/infer HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"POST /v2/models/digits/infer HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"POST /v2/models/digits/infer HTTP/1.1\r\nBad Header: 1\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
    ],
)
def test_malformed_http_returns_json_400(served: Any, raw: bytes) -> None:
    response = served.exchange(raw)
    assert response.status == 400
    assert response.json["error"].startswith("malformed HTTP: ")
    assert "Traceback" not in response.body.decode()


def test_oversized_headers_and_urls_return_431_and_414(served: Any) -> None:
    head = b"POST /v2/models/digits/infer HTTP/1.1\r\nX: " + b"a" * 20_000
    for raw, status in ((head + b"\r\n\r\n", 431), (head, 431), (b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\n\r\n", 414)):
        response = served.exchange(raw)
        assert response.status == status and response.json["error"]


def test_repository_index_lists_one_model(served: Any) -> None:
    index = [{"name": "digits", "version": "3", "state": "READY", "reason": ""}]
    for body in (b"", b"{}", b'{"ready": true}'):
        assert served.post(body, path="/v2/repository/index").json == index
    served.pipeline.reason = "loading"
    assert served.post(b'{"ready": true}', path="/v2/repository/index").json == []
    for body in (b"[", b"[]", b'{"ready": 1}'):
        assert served.post(body, path="/v2/repository/index").status == 400
    assert served.post(b" " * 5000, path="/v2/repository/index").status == 413


@pytest.mark.parametrize("coding", [{}, {"Content_Length": None, "Transfer_Encoding": "chunked"}])
def test_repository_index_accepts_fragmented_body(served: Any, coding: dict[str, str | None]) -> None:
    body = b'{"ready": true}'
    if coding:
        body = b"2\r\n" + body[:2] + b"\r\nd\r\n" + body[2:] + b"\r\n0\r\n\r\n"
    head = served.head(body, path="/v2/repository/index", **coding)
    with served.wire() as wire:
        wire.send(head)
        for i in range(len(body)):
            wire.send(body[i : i + 1])
        response = wire.receive()
    assert response is not None and response.status == 200
    assert [model["name"] for model in response.json] == ["digits"]


def test_repository_index_limits_body_size_and_time(start: Any) -> None:
    served = start(serving={"timeoutMs": 300})
    path = "/v2/repository/index"
    with served.wire() as wire:  # a chunked body has no declared length
        chunk = b"400\r\n" + b" " * 1024 + b"\r\n"
        wire.send(served.head(b"", path=path, Content_Length=None, Transfer_Encoding="chunked") + 5 * chunk)
        response = wire.receive()
        assert response is not None and response.status == 413
    with served.wire() as wire:
        wire.send(served.head(b" " * 5000, path=path))
        response = wire.receive()
        assert response is not None and response.status == 413
    with served.wire() as wire:
        wire.send(served.head(b"{}", path=path) + b"{")
        response = wire.receive()
        assert response is not None and response.status == 408
        assert response.json == {"error": "the request took longer than 0.3 s to arrive"}


def test_devices_endpoint_lists_devices(served: Any) -> None:
    assert served.get("/v2/ensemble/devices").json == [
        {"name": "cpu-0", "kind": "CPU", "type": "cpu-1", "uuid": None, "pciBusId": None, "cores": [0]}
    ]


def test_load_endpoint_counts_served_rows_but_not_invalid_requests(served: Any) -> None:
    for body in (json.dumps(INFER).encode(), b"{}"):
        with served.wire() as wire:
            wire.send(served.head(body) + body)
            wire.receive()

    load = served.get("/v2/ensemble/load").json
    assert load.pop("seconds") > 0 and load.pop("gateway_seconds") >= 0
    assert load == {"requests": 1, "rows": 2, "dropped": 0, "pending": 0}


def test_statistics_count_both_lanes(served: Any) -> None:
    for lane in ("fast", "aiohttp"):
        served.post_json(INFER, lane)
        served.post_json({}, lane)
    (stats,) = served.get("/v2/models/digits/stats").json["model_stats"]
    assert (stats["name"], stats["version"], stats["inference_count"], stats["execution_count"]) == (
        "digits",
        "3",
        4,
        2,
    )
    assert (stats["cells"][0]["engines"], stats["cells"][0]["demoted_engines"]) == (["reference"], ["onnx.cpu.x"])
    durations = stats["inference_stats"]
    assert durations["success"]["count"] == durations["compute_infer"]["count"] == 2
    assert durations["fail"]["count"] == 2
    assert durations["success"]["ns"] == sum(
        durations[f"compute_{part}"]["ns"] for part in ("input", "infer", "output")
    )
    assert stats["last_inference"] > 1_700_000_000_000
    assert served.get("/v2/models/stats").json["model_stats"][0]["name"] == "digits"


def test_prometheus_metrics_match_requests(served: Any) -> None:
    served.post_json(INFER)
    served.post_json(INFER, "aiohttp")
    served.post_json({})
    served.pipeline.failing["b"] = "broken"
    served.post_json(INFER)
    response = served.get("/metrics")
    assert response.headers["content-type"].startswith("text/plain")
    samples = {
        (sample.name, *sorted(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(response.body.decode())
        for sample in family.samples
    }
    model = (("model", "digits"), ("version", "3"))
    assert samples["ensemble_inference_request_success_total", *model] == 2
    assert samples["ensemble_inference_count_total", *model] == 4
    assert samples["ensemble_lost_wakeups_total",] == 0
    assert samples["ensemble_inference_pending_request_count", *model] == 0
    assert samples["ensemble_inference_request_seconds_count", *model] == 2
    failure = "ensemble_inference_request_failure_total"
    assert samples[failure, model[0], ("reason", "invalid"), model[1]] == 1
    assert samples[failure, model[0], ("reason", "member_failed"), model[1]] == 1
    assert samples["ensemble_inference_member_missing_total", ("member", "b"), *model] == 1
    cell = (("device", "cpu-0"), ("member", "a"))
    assert samples["ensemble_inference_exec_count_total", *cell] == 5
    assert samples["ensemble_cell_busy_seconds_total", *cell] == 0.25
    memory = [value for key, value in samples.items() if key[0] == "ensemble_process_resident_bytes"]
    assert len(memory) == 1 and memory[0] > 1 << 20


def test_openapi_describes_the_ensemble(served: Any) -> None:
    document = served.get("/openapi.json").json
    described = OpenAPI.model_validate(document)
    assert described.info.title == "digits" and described.paths is not None
    assert {served.get(path).status for path, operations in described.paths.items() if operations.get} == {200}
    example = document["paths"][served.path]["post"]["requestBody"]["content"]["application/json"]["example"]
    assert served.post_json(example).status == 200
    (tensor,) = document["components"]["schemas"]["Request"]["properties"]["inputs"]["items"]["oneOf"]
    assert {key: tensor["properties"][key]["const"] for key in ("name", "datatype")} == {
        "name": "x",
        "datatype": "FP32",
    }
    assert tensor["properties"]["shape"]["prefixItems"][1] == {"const": 4}
