"""The samples of `verify --write` cover the transforms and the rule, and those of `save` need no transform."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import numpy as np
import onnx
import pytest
import yaml
from typer.testing import CliRunner

from ensemble_runtime.checks.requests import ClockUse, RowBatch, StoredRequest
from ensemble_runtime.checks.samples import Samples, read_samples, write_samples
from ensemble_runtime.errors import EnsembleError, VerificationError
from ensemblectl import Ensemble
from ensemblectl.checking.verify.stored.samples import store_samples
from ensemblectl.checking.verify.stored.steps import replay_transforms
from ensemblectl.cli.main import app
from ensemblectl.saving.observing.cases import StoredCases
from ensemblectl.saving.writing.samples import build_samples
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import add_fixed_profiles

GRAPH = '<ir_version: 8, opset_import: ["": 17]> g (float[n,2] x) => (float[n,2] y) { y = Neg(x) }'
ROWS = np.arange(1, 13, dtype=np.float32).reshape(6, 2)
SAMPLES = Path("ensemble.samples.npz")
CODE = """
import datetime, itertools, os
from ensemble_runtime.plugins import Split, Transform

OFFSET = {offset}

class Doubles(Transform):
    def split(self, item, wanted):
        return Sum(item["x"])

class Sum(Split):
    count = 2

    def __init__(self, row):
        self.row = row
        self.total = OFFSET

    def parts(self):
        yield dict(x=self.row)
        yield dict(x=2 * self.row)

    def add(self, index, outputs):
        self.total = self.total + outputs["y"]

    def finish(self):
        return dict(y=self.total)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    onnx.save(onnx.parser.parse_model(GRAPH), "model.onnx")
    np.save("rows.npy", ROWS)


def locate(name):
    return {"uri": f"file://./{name}", "sha256": hashlib.sha256(Path(name).read_bytes()).hexdigest()}


def write_manifest(offset=None):
    """Write an ensemble, with a transform that adds this Python expression to its result."""
    tensor = {"datatype": "FP32", "shape": [2]}
    spec = {
        "members": [{"name": "m", "model": {"format": "ONNX", **locate("model.onnx")}}],
        "inputs": [{"name": "x", **tensor}],
        "outputs": [{"name": "y", "kind": "Regression", **tensor}],
        "combination": {"rule": "Mean"},
        "disableEngines": True,
    }
    if offset is not None:
        Path("doubles.py").write_text(CODE.format(offset=offset))
        transform = {"type": "Python", "allowCode": True, "options": {"className": "Doubles"}}
        spec["transforms"] = [transform | {"files": {"code": locate("doubles.py")}}]
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "steps"}}
    manifest = Path("ensemble.yaml")
    manifest.write_text(yaml.safe_dump(document | {"spec": spec}))
    add_fixed_profiles(manifest)
    return manifest


def verify(manifest, *options):
    result = CliRunner().invoke(app, ["verify", str(manifest), "-o", "json", *options])
    assert result.exit_code == 0, (result.exception, result.output)
    return result


def test_replica_whose_transform_differs_does_not_start(monkeypatch, capfd):
    manifest = write_manifest('float(os.environ.get("OFFSET", 0))')

    verify(manifest, "--data", "rows.npy", "--write")

    samples = read_samples(SAMPLES)
    np.testing.assert_array_equal([request.results["y"][0] for request in samples.requests], -3 * ROWS[:4])
    np.testing.assert_array_equal(samples.batches[0].combined["y"], -samples.batches[0].inputs["x"])
    Ensemble.load(manifest).close()

    monkeypatch.setenv("OFFSET", "1")
    with pytest.raises(EnsembleError, match=f"code {VerificationError.exit_code}"):
        Ensemble.load(manifest)
    assert "the postprocessing does not match" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("offset", "steps", "reads_clock"),
    [
        ("datetime.date.today().year", [], True),
        ("next(os.__dict__.setdefault('loads', itertools.count()))", ["the postprocessing"], False),
    ],
)
def test_recording_finds_a_transform_that_no_replica_could_reproduce(offset, steps, reads_clock):
    spec = read_manifest(write_manifest(offset)).ensemble.spec
    rows = np.stack([ROWS[0], 2 * ROWS[0]])
    request = StoredRequest({"x": ROWS[:1]}, {}, [RowBatch({"x": rows}, {"y": -rows})])
    write_samples(SAMPLES, Samples({}, (), requests=[request]))

    mismatches = replay_transforms(spec, SAMPLES.absolute(), records_results=True)

    assert [mismatch.step for mismatch in mismatches if not mismatch.reads_clock] == steps
    assert read_samples(SAMPLES).provenance.clock.results == reads_clock


def test_saved_results_need_no_transform_and_survive_a_write(capfd):
    manifest = write_manifest()
    request = StoredRequest({"x": ROWS}, {"y": -ROWS}, [RowBatch({"x": ROWS}, {"y": -ROWS, "y@m": -ROWS})])
    store_samples(
        manifest,
        build_samples(read_manifest(manifest).ensemble.spec, StoredCases([request], range(0)), ClockUse(), None),
    )

    assert json.loads(verify(manifest, "--data", "rows.npy", "--write").stdout)["isEnsembleVerified"]
    assert json.loads(verify(manifest).stdout)["saved"][0]["rows"] == len(ROWS)

    samples = read_samples(SAMPLES)
    samples.batches[0].combined["y"][0] += 1
    store_samples(manifest, samples)
    with pytest.raises(EnsembleError, match=f"code {VerificationError.exit_code}"):
        Ensemble.load(manifest)
    assert "the rule Mean does not match" in capfd.readouterr().err
