"""A blend of XGBoost, LightGBM, CatBoost, scikit-learn and ONNX members, profiled and served from the runtime image."""

from __future__ import annotations

import hashlib
import json
import urllib.request
from collections.abc import Callable

import numpy as np
import pytest
from skl2onnx import to_onnx
from sklearn import impute, neural_network, pipeline

from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.served import Served
from support.trees import NUMBERS, make_table, make_target, predict, save, train

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # in CI, test_verified_blend.py serves these libraries


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_blend_is_profiled_and_served(machines: Machines, cluster: Cluster, served: Callable[..., Served]) -> None:
    table, folder = make_table(), machines.models.folder
    models = {name: train(name, table) for name in ("XGBoost", "LightGBM", "CatBoost", "SKLearn")}
    paths = {name: save(model, folder) for name, model in models.items()} | {"ONNX": folder / "net.onnx"}
    net = pipeline.make_pipeline(impute.SimpleImputer(), neural_network.MLPClassifier(4, max_iter=5))
    net.fit(numbers := table[NUMBERS].to_numpy("f4"), make_target(table))
    paths["ONNX"].write_bytes(to_onnx(net, numbers[:1], options={"zipmap": False}).SerializeToString())

    blend = served("blend", 1, devices={"kinds": ["CPU"], "max": 1})
    base = blend.manifest["spec"]["members"][0]["model"]["uri"].rpartition("/")[0]
    members = [
        {
            "name": name.lower(),
            "model": {"uri": f"{base}/{x.name}", "format": name, "sha256": hashlib.sha256(x.read_bytes()).hexdigest()},
            "batchSizes": [16],
            **({"columns": NUMBERS} if name == "ONNX" else {}),
        }
        for name, x in paths.items()
    ]
    blend.apply(
        inputs=[
            {"name": "input", "datatype": "FP64", "shape": [4], "columns": ["zone", *NUMBERS]},
            {"name": "city", "datatype": "BYTES", "shape": [1], "maxBytes": 16, "examples": ["Oslo"]},
        ],
        outputs=[{"name": "probabilities", "datatype": "FP32", "shape": [2], "kind": "Binary"}],
        members=members,
        combination={"rule": "Mean"},
    )
    blend.wait(seconds=400)

    rows = table[:40]
    body = json.dumps({"instances": json.loads(rows.to_json(orient="records"))}).encode()
    url = f"{cluster.url(blend.space.namespace, blend.name)}/v1/models/blend:predict"
    with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})) as response:
        found = json.load(response)["predictions"]
    expected = [*(predict(model, rows) for model in models.values()), net.predict_proba(numbers[:40])]
    np.testing.assert_allclose(found, np.mean(expected, axis=0), atol=1e-6)
