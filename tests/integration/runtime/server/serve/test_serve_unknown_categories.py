"""Unknown categories reach the response and the metric from real prediction processes, once for each row."""

from __future__ import annotations

import hashlib
import json
import re
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import Update, Version

Document = dict[str, Any]
CODE = """
import numpy as np
from ensemble_runtime.data.tables.unknown_categories import report_unknown_categories

class Model:
    inputs = {{"x": ("BYTES", [2])}}
    outputs = {{"y": ("FP32", [2])}}

    def load(self, context):
        pass

    def predict(self, inputs):
        for _ in range(2):  # as when an engine's guard repeats the batch
            for name, values in zip(["city", "shop"], inputs["x"].T):
                report_unknown_categories({member!r}, name, ~np.isin(values.astype(str), {known!r}))
        is_sure = inputs["x"][:, 1].astype(str) == "a"
        return {{"y": np.where(is_sure[:, None], [1, 0], [0.5, 0.5]).astype("f4")}}
"""


def write_model(folder: Path, member: str, *known: str) -> Document:
    """Return a model to which all but these values are unknown, as are those of every synthetic row."""
    code = CODE.format(member=member, known=list(known))
    digest = hashlib.sha256(code.encode()).hexdigest()
    path = folder / f"{digest}.py"
    path.write_text(code)
    return {"uri": path.as_uri(), "format": "Python", "className": "Model", "allowCode": True, "sha256": digest}


def make_config(config: Document, folder: Path) -> Document:
    """Member m0 knows a and b, and m1 knows only a."""
    columns = {"columns": ["city", "shop"], "columnTypes": ["Category", "Category"]}
    return config | {
        "members": [
            {"name": "m0", "model": write_model(folder, "m0", "a", "b")},
            {"name": "m1", "model": write_model(folder, "m1", "a")},
        ],
        "inputs": [{"name": "x", "datatype": "BYTES", "shape": [2], "examples": ["p", "q", "r"], **columns}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
    }


def send(server: Any, rows: list[str]) -> Document:
    """Send rows such as "ab", and return the counts in the response."""
    body = json.dumps({"instances": [{"city": city, "shop": shop} for city, shop in rows]}).encode()
    with urllib.request.urlopen(f"http://{server.address()}/v1/models/ensemble:predict", body, 60) as response:
        return json.loads(json.load(response).get("parameters", {}).get("unknown_categories", "{}"))


def read_metric(server: Any) -> dict[str, float]:
    samples = server.metric("ensemble_unknown_categories_total").items()
    return {"{1}.{0}".format(*re.findall(r'(?:column|member)="(.*?)"', labels)): rows for labels, rows in samples}


def test_each_request_gets_its_own_counts_also_after_an_update(
    serve: Callable[..., Any], config: Document, tmp_path: Path
) -> None:
    config = make_config(config, tmp_path) | {"serving": {"gateways": 2}}
    updates = tmp_path / "update.json"

    def publish(name: str) -> None:
        update = Update(current=Version.of(RuntimeConfig.model_validate(config), name))
        (tmp_path / "next").write_text(update.model_dump_json(by_alias=True))
        (tmp_path / "next").replace(updates)

    publish("first")
    server = serve(config, "--updates", str(updates))
    assert send(server, ["aa"]) == {}
    assert read_metric(server) == {}

    # These share batches, span several batches, and reuse each other's rows.
    requests = [["aa"], ["ba"], ["aa", "ac", "aa"] * 7, ["aa"] * 3] * 10
    expected = [{}, {"m1": {"city": 1}}, {"m0": {"shop": 7}, "m1": {"shop": 7}}, {}] * 10
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(lambda rows: send(server, rows), requests)) == expected
    server.until(lambda: read_metric(server) == {"m1.city": 10, "m0.shop": 70, "m1.shop": 70})
    assert 1 <= server.log.read_text().count("unknown categories in column 'city'") <= 2  # once for each gateway

    config["members"][0]["model"] = write_model(tmp_path, "m0", "a", "c")
    publish("second")
    server.until(lambda: "m0" in send(server, ["ba"]))
    server.until(lambda: read_metric(server).get("m0.city") == 1)
    assert read_metric(server)["m0.shop"] == 70


def test_head_reports_the_rows_of_its_shard(serve: Callable[..., Any], config: Document, tmp_path: Path) -> None:
    config = make_config(config, tmp_path)
    (tmp_path / "token").write_text("a-token-that-the-shards-share")
    token = {"tokenFile": str(tmp_path / "token")}
    shard = serve(config | {"members": config["members"][1:], "cells": config["cells"][1:], "shard": token})
    remote = {"name": "other", "url": f"http://{shard.address()}", **token}
    cells = [config["cells"][0], config["cells"][1] | {"device": "other"}]
    head = serve(config | {"remotes": [remote], "cells": cells})

    requests = [["aa"], ["aa", "ab", "ca"] * 4] * 5
    with ThreadPoolExecutor(4) as pool:
        counts = list(pool.map(lambda rows: send(head, rows), requests))
    assert counts == [{}, {"m0": {"city": 4}, "m1": {"city": 4, "shop": 4}}] * 5
    head.until(lambda: read_metric(head) == {"m0.city": 20, "m1.city": 20, "m1.shop": 20})
    assert read_metric(shard) == {}  # a sum over the pods must not count a row twice


def test_cascade_counts_the_rows_that_reach_a_member(
    serve: Callable[..., Any], config: Document, tmp_path: Path
) -> None:
    config = make_config(config, tmp_path)
    config["members"][0]["weight"] = 3
    config["combination"] = {"rule": "SoftVote", "cascade": {"sameAnswer": "Always", "stages": [["m0"], ["m1"]]}}
    server = serve(config)
    assert send(server, ["ca", "ca", "cb"]) == {"m0": {"city": 3}, "m1": {"city": 1, "shop": 1}}
    assert send(server, ["aa", "aa", "aa"]) == {}
