"""`optimize --write` for networks between a function that flips a photo and `postprocess`, with INT8 on any CPU."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import ensemblectl
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import add_fixed_profiles
from support.fixed_timings import add_fixed_timings
from support.saving import serve

pytestmark = pytest.mark.slow


def flip_photo(record):
    pixels = np.asarray(Image.open(record["photo"]), np.float32) / 64
    return np.stack([pixels, pixels[:, ::-1]])


def choose_colour(probabilities, record):
    return int(probabilities.mean(axis=0).argmax())


def make_network(gain):
    """Return a network whose logits are proportional to the mean of each channel."""
    layer = torch.nn.Linear(8 * 8 * 3, 3, bias=False)
    layer.weight.data = torch.eye(3).repeat(1, 64) * gain / 64
    return torch.nn.Sequential(torch.nn.Flatten(), layer).eval()


def write_colours(folder, count):
    """Write photos that are red, green and blue in turn."""
    random = np.random.default_rng(0)
    Path(folder).mkdir()
    for index in range(count):
        pixels = random.integers(0, 20, (8, 8, 3), np.uint8)
        pixels[..., index % 3] += 30
        Image.fromarray(pixels).save(f"{folder}/{index:03}.png")
    return sorted(Path(folder).iterdir())


def save_colours():
    members = {"first": (make_network(1.0), flip_photo), "second": (make_network(1.2), flip_photo)}
    data = [{"photo": photo} for photo in write_colours("sample", 6)]
    saved = ensemblectl.save("colours", members, rule="SoftVote", postprocess=choose_colour, data=data, verify=False)
    add_fixed_profiles(saved.manifest)
    return saved.manifest


def run_on_photos(*arguments):
    command = [sys.executable, "-m", "ensemblectl", *arguments, "--data", "photos", "-o", "json"]
    return subprocess.run(command, capture_output=True, text=True)


@pytest.fixture(autouse=True)
def photos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PYTHONPATH", add_fixed_timings(os.environ)["PYTHONPATH"])
    write_colours("photos", 99)


def test_replica_with_int8_and_a_cascade_checks_itself_and_serves():
    manifest = save_colours()
    finished = run_on_photos("optimize", manifest, "--search", "precisions,cascade", "--agreement", "0.9", "--write")
    assert finished.returncode == 0, finished.stderr
    spec = read_manifest(manifest).ensemble.spec
    assert spec.combination.cascade is not None
    assert "INT8" in [member.precision for member in spec.members]
    with serve(manifest) as (url, _):
        outputs = json.loads(run_on_photos("predict", url).stdout)["outputs"]
    assert outputs["prediction"] == [0, 1, 2] * 33
    assert spec.verification is not None
    log = manifest.with_suffix(".log").read_text()
    assert "unverified" not in log
    assert "not in INT8" not in log
