"""The prediction log of a running server: its content, its IDs, and its behavior when storage or a gateway fails."""

from __future__ import annotations

import hashlib
import os
import signal
import socket
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import requests
import tritonclient.http
from numpy.typing import NDArray
from onnx import TensorProto, helper

from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.config.rollouts.updates import Update, Version
from ensemble_runtime.server.gateway.telemetry.prediction_log import _to_nested_lists
from support.suspension import HOUR_MS, suspended

ROWS = np.random.default_rng(1).normal(size=(20, 4)).astype(np.float32)
WRITTEN, DROPPED = "ensemble_inference_logged_requests_total", "ensemble_inference_log_dropped_requests_total"


def with_log(config: dict[str, Any], folder: Path, **settings: Any) -> dict[str, Any]:
    log = {"uri": folder.as_uri(), "sampleRatio": 1, "flushSeconds": 3600, **settings}
    return config | {"serving": config.get("serving", {}) | {"predictionLog": log}}


def infer(server: Any, rows: NDArray[np.float32], **options: Any) -> Any:
    tensor = tritonclient.http.InferInput("x", list(rows.shape), "FP32")
    tensor.set_data_from_numpy(rows)
    return server.client().infer("ensemble", [tensor], **options)


def stop_and_read(server: Any, folder: Path) -> dict[str, dict[str, list[Any]]]:
    """Return the columns of each logged request by its ID."""
    server.process.terminate()
    assert server.process.wait(30) == 0
    assert all(path.suffix == ".parquet" for path in folder.iterdir())
    found: dict[str, dict[str, list[Any]]] = {}
    for row in pq.read_table(folder).to_pylist():
        for name, value in row.items():
            found.setdefault(row["id"], {}).setdefault(name, []).append(value)
    return found


def count_dropped(server: Any, reason: str) -> float:
    return float(next(count for labels, count in server.metric(DROPPED).items() if reason in labels))


@pytest.mark.parametrize("layout", ["shadow", "fused", "cascade"])
def test_log_holds_response_and_every_member_at_shutdown(
    serve: Callable[..., Any], config: dict[str, Any], weights: dict[Path, Any], tmp_path: Path, layout: str
) -> None:
    members = [ROWS @ matrix for matrix in weights.values()]
    if layout == "shadow":
        config["members"][1]["shadow"] = True
    elif layout == "fused":
        config["folds"] = [["m0", "m1"]]
    else:  # the first stage outvotes the second, which would never run
        config["members"][0]["weight"] = 1e6
        cascade = {"sameAnswer": "Always", "stages": [["m0"], ["m1"]]}
        config["combination"] = {"rule": "SoftVote", "predictions": "Logits", "cascade": cascade}
    server = serve(with_log(config, tmp_path / "log dir", includeInputs=True))
    infer(server, ROWS[::-1].copy(), request_id="first")  # the first request reports its members in any case
    given, generated = infer(server, ROWS, request_id="order-007"), infer(server, ROWS[:1])

    log = stop_and_read(server, tmp_path / "log dir")

    assert log.keys() == {"first", "order-007", generated.get_response()["id"]}
    for response in (given, generated):
        logged, rows = log[response.get_response()["id"]], len(response.as_numpy("y"))
        assert logged["row"] == list(range(rows)) and logged["ensemble"][0] == "ensemble"
        np.testing.assert_array_equal(logged["output_y"], response.as_numpy("y"))
        np.testing.assert_array_equal(logged["input_x"], ROWS[:rows])
        for m, expected in enumerate(members):
            np.testing.assert_allclose(logged[f"output_y@m{m}"], expected[:rows], atol=1e-5)


def test_rows_name_their_revision_and_models(serve: Callable[..., Any], config: dict[str, Any], tmp_path: Path) -> None:
    paths = [Path(member["model"]["uri"].removeprefix("file://")) for member in config["members"]]
    digests = [hashlib.sha256(path.read_bytes()).hexdigest() for path in paths]
    config, file = with_log(config, tmp_path / "log"), tmp_path / "update.json"

    def update(name: str, model: int) -> None:
        config["members"][0]["model"] |= {"uri": paths[model].as_uri(), "sha256": digests[model]}
        (tmp_path / "new").write_text(Update(current=Version.of(RuntimeConfig(**config), name)).model_dump_json())
        (tmp_path / "new").replace(file)

    update("old", 0)
    server = serve(config, "--updates", str(file))
    infer(server, ROWS[:1], request_id="before")
    update("new", 1)
    server.until(lambda: infer(server, ROWS[:1]).get_response()["parameters"]["revision"] == "new")
    infer(server, ROWS[:1], request_id="after")

    log = stop_and_read(server, tmp_path / "log")

    assert (log["before"]["revision"], log["before"]["sha256@m0"]) == (["old"], digests[:1])
    assert (log["after"]["revision"], log["after"]["sha256@m0"]) == (["new"], digests[1:])
    assert log["before"]["output_y@m0"] != log["after"]["output_y@m0"] == log["after"]["output_y@m1"]


def test_ragged_outputs_keep_their_lengths(serve: Callable[..., Any], config: dict[str, Any], tmp_path: Path) -> None:
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", "length", 2]) for name in "xy")
    graph = helper.make_graph([helper.make_node("Neg", ["x"], ["y"])], "negate", [x], [y])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), tmp_path / "n.onnx")
    for member in config["members"]:
        member["model"]["uri"] = (tmp_path / "n.onnx").as_uri()
    for tensor in (*config["inputs"], *config["outputs"]):
        tensor |= {"shape": [-1, 2], "maxLength": 16}
    server = serve(with_log(config, tmp_path / "log", includeInputs=True))
    sent = {str(length): ROWS.reshape(-1, length, 2) for length in (1, 10, 4)}
    for name, rows in sent.items():
        infer(server, rows, request_id=name)

    log = stop_and_read(server, tmp_path / "log")

    for name, rows in sent.items():
        assert log[name]["input_x"] == rows.tolist()
        assert log[name]["output_y"] == log[name]["output_y@m1"] == (-rows).tolist()


@pytest.mark.parametrize("shape", [(), (2,), (-1,), (2, -1, 3)])
@pytest.mark.parametrize("datatype", ["BYTES", "FP16", "BOOL", "UINT8", "INT64"])
def test_tensors_of_any_type_and_shape_survive_parquet(datatype: str, shape: tuple[int, ...]) -> None:
    spec, random = TensorSpec(name="x", datatype=Datatype(datatype), shape=shape), np.random.default_rng(0)
    for count in (0, 1, 5):
        sizes = [[random.integers(1, 4) if size == -1 else size for size in (-1, *shape)] for _ in range(count)]
        tensors = [random.integers(0, 200, size).astype(spec.numpy) for size in sizes]
        pq.write_table(pa.table({"x": _to_nested_lists(tensors, spec)}), file := BytesIO())
        expected = [row for x in tensors for row in (x.astype(str) if spec.text else x).tolist()]
        assert pq.read_table(file)["x"].to_pylist() == expected


def test_partial_response_has_null_for_missing_member(
    serve: Callable[..., Any], config: dict[str, Any], tmp_path: Path
) -> None:
    config["devices"].append(
        {"name": "sim", "kind": "Simulated", "type": "sim", "memoryBytes": 1, "seconds": {"m1": {"1": 0.0}}}
    )
    config["cells"][1] |= {"device": "sim", "batchSize": 1}
    config["serving"] = {"memberTimeoutMs": HOUR_MS}
    server = serve(with_log(config, tmp_path / "log", flushSeconds=0.1))
    with suspended(server.pid("m1@sim")):
        infer(server, ROWS[:8], request_id="partial", parameters={"min_members": 1, "deadline": 200})
    server.until(lambda: sum(server.metric(WRITTEN).values()) == 1)

    (logged,) = stop_and_read(server, tmp_path / "log").values()

    assert logged["members_missing"] == [["m1"]] * 8 and logged["output_y@m1"] == [None] * 8
    assert logged["output_y"] == logged["output_y@m0"] and "input_x" not in logged


def test_exactly_the_responses_with_an_id_are_logged(
    serve: Callable[..., Any], quick_config: dict[str, Any], tmp_path: Path
) -> None:
    import grpc

    from ensemble_runtime.server.gateway.grpc.messages import message_class

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    server = serve(with_log(quick_config | {"serving": {"grpcPort": port}}, tmp_path / "log", sampleRatio=0.25))
    url, count = f"http://{server.address()}/v1/models/ensemble:predict", 120
    assert requests.post(url, json={"instances": [[1]]}).status_code == 400
    request, response = (message_class(f"inference.ModelInfer{kind}") for kind in ("Request", "Response"))
    tensors = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4]}], "raw_input_contents": [bytes(16)]}
    with requests.Session() as session, grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        v1 = {session.post(url, json={"instances": [[1, 2, 3, 4]]}).json().get("id") for _ in range(count)} - {None}
        call = channel.unary_unary(
            "/inference.GRPCInferenceService/ModelInfer", request.SerializeToString, response.FromString
        )
        unnamed = {call(request(model_name="ensemble", **tensors)).id for _ in range(count)} - {""}
        named = {call(request(model_name="ensemble", id=f"grpc-{i}", **tensors)).id for i in range(count)}

    logged = stop_and_read(server, tmp_path / "log").keys()

    assert named == {f"grpc-{i}" for i in range(count)} and logged - named == v1 | unnamed
    assert all(5 < len(ids) < 60 for ids in (v1, unnamed, logged & named))  # 30 each, with a deviation of 4.7


def test_failures_are_counted_and_fail_no_request(
    serve: Callable[..., Any], quick_config: dict[str, Any], tmp_path: Path
) -> None:
    folder = tmp_path / "log"
    server = serve(with_log(quick_config, folder, flushSeconds=0.1, bufferMib=1, maxSizeMib=1))
    infer(server, np.zeros((4096, 4), np.float32))
    server.until(lambda: count_dropped(server, "buffer_full") == 1)

    folder.rmdir()
    folder.touch()
    infer(server, ROWS)
    server.until(lambda: count_dropped(server, "write_failed") == 1)

    folder.unlink()
    infer(server, ROWS)
    server.until(lambda: sum(server.metric(WRITTEN).values()) == 1)

    (folder / "large.parquet").write_bytes(bytes(1 << 20))
    infer(server, ROWS)
    server.until(lambda: count_dropped(server, "storage_full") == 1)
    assert sum(server.metric(DROPPED).values()) == 3 and len(list(folder.iterdir())) == 2


def test_buffer_of_killed_gateway_is_counted(
    serve: Callable[..., Any], quick_config: dict[str, Any], tmp_path: Path
) -> None:
    server = serve(with_log(quick_config, tmp_path / "log"))
    for _ in range(3):
        infer(server, ROWS)
    os.kill(server.pid("gateway"), signal.SIGKILL)
    server.until(lambda: "process ended" in server.log.read_text())
    infer(server, ROWS, request_id="later")
    assert count_dropped(server, "gateway_died") == 3
    assert stop_and_read(server, tmp_path / "log").keys() == {"later"}


@pytest.mark.slow
def test_hung_object_store_delays_no_request_and_no_shutdown(
    serve: Callable[..., Any], quick_config: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.setenv(name, "test")
        config = quick_config | {"serving": {"drainMs": 0}}
        server = serve(with_log(config, tmp_path, uri="s3://logs/a", flushSeconds=0.1, bufferMib=1))
        infer(server, ROWS)
        silent.settimeout(60)
        with silent.accept()[0]:
            for _ in range(6):  # three of them fit
                infer(server, np.zeros((1000, 4), np.float32))
            server.until(lambda: count_dropped(server, "buffer_full") == 3)
            server.process.terminate()
            assert server.process.wait(30) == 0


@pytest.mark.parametrize(("uri", "cause"), [("file:///dev/null/log", "Not a directory"), ("pvc://logs", "a cluster")])
def test_unusable_destination_fails_the_start(
    serve: Callable[..., Any], quick_config: dict[str, Any], tmp_path: Path, uri: str, cause: str
) -> None:
    server = serve(with_log(quick_config, tmp_path, uri=uri))
    assert server.process.wait(60) != 0
    (line,) = server.log.read_text().splitlines()
    assert "serving.predictionLog.uri" in line and cause in line
