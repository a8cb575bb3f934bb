"""The API reference, and the guides that only send requests to the countries ensemble."""

from __future__ import annotations

import json
import os
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from support.manual.editing import read_listing, update_spec
from support.manual.pages import Page
from support.manual.reader import Reader

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

TRANSFORMS_GUIDE = Page("docs/lifecycle/extend/transforms.md")
NEEDS_ANOTHER_SERVER = ("ensemble/progress", "shard/infer")
REJECTED = ("countries/unload", '"high"')
EXCERPTS = {
    "/config": r"\A(.*\n){14}",
    "countries/stats": r"\A(.*\n){12}",
    "ensemble/status": r"\A(.*\n){9}",
    "openapi.json": r"\A(.*\n){9}",
    "/metrics": r"\A(.*\n){3}",
}
PAUSING_MEMBER = """
import os, time

class Pausing:
    inputs = {{"clip": ("FP32", [1000])}}
    outputs = {{"scores": ("FP32", [3])}}

    def load(self, context):
        pass

    def predict(self, inputs):
        while (inputs["clip"] == 777).any() and not os.path.exists("{resume}"):
            time.sleep(0.1)
        return {{"scores": inputs["clip"][:, :3].clip(0, 1)}}
"""
"""Holds a request at a marked clip until a file exists, so that the poll cannot come too late."""


def test_api_reference(served_countries: Reader) -> None:
    for step in Page("docs/reference/inference-api.md").read_steps():
        fragment = step.output.output_of if step.output else None
        if fragment in NEEDS_ANOTHER_SERVER:
            continue
        response = served_countries.type(step, keep=EXCERPTS.get(fragment))
        if fragment in REJECTED:
            assert response.endswith("400")
        else:
            assert '"error"' not in response, step.text


def test_explain(served_countries: Reader) -> None:
    page = Page("docs/lifecycle/serve/explain.md")

    (explanation,) = json.loads(served_countries.type(page.find(":explain")))["explanations"]
    values = explanation["values"]
    assert explanation["base_value"] + sum(values.values()) == pytest.approx(explanation["prediction"], abs=1e-5)
    assert max(values, key=values.get) == "income"
    assert "income" in served_countries.type(page.find("ensemblectl predict"))


def test_send_records(served_countries: Reader) -> None:
    page = Page("docs/lifecycle/serve/send-requests.md")

    assert "India 2007" in served_countries.type(page.find("ensemblectl predict"))
    assert len(json.loads(served_countries.type(page.find(":predict")))["predictions"]) == 2
    assert len(json.loads(served_countries.type(page.find("/invocations")))["predictions"]) == 3


def test_unknown_category(served_countries: Reader) -> None:
    page = Page("docs/lifecycle/import/tree-models.md")

    assert "unknown_categories" in served_countries.type(page.find("Eruope"))


def test_member_outputs(served_countries: Reader) -> None:
    page = Page("docs/lifecycle/combine/index.md")

    combined, *members = json.loads(served_countries.type(page.find("return_members"))).values()
    assert combined == pytest.approx(sum(members) / 4)


def test_binary_label(served_countries: Reader) -> None:
    page = Page("docs/lifecycle/combine/classification.md")

    (prediction,) = json.loads(served_countries.type(page.find("return_label")))["predictions"]
    assert prediction["label"] == 1


def test_shard_route(digits: Reader) -> None:
    spec = yaml.safe_load((digits.folder / "ensemble.yaml").read_text())["spec"]
    token = digits.folder / "token"
    token.write_text("example")
    model = {"uri": (digits.folder / "mlp.onnx").as_uri(), "format": "ONNX"}
    core = min(os.sched_getaffinity(0))
    config = {
        "name": "digits",
        "inputs": spec["inputs"],
        "outputs": spec["outputs"],
        "members": [{"name": "mlp", "model": model}],
        "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [core]}],
        "cells": [{"device": "cpu", "member": "mlp", "batchSize": 8}],
        "shard": {"tokenFile": str(token)},
        "listen": {"host": "127.0.0.1", "port": digits.port},
    }
    (digits.folder / "shard.json").write_text(json.dumps(config))
    digits.serve("ensemble-runtime serve shard.json")

    response = digits.type(Page("docs/reference/inference-api.md").find("shard/infer"))

    assert json.loads(response)["outputs"][0]["name"] == "probabilities@mlp"


def test_progress_route(reader: Reader) -> None:
    poll = Page("docs/reference/inference-api.md").find("ensemble/progress")
    resume = reader.folder / "resume"
    (reader.folder / "clips.py").write_text(read_listing(TRANSFORMS_GUIDE, "class Clips"))
    (reader.folder / "ensemble.yaml").write_text(read_listing(TRANSFORMS_GUIDE, "InferenceEnsemble"))
    (reader.folder / "pausing.py").write_text(PAUSING_MEMBER.format(resume=resume))
    model = {"uri": "file://./pausing.py", "format": "Python", "className": "Pausing", "allowCode": True}
    member = {"name": "pausing", "model": model, "deviceKinds": ["CPU"], "batchSizes": [1]}
    update_spec(reader, {"members": [member], "serving": {"gateways": 1, "queueRows": 16, "timeoutMs": 600_000}})
    reader.serve("ensemblectl up ensemble.yaml")
    samples = [0] * 40_000 + [777] * 60_000
    tensor = {"name": "recording", "datatype": "FP32", "shape": [1, len(samples)], "data": samples}
    body = json.dumps({"id": "night-1", "inputs": [tensor]}).encode()

    with ThreadPoolExecutor() as pool:
        request = pool.submit(urllib.request.urlopen, f"http://127.0.0.1:{reader.port}/v2/models/birds/infer", body)
        try:
            reader.server.wait_until(lambda: request.done() or json.loads(reader.run(poll.text)).get("progress"))
            response = json.loads(reader.type(poll))
        finally:
            resume.touch()
        request.result().close()

    assert 0 < response["progress"] < 1
