"""In a folder of an earlier release, a null is NaN only under a key for which the sample had NaN."""

from pathlib import Path

import pytest

from support.main_job import run

STORED = Path(__file__).parents[1] / "unit" / "stored"
READ_NULL = """
import pathlib
import sys
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.server.supervise.preparation import fetch_samples
from ensemblectl.util.manifests.files import read_manifest

manifest, cache = map(pathlib.Path, sys.argv[1:])
spec = read_manifest(manifest).ensemble.spec
files = fetch_transform_files(spec, cache) | {SAMPLES_KEY: fetch_samples(spec.verification, cache)}
(transform,) = load_chain(spec, files).transforms
print(transform.layout.record.columns[0].null, repr(transform.reader.read({"area": None}).make_record()["area"]))
"""


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("folder", "expected"), [("72232c88/saved/planned", "None"), ("ce7b9f9c/saved/predict-frame", "nan")]
)
def test_null_follows_the_sample_and_not_a_probe(old_programs, folder, expected, tmp_path):
    output = run(old_programs / "python", "-c", READ_NULL, STORED / folder / "ensemble.yaml", tmp_path).stdout

    assert output.split() == ["NaN", expected]
