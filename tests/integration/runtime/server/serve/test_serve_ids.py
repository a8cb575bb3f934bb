"""Every route logs the client's ID, and pandas reads the log by the client's column names."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import requests
import tritonclient.grpc
import tritonclient.http
from typer.testing import CliRunner

from ensemblectl.cli.main import app
from support.sample_transforms import declare
from support.testbed.processes import free_ports

COLUMNS = {"age": "Integer", "power kw": "Float", "paperless": "Boolean", "time": "Float"}
RECORD = {"age": 40, "power kw": 2.0, "paperless": True, "time": 0.5}
TENSOR = {"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [40, 2, 1, 0.5]}
V1, V2 = "/v1/models/ensemble:predict", "/v2/models/ensemble/infer"


@pytest.fixture
def logging_config(quick_config, tmp_path):
    log = {"uri": (tmp_path / "log").as_uri(), "sampleRatio": 1, "includeInputs": True, "idColumn": "customer"}
    inputs = [quick_config["inputs"][0] | {"columns": [*COLUMNS], "columnTypes": [*COLUMNS.values()]}]
    return quick_config | {"inputs": inputs, "serving": {"predictionLog": log, "grpcPort": free_ports(1)[0]}}


def post(server, path, headers=None, **body):
    response = requests.post(f"http://{server.address()}{path}", headers=headers, timeout=60, **body)
    assert response.status_code == 200, response.text
    return response.json()


def stop_and_read(server, tmp_path):
    server.process.terminate()
    assert server.process.wait(30) == 0
    return pd.read_parquet(tmp_path / "log")


def build_columns(client, **ids):
    arrays = {name: np.full(2, float(value)) for name, value in RECORD.items()} | ids
    tensors = []
    for name, values in arrays.items():
        tensor = client.InferInput(name, [2], tritonclient.utils.np_to_triton_dtype(values.dtype))
        tensors.append(tensor.set_data_from_numpy(values))
    return tensors


def test_every_route_logs_the_id_of_the_body_or_the_header(serve, logging_config, tmp_path):
    server = serve(logging_config)
    bodies = {V1: {"instances": [RECORD]}, V2: {"inputs": [TENSOR]}, "/invocations": {"dataframe_records": [RECORD]}}
    sent = []
    for path, body in bodies.items():
        for lane, headers in {"fast": {}, "aiohttp": {"Content-Encoding": "identity"}}.items():
            sent += [f"body {path} {lane}", f"header {path} {lane} ü"]
            headers = headers | {"X-Request-Id": sent[-1].encode()}
            assert post(server, path, headers, json=body | {"id": sent[-2]})["id"] == sent[-2]
            assert post(server, path, headers, json=body)["id"] == sent[-1]
    post(server, V1, json={"instances": [RECORD], "id": 17})
    post(
        server,
        "/invocations",
        {"Content-Type": "text/csv", "X-Request-Id": "csv"},
        data=pd.DataFrame([RECORD]).to_csv(),
    )
    with tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{logging_config['serving']['grpcPort']}") as client:
        client.infer("ensemble", build_columns(tritonclient.grpc), headers={"x-request-id": "grpc"})

    log = stop_and_read(server, tmp_path)

    assert log["id"].tolist() == log["request_id"].tolist() == [*sent, "17", "csv", "grpc", "grpc"]


@pytest.mark.parametrize("has_transform", [False, True])
def test_id_column_identifies_each_row(serve, logging_config, tmp_path, has_transform):
    if has_transform:
        logging_config["transforms"] = [declare("Identity", batched=True)]
    server = serve(logging_config)
    records = [RECORD | {"customer": "a"}, RECORD, RECORD | {"customer": 7}]
    for _ in range(2):  # the second request finds its match in the cache
        post(server, V1, json={"instances": records, "id": "batch"})
    post(
        server, "/invocations", {"Content-Type": "text/csv"}, data="Customer,age,power kw,paperless,time\n007,1,2,0,3\n"
    )
    post(server, V2, json={"inputs": [TENSOR, {"name": "customer", "datatype": "BYTES", "shape": [1], "data": ["b"]}]})
    for ids in (np.array([b"c", b"d"], object), np.array([b"e", b"f"], object), np.array([2**60, 9])):
        server.client().infer("ensemble", build_columns(tritonclient.http, customer=ids))
    (tmp_path / "rows.csv").write_text("order,age,power kw,paperless,time\n001,1,2,0,3\n=2,1,2,0,3\n")
    options = ["--data", tmp_path / "rows.csv", "--id", "order", "--rows", 1, "--save", tmp_path / "out.parquet"]
    result = CliRunner().invoke(app, ["predict", f"http://{server.address()}", *map(str, options)])
    assert result.exit_code == 0, result.output

    log = stop_and_read(server, tmp_path)

    keys = list(zip(log["id"], log["row"], strict=True))
    assert keys[:6] == [("a", 0), ("batch", 1), ("7", 0)] * 2
    assert keys[6:-2] == [(each, 0) for each in ("007", "b", "c", "d", "e", "f", str(2**60), "9")]
    assert sorted(keys[-2:]) == [("001", 0), ("=2", 0)]
    assert log["request_id"][0] == "batch"
    assert pd.read_parquet(tmp_path / "out.parquet")["order"].tolist() == ["001", "=2"]


def test_wrong_number_of_ids_is_rejected(serve, logging_config):
    url = f"http://{serve(logging_config).address()}{V2}"
    column = {"name": "customer", "datatype": "BYTES", "shape": [2], "data": ["a", "b"]}

    for body in ({"inputs": [TENSOR, column]}, {"inputs": [TENSOR], "parameters": {"row_ids": '["a", "b"]'}}):
        response = requests.post(url, json=body, timeout=60)
        assert response.status_code == 400 and "one for each row" in response.text


def test_log_has_the_columns_of_the_client_beside_the_released_ones(serve, logging_config, tmp_path):
    server = serve(logging_config)
    rows = np.array([[40, np.nan, 1, 0.5], [41, 2, 0, 0.5]], np.float32)
    tensor = tritonclient.http.InferInput("x", rows.shape, "FP32").set_data_from_numpy(rows)
    server.client().infer("ensemble", [tensor])

    log = stop_and_read(server, tmp_path)

    named = log[["age", "power kw", "paperless", "input_x.time"]]
    assert named.dtypes.astype(str).tolist() == ["int64", "float32", "bool", "float32"]
    np.testing.assert_array_equal(named.to_numpy(float), rows)
    np.testing.assert_array_equal(np.stack(log["input_x"]), named.to_numpy(float))
    assert log["time"].dt.tz is not None
