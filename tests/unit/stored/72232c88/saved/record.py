"""The script that served each folder with the sources of 72232c88, and wrote its `exchanges.json`.

It needs that release's `tests` folder on PYTHONPATH.
"""

import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
import urllib3

from ensemblectl.manifest_file import read_manifest
from support.fixed_profiles import pin_plan
from support.main_job import Workspace


def build_tensor(spec, records):
    if spec.columns is None:  # The records differ in shape, so only the first is sent.
        rows = [records[0][spec.name]]
    else:
        rows = [[record[name] for name in spec.columns] for record in records]
    if spec.is_json:
        rows = [[json.dumps(value) for value in row] for row in rows]
    values = np.array(rows, object)
    return {"name": spec.name, "datatype": spec.datatype, "shape": values.shape, "data": values.ravel().tolist()}


def list_requests(folder):
    records = json.loads((folder / "records.json").read_text())
    inputs = read_manifest(folder / "ensemble.yaml").ensemble.spec.request_signature.inputs
    yield f"/v1/models/{folder.name}:predict", "application/json", json.dumps({"instances": records})
    if any(spec.media_types for spec in inputs):
        return
    tensors = [build_tensor(spec, records) for spec in inputs]
    yield f"/v2/models/{folder.name}/infer", "application/json", json.dumps({"inputs": tensors})
    if all(spec.columns for spec in inputs):
        yield "/invocations", "application/json", json.dumps({"dataframe_records": records})
        table = pd.DataFrame(records).map(lambda value: json.dumps(value) if isinstance(value, list | dict) else value)
        yield "/invocations", "text/csv", table.to_csv(index=False)


def record_exchanges(folder, url):
    exchanges = []
    for path, content_type, body in list_requests(folder):
        response = urllib3.request("POST", url + path, body=body, headers={"Content-Type": content_type}, timeout=60)
        assert response.status == 200, response.data
        exchanges.append({"path": path, "contentType": content_type, "body": body, "response": response.json()})
    (folder / "exchanges.json").write_text(json.dumps(exchanges, indent=1) + "\n")


def count_original_calls(url):
    metrics = urllib3.request("GET", url + "/metrics").data.decode()
    return sum(map(float, re.findall(r"^ensemble_transform_original_calls_total\S* (\S+)", metrics, re.MULTILINE)))


for manifest in sorted(Path().glob("*/ensemble.yaml")):
    with tempfile.TemporaryDirectory() as scratch:
        copy = shutil.copytree(manifest.parent, Path(scratch, "copy"))
        pinned = pin_plan(copy / "ensemble.yaml", batch_size=8)
        with Workspace(Path(sys.executable).with_name("ensemblectl"), copy).serve(pinned.name) as url:
            record_exchanges(manifest.parent, url)
            has_used_originals = count_original_calls(url) > 0
            assert has_used_originals == (manifest.parent.name == "original"), manifest
