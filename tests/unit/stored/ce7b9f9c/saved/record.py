"""The script that served each folder with the sources of ce7b9f9c, and wrote its `exchanges.json`, and `hashes.json`.

It needs that release's `tests` folder on PYTHONPATH. Each response must have the results of plain Python.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import urllib3

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.revision import hash_desired_spec, hash_pod_revision, hash_spec_revision
from ensemblectl.manifest_file import read_manifest
from support.fixed_profiles import pin_plan
from support.main_job import Workspace


def build_tensor(spec, records):
    if spec.columns is None:
        rows = [record[spec.name] for record in records]
    else:
        rows = [[record[name] for name in spec.columns] for record in records]
    if spec.media_types:
        rows = [file["b64"] for file in rows]
    elif spec.is_json and spec.columns is None:
        rows = list(map(json.dumps, rows))
    elif spec.is_json:
        rows = [[json.dumps(value) for value in row] for row in rows]
    values = np.array(rows, object)
    return {"name": spec.name, "datatype": spec.datatype, "shape": values.shape, "data": values.ravel().tolist()}


def list_requests(folder):
    records = json.loads((folder / "records.json").read_text())
    signature = read_manifest(folder / "ensemble.yaml").ensemble.spec.request_signature
    inputs = signature.inputs
    yield f"/v1/models/{folder.name}:predict", "application/json", json.dumps({"instances": records})
    yield "/invocations", "application/json", json.dumps({"instances": records})

    # The rows of a tensor have one shape, so only the first record is sent if they may differ.
    has_variable_shape = any(-1 in spec.shape for spec in (*inputs, *signature.outputs))
    tensors = [build_tensor(spec, records[:1] if has_variable_shape else records) for spec in inputs]
    yield f"/v2/models/{folder.name}/infer", "application/json", json.dumps({"inputs": tensors})

    if all(spec.columns for spec in inputs):
        yield "/invocations", "application/json", json.dumps({"dataframe_records": records})
        table = pd.DataFrame(records).map(lambda value: json.dumps(value) if isinstance(value, list | dict) else value)
        yield "/invocations", "text/csv", table.to_csv(index=False)


def assert_plain_results(response, results):
    if "predictions" in response:
        for prediction, result in zip(response["predictions"], results, strict=True):
            assert_close(prediction, result)
        return
    for output in response["outputs"]:
        count = output["shape"][0]
        rows = np.array(output["data"], object).reshape(output["shape"]).tolist()
        for value, result in zip(rows, results[:count], strict=True):
            expected = result[output["name"]] if isinstance(result, dict) else result
            is_json = isinstance(value, str) and not isinstance(expected, str)
            assert_close(json.loads(value) if is_json else value, expected)


def assert_close(value, expected):
    assert type(value) is type(expected), (value, expected)
    if isinstance(expected, dict):
        assert list(value) == list(expected), (value, expected)
        for key in expected:
            assert_close(value[key], expected[key])
    elif isinstance(expected, str | bool):
        assert value == expected, (value, expected)
    else:
        assert value == pytest.approx(expected, rel=1e-6), (value, expected)


def record_exchanges(folder, url):
    results = json.loads((folder / "results.json").read_text())
    exchanges = []
    for path, content_type, body in list_requests(folder):
        response = urllib3.request("POST", url + path, body=body, headers={"Content-Type": content_type}, timeout=60)
        assert response.status == 200, (body, response.data)
        assert_plain_results(response.json(), results)
        exchanges.append({"path": path, "contentType": content_type, "body": body, "response": response.json()})
    (folder / "exchanges.json").write_text(json.dumps(exchanges, indent=1) + "\n")


def hash_manifest(manifest):
    spec = load_manifest(manifest.read_text(), folder="/models").ensemble.spec
    digests = {member.name: member.model.sha256 for member in spec.members}
    return {
        "edition": hash_spec_revision(spec, digests),
        "asked": hash_desired_spec(spec),
        "revision": hash_pod_revision(spec, digests),
    }


manifests = sorted(Path().glob("*/ensemble.yaml"))
for manifest in manifests:
    with tempfile.TemporaryDirectory() as scratch:
        copy = shutil.copytree(manifest.parent, Path(scratch, "copy"))
        pinned = pin_plan(copy / "ensemble.yaml", batch_size=8)
        with Workspace(Path(sys.executable).with_name("ensemblectl"), copy).serve(pinned.name) as url:
            record_exchanges(manifest.parent, url)

hashes = {f"saved/{manifest}": hash_manifest(manifest) for manifest in manifests}
Path("hashes.json").write_text(json.dumps(hashes, indent=1) + "\n")
