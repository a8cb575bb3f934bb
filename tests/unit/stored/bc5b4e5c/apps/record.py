"""The script that saved the web apps in `sources` with the sources of bc5b4e5c, and wrote their `exchanges.json`.

It needs that release's `tests` folder on PYTHONPATH. Each response must have the results of plain Python.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import joblib
import numpy as np
import urllib3
from sklearn.ensemble import RandomForestRegressor
from sklearn.linear_model import Ridge

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.revision import hash_desired_spec, hash_pod_revision, hash_spec_revision
from support.main_job import Workspace

SAMPLE_SIZE = 24
ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")

random = np.random.default_rng(0)
rows = np.column_stack([random.uniform(20, 200, 32).round(1), random.integers(1, 7, 32)])
prices = rows @ [2, 10]
forest = RandomForestRegressor(5, max_depth=3, random_state=0).fit(rows, prices)
linear = Ridge().fit(rows, prices)
houses = [{"area": area, "rooms": int(rooms)} for area, rooms in rows.tolist()]


def save(name):
    project = shutil.copytree(Path("sources", name), Path("/tmp/example/projects", name))
    joblib.dump([forest, linear], project / "models.joblib")
    (project / "sample.json").write_text(json.dumps(houses[:SAMPLE_SIZE]))
    options = ["--app", "service:app", "--path", "/predict", "--data", "sample.json", "--exclude", "cache"]
    Workspace(ENSEMBLECTL, project).run("save", Path(name).resolve(), *options)
    shutil.rmtree(project)


def post(url, path, body):
    response = urllib3.request("POST", url + path, json=body, timeout=60)
    return {"path": path, "body": body, "status": response.status, "response": response.json()}


def record_exchanges(name):
    with tempfile.TemporaryDirectory() as scratch:
        copy = shutil.copytree(name, Path(scratch, name))
        with Workspace(ENSEMBLECTL, copy).serve("ensemble.yaml") as url:
            exchanges = [post(url, "/predict", house) for house in houses[SAMPLE_SIZE:]]
            others = [post(url, "/predict", {"rooms": 2}), post(url, "/greet/Ada", {})]
    expected = (forest.predict(rows) + linear.predict(rows))[SAMPLE_SIZE:] / 2
    np.testing.assert_allclose([exchange["response"]["price"] for exchange in exchanges], expected, rtol=1e-6)
    Path(name, "exchanges.json").write_text(json.dumps(exchanges + others, indent=1) + "\n")


def hash_manifest(name):
    spec = load_manifest(Path(name, "ensemble.yaml").read_text(), folder="/models").ensemble.spec
    digests = {member.name: member.model.sha256 for member in spec.members}
    return {
        "edition": hash_spec_revision(spec, digests),
        "asked": hash_desired_spec(spec),
        "revision": hash_pod_revision(spec, digests),
    }


hashes = {}
for name in ("asgi", "wsgi"):
    save(name)
    record_exchanges(name)
    hashes[f"{name}/ensemble.yaml"] = hash_manifest(name)
Path("hashes.json").write_text(json.dumps(hashes, indent=1) + "\n")
