"""In a folder of an earlier release, a null is NaN only under a key for which the sample had NaN."""

from pathlib import Path

import pytest

from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.server.supervise.preparation import fetch_samples
from ensemblectl.util.manifests.files import read_manifest


@pytest.mark.image_python  # pickled functions load only on the Python that saved them
@pytest.mark.parametrize(
    ("folder", "expected"), [("72232c88/saved/planned", "None"), ("ce7b9f9c/saved/predict-frame", "nan")]
)
def test_null_follows_the_sample_and_not_a_probe(folder, expected, tmp_path):
    spec = read_manifest(Path(__file__).parent / folder / "ensemble.yaml").ensemble.spec
    files = fetch_transform_files(spec, tmp_path) | {SAMPLES_KEY: fetch_samples(spec.verification, tmp_path)}
    (transform,) = load_chain(spec, files).transforms

    assert transform.layout.record.columns[0].null == "NaN"
    assert repr(transform.reader.read({"area": None}).make_record()["area"]) == expected
