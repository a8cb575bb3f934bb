"""Samples files keep every tensor as it was, and a damaged or hostile one is rejected with one error."""

from __future__ import annotations

import io
import json
import zipfile
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from ensemble_runtime.checks import samples as module
from ensemble_runtime.checks.requests import ClockUse, Provenance, RowBatch, StoredRequest
from ensemble_runtime.checks.samples import MAX_ROWS, SampleBatch, Samples, read_samples, write_samples
from ensemble_runtime.checks.subsets import MAX_VALUES, spread_positions, take_subset
from ensemble_runtime.config.verification import MemberDigests
from ensemble_runtime.errors import ManifestError

DIGESTS = {"a": MemberDigests("1" * 64, None, "2" * 64)}
TENSORS = arrays.arrays(st.sampled_from(["?", "u1", "i8", "f2", "f4", "f8", "S7"]), arrays.array_shapes(max_side=4))


def make_samples(*inputs):
    return Samples(DIGESTS, [SampleBatch({"x": x}, {"a": {"y": x[::-1]}}) for x in inputs])


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    return tmp_path_factory.mktemp("samples") / "samples.npz"


def replace_entry(path, name, change, samples=None):
    write_samples(path, samples or make_samples(np.ones((2, 3))))
    with zipfile.ZipFile(path) as archive:
        entries = {entry: archive.read(entry) for entry in archive.namelist()}
    entries[name] = change(entries[name])
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for entry, content in entries.items():
            archive.writestr(entry, content)


@settings(deadline=None, max_examples=50)
@given(st.lists(TENSORS, min_size=1, max_size=3))
def test_tensors_survive_and_equal_samples_have_one_digest(path, inputs):
    digest = write_samples(path, make_samples(*inputs))

    samples = read_samples(path)

    assert samples.members == DIGESTS
    for batch, x in zip(samples.batches, inputs, strict=True):
        np.testing.assert_array_equal(batch.inputs["x"], x, strict=x.dtype.kind != "S")
        np.testing.assert_array_equal(batch.outputs["a"]["y"], x[::-1])
    assert write_samples(path, samples) == digest


def test_strings_are_stored_as_utf_8(path):
    write_samples(path, make_samples(np.array([["naïve", ""]], object)))

    assert read_samples(path).batches[0].inputs["x"].tolist() == [["naïve".encode(), b""]]


def test_damaged_files_raise_only_manifest_errors(path):
    write_samples(path, make_samples(np.ones((2, 3))))
    content = path.read_bytes()
    random = np.random.default_rng(0)
    rejected = 0
    for _ in range(500):
        damaged = bytearray(content)
        damaged[random.integers(len(content))] = random.integers(256)
        path.write_bytes(damaged)
        try:
            np.testing.assert_array_equal(read_samples(path).batches[0].inputs["x"], np.ones((2, 3)))
        except ManifestError:
            rejected += 1
    assert rejected > 100


def test_pickle_is_rejected(path):
    pickled = io.BytesIO()
    np.save(pickled, np.array([[{}] * 3] * 2, object), allow_pickle=True)
    replace_entry(path, "0.npy", lambda _: pickled.getvalue())

    with pytest.raises(ManifestError, match="allow_pickle"):
        read_samples(path)


def test_later_version_is_named(path):
    replace_entry(path, "samples.json", lambda _: json.dumps({"version": 4}).encode())

    with pytest.raises(ManifestError, match="version 4, expected 1 to 3"):
        read_samples(path)


def test_size_is_limited_before_decompression(path, monkeypatch):
    replace_entry(path, "0.npy", lambda content: content + bytes(10**6))
    monkeypatch.setattr(module, "MAX_BYTES", 10**5)
    assert path.stat().st_size < module.MAX_BYTES

    with pytest.raises(ManifestError, match="at most 100,000"):
        read_samples(path)


def test_too_many_rows_are_not_written(path):
    with pytest.raises(ManifestError, match=f"expected 1 to {MAX_ROWS}"):
        write_samples(path, make_samples(np.ones(MAX_ROWS + 1)))


def read_header(path):
    with zipfile.ZipFile(path) as archive:
        return json.loads(archive.read("samples.json"))


def test_large_output_is_stored_as_a_subset(path):
    mask = np.random.default_rng(0).random((2, 3, 200, 200), "f4")
    batch = SampleBatch({"x": np.ones((2, 3))}, {"a": {"mask": mask, "score": np.ones((2, 5))}})
    write_samples(path, Samples(DIGESTS, [batch.compact(["mask", "score"])]))

    (stored,) = read_samples(path).batches

    assert stored.full_shapes == {"mask": (3, 200, 200)}
    np.testing.assert_array_equal(stored.outputs["a"]["mask"], take_subset(mask))
    assert stored.outputs["a"]["score"].shape == (2, 5)


def test_subset_of_another_size_is_rejected(path):
    batch = SampleBatch({"x": np.ones((1, 3))}, {"a": {"y": np.ones((1, 7))}}, {"y": (2, MAX_VALUES)})

    with pytest.raises(ManifestError, match=f"expected {MAX_VALUES} values"):
        write_samples(path, Samples(DIGESTS, [batch]))


def test_positions_of_a_subset_never_change():
    """Stored files hold the values at these positions."""
    assert spread_positions(1000, 5).tolist() == [0, 618, 236, 854, 472]


@pytest.mark.parametrize("shape", [(14, 128, 128, 128), (118, 128, 128, 128), (21, 520, 520), (3, 96, 160, 160)])
def test_subset_covers_every_class_and_plane(shape):
    indices = np.unravel_index(spread_positions(int(np.prod(shape)), MAX_VALUES), shape)

    assert [len(np.unique(axis)) for axis in indices] == list(shape)


def add_requests(path, width=3):
    rows = RowBatch({"x": np.ones((2, width))}, {"y@a": np.zeros((2, 0))})
    request = StoredRequest({"file": np.ones((1, 5), np.uint8)}, {"label": np.array(["né"], object)}, [rows])
    provenance = Provenance("t", "e", ClockUse(inputs=("x",)))
    write_samples(path, replace(make_samples(np.ones((2, 3))), requests=[request] * 3, provenance=provenance))
    return provenance


def test_first_requests_are_read_with_their_provenance(path):
    provenance = add_requests(path)

    samples = read_samples(path, max_requests=2)

    assert [request.results["label"].tolist() for request in samples.requests] == [["né".encode()]] * 2
    assert samples.requests[0].list_row_items() == [0, 0]
    assert samples.provenance == provenance


def test_large_requests_have_a_version_and_a_limit_of_their_own(path, monkeypatch):
    monkeypatch.setattr(module, "MAX_BYTES", 10**5)
    add_requests(path, width=10**4)
    assert read_header(path)["version"] == 3
    assert len(read_samples(path).requests) == 3

    monkeypatch.setattr(module, "MAX_FILE_BYTES", 2 * 10**5)
    with pytest.raises(ManifestError, match="at most 200,000"):
        read_samples(path)


@pytest.mark.parametrize(("values", "cause"), [([{}], "allow_pickle"), ([1, 2], "same number of rows")])
def test_invalid_request_is_rejected(path, values, cause):
    add_requests(path)
    content = io.BytesIO()
    np.save(content, np.array(values), allow_pickle=True)
    replace_entry(path, "requests/0.npy", lambda _: content.getvalue(), read_samples(path))

    with pytest.raises(ManifestError, match=cause):
        read_samples(path)
