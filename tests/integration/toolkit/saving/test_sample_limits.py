"""What the sample has, or lacks, makes a folder neither worse nor wrong."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import ensemblectl
from ensemblectl.saving.observing import tracing
from support.saving import assert_serves, read_spec


def add_batch_axis(record):
    return record["x"][None]


def add_up(outputs, record):
    return float(outputs["m"].sum())


def mask_negatives(rows):
    return np.where(rows < 0, [np.nan, -np.inf], rows)


def spell_values(values, record):
    return str(values.tolist())


@pytest.mark.parametrize(
    ("options", "sample"),
    [
        ({"combine": lambda outputs, record: spell_values(outputs["m"], record)}, [[-1, -1], [3, -4]]),
        ({"postprocess": spell_values}, [[1, 2], [3, 4]]),
    ],
    ids=["combine", "postprocess-with-a-finite-sample"],
)
def test_nan_and_infinity_of_a_model_reach_the_last_function(tmp_path, options, sample):
    data = [{"x": row} for row in np.float64(sample)]
    report = ensemblectl.save(tmp_path, {"m": (mask_negatives, add_batch_axis)}, data=data, verify=False, **options)
    assert_serves(report.manifest, [{"x": np.float64([-5, -6])}], lambda _: "[[nan, -inf]]")


@pytest.mark.parametrize(
    ("shapes", "declared"),
    [
        ([(20, 136, 136), (24, 128, 132)], [-1, -1, -1]),
        ([(8, 3000), (8, 2000)], [8, -1]),
        ([(2, 400, 400), (3, 380, 390)], None),
    ],
    ids=["scan", "spectrogram", "thin-scan"],
)
def test_no_probe_is_far_larger_than_the_sample(tmp_path, shapes, declared):
    sizes = []

    def average(rows):
        sizes.append(rows.size)
        return rows.reshape(len(rows), -1).mean(axis=1)

    data = [{"x": np.ones(shape, np.float32)} for shape in shapes]
    report = ensemblectl.save(tmp_path, {"m": (average, add_batch_axis)}, add_up, data=data, verify=False)
    assert max(sizes) <= 16 * max(map(np.prod, shapes))
    tensor = read_spec(report.manifest)["inputs"][0]
    if declared is None:
        assert "serialized" in tensor["name"]
    else:
        assert tensor["shape"] == declared
        assert tensor["maxLength"] > np.max(shapes)


@pytest.mark.parametrize("last", [{"combine": add_up}, {"postprocess": lambda mean, _: float(mean.sum())}])
def test_record_without_rows_does_not_prevent_an_export(tmp_path, last):
    network = torch.nn.Linear(2, 1).eval().requires_grad_(False)

    def crop_faces(record):
        return torch.arange(2.0 * int(record["faces"])).reshape(-1, 2)

    data = [{"faces": count} for count in (0, 2, 1)]
    report = ensemblectl.save(tmp_path, {"m": (network, crop_faces)}, data=data, verify=False, **last)
    assert (report.formats, report.records) == ({"m": "ONNX"}, 3)
    assert_serves(report.manifest, [{"faces": 0}, {"faces": 5}], lambda x: float(network(crop_faces(x)).sum()))


def test_sample_ends_at_its_time_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(tracing, "_MAX_RUN_SECONDS", -1)
    data = [{"x": row} for row in np.eye(9)]
    report = ensemblectl.save(tmp_path, {"m": (np.abs, add_batch_axis)}, add_up, data=data, verify=False)
    assert (report.records, report.total_records) == (4, 9)
