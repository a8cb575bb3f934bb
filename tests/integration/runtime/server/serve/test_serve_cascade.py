"""A cascade in the full runtime gives the same classes with less work, even when processes die."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import requests
import tritonclient.http
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper
from tritonclient.utils import InferenceServerException

from ensemblectl.clients.gateway.server import cascade_counts, discover_model
from support.suspension import HOUR_MS, suspended

MEMBERS, COLUMNS, CLASSES = 5, 6, 4
FOLDS = [["m0", "m1", "m4"]]
"""The first stage's members as a fused group."""
ROWS = np.random.default_rng(3).normal(size=(64, COLUMNS)).astype(np.float32)


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Members that mostly agree."""
    folder, random = tmp_path_factory.mktemp("cascade"), np.random.default_rng(5)
    common = random.normal(size=(COLUMNS, CLASSES)) * 3
    paths = []
    for i in range(MEMBERS):
        matrix = (common + random.normal(size=common.shape)).astype(np.float32)
        x, y = (
            helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", size])
            for name, size in (("x", COLUMNS), ("y", CLASSES))
        )
        node = helper.make_node("MatMul", ["x", "w"], ["y"])
        graph = helper.make_graph([node], f"m{i}", [x], [y], [numpy_helper.from_array(matrix, "w")])
        paths.append(folder / f"{i}.onnx")
        onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), paths[-1])
    return paths


@pytest.fixture
def cascade(models: list[Path]) -> dict[str, Any]:
    core = min(os.sched_getaffinity(0))
    return {
        "name": "ensemble",
        "members": [{"name": f"m{i}", "model": {"uri": m.as_uri(), "format": "ONNX"}} for i, m in enumerate(models)],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
        "combination": {
            "rule": "SoftVote",
            "predictions": "Logits",
            "cascade": {"sameAnswer": "Always", "stages": [["m4", "m1", "m0"], ["m2"]]},
        },
        "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [core]}],
        "cells": [{"device": "cpu", "member": f"m{i}", "batchSize": 8} for i in range(MEMBERS)],
        "listen": {"port": 0},
    }


def ask(client: tritonclient.http.InferenceServerClient, rows: NDArray[np.float32], **parameters: Any) -> Any:
    tensor = tritonclient.http.InferInput("x", list(rows.shape), "FP32")
    tensor.set_data_from_numpy(rows)
    return client.infer("ensemble", [tensor], parameters=parameters)


def computed(server: Any) -> float:
    """Rows that members have computed."""
    return sum(server.metric("ensemble_cell_rows_total").values())


@pytest.mark.parametrize("folds", [[], FOLDS], ids=["unfused", "fused"])
def test_cascade_gives_full_ensemble_class_with_less_work(
    serve: Callable[..., Any], cascade: dict[str, Any], folds: list[list[str]]
) -> None:
    server = serve(cascade | {"folds": folds})
    client = server.client()
    begun = computed(server)
    whole = ask(client, ROWS, cascade=False)
    expected = whole.as_numpy("y")
    assert computed(server) - begun == MEMBERS * len(ROWS)
    assert "parameters" not in whole.get_response()

    begun = computed(server)
    answer = ask(client, ROWS).as_numpy("y")
    asked = computed(server) - begun
    assert 3 * len(ROWS) <= asked < 0.9 * MEMBERS * len(ROWS)
    assert (answer.argmax(axis=1) == expected.argmax(axis=1)).all()
    np.testing.assert_allclose(answer.sum(axis=1), 1, rtol=1e-5)

    used = []
    for row, right in zip(ROWS, expected, strict=True):
        single = ask(client, row[None])
        assert single.as_numpy("y").argmax() == right.argmax()
        used.append(single.get_response().get("parameters", {}).get("members_used", "all"))
    assert {"m0,m1,m4", "all"} <= set(used)
    everything = ask(client, ROWS, return_members=True)
    assert everything.as_numpy("y@m3").shape == (64, CLASSES)
    client.close()


@pytest.mark.parametrize(
    ("hosting", "role", "folds"),
    [
        ("Isolated", "m4@cpu", []),
        pytest.param("Isolated", "m2@cpu", [], marks=pytest.mark.slow),
        pytest.param("Isolated", "m0@cpu,m1@cpu,m4@cpu", FOLDS, marks=pytest.mark.slow),
        pytest.param("PerCell", ",".join(f"m{i}@cpu" for i in range(MEMBERS)), [], marks=pytest.mark.slow),
        ("PerCell", "combiner", FOLDS),
    ],
)
@pytest.mark.extended
def test_process_death_changes_no_output(
    serve: Callable[..., Any], cascade: dict[str, Any], hosting: str, role: str, folds: list[list[str]]
) -> None:
    """This includes a death during an audit."""
    cascade["folds"] = folds
    cascade["combination"]["cascade"]["audit"] = 0.5
    cascade["serving"] = {"hosting": hosting}
    server = serve(cascade)
    client = server.client()
    expected = ask(client, ROWS, cascade=False).as_numpy("y").argmax(axis=1)

    def classes(size: int) -> list[bool]:
        own = server.client()
        parts = [slice(i, i + size) for i in range(0, len(ROWS), size)]
        found = [
            ask(own, ROWS[part]).as_numpy("y").argmax(axis=1) == expected[part] for _ in range(6) for part in parts
        ]
        own.close()
        return [bool(same.all()) for same in found]

    with ThreadPoolExecutor(4) as pool:
        answers = [pool.submit(classes, size) for size in (1, 3, 16, 64)]
        server.until(lambda: server.pid(role))
        os.kill(server.pid(role), signal.SIGKILL)
        assert all(all(answer.result(60)) for answer in answers)
    client.close()


def test_stage_row_counts_are_reported(serve: Callable[..., Any], cascade: dict[str, Any]) -> None:
    cascade["combination"]["cascade"]["reached"] = [1, 0.5, 0.25]
    server = serve(cascade)
    client = server.client()
    ask(client, ROWS)
    first, second, third = server.metric("ensemble_cascade_stage_rows_total").values()
    assert first == len(ROWS) > second >= third > 0
    assert computed(server) == 3 * first + second + third, "members see what comes to their stage"

    ask(client, ROWS[:10], cascade=False)
    (stats,) = client.get_inference_statistics("ensemble")["model_stats"]
    assert [stage["inference_count"] for stage in stats["stages"]] == [first + 10, second + 10, third + 10]
    assert [stage["members"] for stage in stats["stages"]] == [["m4", "m1", "m0"], ["m2"], ["m3"]]
    parameters = client.get_model_config("ensemble")["parameters"]
    assert float(parameters["predicted_members_per_row"]["string_value"]) == 3 + 0.5 + 0.25
    base = f"http://{server.address()}"
    assert cascade_counts(discover_model(base)) == (first + 10, 3 * first + second + third + 50)
    status = requests.get(f"{base}/v2/ensemble/status", timeout=10).json()
    assert (status["cascade"]["rows"], status["cascade"]["members"]) == (first + 10, MEMBERS)
    client.close()


@pytest.mark.parametrize(
    ("certainty", "thresholds", "folds"),
    [
        ("Margin", [0.5, 0.4], []),
        pytest.param("Entropy", [0.5, 0.6], [["m2", "m4"]], marks=pytest.mark.slow),
        ("Votes", [0.9, 0.6], [["m2", "m4"]]),
    ],
)
def test_thresholds_exit_rows_and_audits_report_agreement(
    serve: Callable[..., Any],
    cascade: dict[str, Any],
    certainty: str,
    thresholds: list[float],
    folds: list[list[str]],
) -> None:
    cascade["folds"] = folds
    asked = {"agreement": 0.9, "thresholds": thresholds, "thresholdsOf": certainty, "audit": 1}
    cascade["combination"]["cascade"] = asked | {"stages": [["m4", "m2"], ["m1"]]}
    server = serve(cascade)
    client = server.client()
    expected = ask(client, ROWS, cascade=False).as_numpy("y").argmax(axis=1)
    begun = computed(server)
    answers = ask(client, ROWS).as_numpy("y").argmax(axis=1)

    def counted(name: str) -> float:
        (value,) = server.metric(f"ensemble_cascade_{name}").values()
        return float(value)

    server.until(lambda: counted("audited_rows_total") == len(ROWS))
    assert counted("agreeing_rows_total") == (answers == expected).sum()
    assert computed(server) - begun == MEMBERS * len(ROWS)  # no member processed a row twice
    first, second, third = (rows - len(ROWS) for rows in server.metric("ensemble_cascade_stage_rows_total").values())
    assert len(ROWS) == first > second > third
    for row, right in zip(ROWS[:8], answers[:8], strict=True):
        assert ask(client, row[None]).as_numpy("y").argmax() == right
    server.until(lambda: counted("audited_rows_total") == len(ROWS) + 8)
    client.close()


def test_thresholds_relax_under_load_before_rejecting(serve: Callable[..., Any], cascade: dict[str, Any]) -> None:
    """The capacity is two requests, and a third one waits."""
    stages, eased = [["m4"], ["m1"]], {"agreement": 0.6, "thresholds": [0, 0]}
    cascade["combination"]["cascade"] = {"sameAnswer": "Always", "stages": stages, "underLoad": eased}
    cascade["serving"] = {"queueRequests": 2, "memberTimeoutMs": HOUR_MS}
    server = serve(cascade)

    def request_agreement(**options: Any) -> float | None:
        tensor = tritonclient.http.InferInput("x", list(ROWS.shape), "FP32").set_data_from_numpy(ROWS)
        with server.client() as client:
            response = client.infer("ensemble", [tensor], **options).get_response()
        return response.get("parameters", {}).get("agreement")

    worker = server.pid(",".join(f"m{i}@cpu" for i in range(MEMBERS)))
    with ThreadPoolExecutor(3) as pool:
        with suspended(worker):
            responses = [pool.submit(request_agreement) for _ in range(3)]
            server.until(lambda: sum(server.metric("ensemble_inference_pending_requests").values()) == 2)
            # No metric counts the requests that wait for capacity. This one shows that the gateway has seen one.
            with pytest.raises(InferenceServerException, match="try again later"):
                request_agreement(timeout=100_000)  # microseconds
        assert 0.6 in [response.result() for response in responses]
    (relaxed,) = server.metric("ensemble_cascade_relaxed_requests_total").values()
    assert relaxed > 0
    assert request_agreement() is None


def test_quorum_responds_while_member_hangs(serve: Callable[..., Any], cascade: dict[str, Any]) -> None:
    """The class comes from the other members; once the member is back, the first stage decides rows again."""
    quorum = {"minMembers": 4, "deadlineMs": 200}
    cascade["serving"] = {"hosting": "Isolated", "quorum": quorum, "memberTimeoutMs": HOUR_MS}
    server = serve(cascade)
    client = server.client()
    everything = ask(client, ROWS, return_members=True, min_members=MEMBERS, deadline=200)
    logits = np.stack([everything.as_numpy(f"y@m{i}") for i in range(MEMBERS - 1)])
    shares = np.exp(logits) / np.exp(logits).sum(axis=-1, keepdims=True)
    expected = shares.mean(axis=0)

    with suspended(server.pid("m4@cpu")):
        for part in (ROWS, ROWS, ROWS[:1], ROWS[:3]):
            answer = ask(client, part)
            document = answer.get_response()["parameters"]
            assert (document["partial"], document["members_used"]) == (True, "m0,m1,m2,m3")
            assert document["members_missing"] == "m4: did not answer in time"
            np.testing.assert_allclose(answer.as_numpy("y"), expected[: len(part)], rtol=1e-4)

    last_stages = set()

    def has_exited_at_every_stage() -> bool:
        for row in ROWS:
            document = ask(client, row[None]).get_response().get("parameters", {})
            if not document.get("partial"):
                last_stages.add(document.get("members_used", "all"))
        return last_stages == {"m0,m1,m4", "m0,m1,m2,m4", "all"}

    server.until(has_exited_at_every_stage)
    client.close()


BINARY = {"name": "y", "datatype": "FP32", "kind": "Binary", "predictions": "Logits", "classes": ["no", "yes"]}
LABEL = {"name": "label", "datatype": "BYTES", "shape": [], "kind": "Label", "of": "y"}


@pytest.mark.parametrize(
    "outputs",
    [
        [LABEL, BINARY | {"shape": [2]}],
        [BINARY | {"shape": [1]}, LABEL | {"threshold": 0.2}],
        pytest.param([BINARY | {"shape": [2], "temperature": 2}, LABEL | {"threshold": 0.7}], marks=pytest.mark.slow),
    ],
    ids=["label first", "one column and threshold", "temperature"],
)
def test_derived_label_is_that_of_the_full_ensemble(
    serve: Callable[..., Any], cascade: dict[str, Any], outputs: list[dict[str, Any]], tmp_path: Path
) -> None:
    (width,) = next(output["shape"] for output in outputs if output["name"] == "y")
    for member in cascade["members"]:
        model = onnx.load(member["model"]["uri"].removeprefix("file://"))
        matrix = numpy_helper.to_array(model.graph.initializer[0])[:, :width]
        model.graph.initializer[0].CopyFrom(numpy_helper.from_array(matrix, "w"))
        model.graph.output[0].type.tensor_type.shape.dim[1].dim_value = width
        path = tmp_path / f"{member['name']}.onnx"
        onnx.save(model, path)
        member["model"]["uri"] = path.as_uri()
    cascade["combination"]["cascade"]["audit"] = 0
    server = serve(cascade | {"outputs": outputs})
    client = server.client()
    whole = ask(client, ROWS, cascade=False)
    labels = whole.as_numpy("label").tolist()
    assert set(labels) == {b"no", b"yes"}

    begun = computed(server)
    assert ask(client, ROWS).as_numpy("label").tolist() == labels
    assert computed(server) - begun < 0.9 * MEMBERS * len(ROWS)

    ran_all = []
    for row, label, scores in zip(ROWS, labels, whole.as_numpy("y"), strict=True):
        single = ask(client, row[None])
        assert single.as_numpy("label").tolist() == [label]
        ran_all.append("parameters" not in single.get_response())
        if ran_all[-1]:
            np.testing.assert_allclose(single.as_numpy("y")[0], scores, atol=1e-5)
    assert any(ran_all)
    client.close()
