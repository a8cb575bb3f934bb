"""The estimator of Shapley values, its background file, and the choice of what it explains."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.errors import DataError, ManifestError
from ensemble_runtime.server.explanations.background import encode_background, read_background
from ensemble_runtime.server.explanations.permutations import Background, Walks
from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.server.gateway.explain.runner import ChunkSizer
from ensemble_runtime.server.gateway.protocol.parameters import read_explained_output
from support.shapley import explain_exactly


def explain(function, record, background, chunk_rows=10**6):
    spec = TensorSpec(name="x", datatype="FP64", shape=(len(record),))
    walks = Walks(Background([spec], [background]), [record])
    chunks = [walks.build_rows(start, start + chunk_rows)[0][..., 0] for start in range(0, walks.rows, chunk_rows)]
    return walks.attribute(function(record[None])[0], function(np.concatenate(chunks))), walks.rows


@pytest.mark.parametrize("seed", range(30))
def test_values_add_up_and_lie_within_their_errors(seed):
    random = np.random.default_rng(seed)
    columns = int(random.integers(1, 7))
    table = random.integers(0, 3, (101, columns + 1)).astype(float)  # few values, so that many equal the record's
    table[random.random(table.shape) < 0.2] = np.nan
    weights = random.normal(size=(columns, 4))

    def function(rows):
        return np.tanh(np.nan_to_num(rows[:, :columns], nan=-1) @ weights).prod(axis=1)

    attribution, _ = explain(function, table[0], table[1:], chunk_rows=int(random.integers(1, 500)))

    assert attribution.base_value == pytest.approx(function(table[1:]).mean())
    assert attribution.base_value + attribution.values.sum() == pytest.approx(attribution.prediction, abs=1e-12)
    assert attribution.values[-1] == pytest.approx(0, abs=1e-15)
    errors = np.abs(attribution.values - explain_exactly(function, table[0], table[1:]))
    assert (errors <= 3 * attribution.standard_errors + 1e-12).all()


def test_interactions_of_two_columns_are_exact():
    random = np.random.default_rng(0)
    table, weights = random.normal(size=(101, 6)), random.normal(size=(6, 6))

    def function(rows):
        return ((rows @ weights) * rows).sum(axis=1)

    attribution, rows = explain(function, table[0], table[1:])

    np.testing.assert_allclose(attribution.values, explain_exactly(function, table[0], table[1:]), atol=1e-9)
    assert rows == 100 + 200 * 5


def test_record_that_equals_the_background_needs_only_its_rows():
    background = np.tile([1.0, np.nan], (100, 1))

    attribution, rows = explain(lambda rows: rows[:, 0], background[0], background)

    assert (rows, attribution.values.tolist()) == (100, [0, 0])


def declare(**columns):
    numbers = TensorSpec(name="x", datatype="FP64", shape=(len(columns["x"]),), columns=columns["x"])
    return [numbers, TensorSpec(name="t", datatype="BYTES", shape=(1,), columns=["city"], max_bytes=columns["size"])]


@pytest.fixture
def file(tmp_path):
    rows = {"x": np.array([[1, 2], [3, np.nan]]), "t": np.array([["Tromsø"], [""]], object)}
    path = tmp_path / "background.npz"
    path.write_bytes(encode_background(declare(x=["a", "b"], size=8), rows))
    return path


def test_background_follows_the_names_of_reordered_columns(file):
    numbers, texts = read_background(file, declare(x=["b", "a"], size=16))

    np.testing.assert_array_equal(numbers, [[2, 1], [np.nan, 3]])
    assert (texts.dtype, texts.tolist()) == ("S16", [["Tromsø".encode()], [b""]])


@pytest.mark.parametrize(
    ("specs", "cause"),
    [(declare(x=["a", "c"], size=8), "column 'c'"), (declare(x=["a"], size=4), "column 'city'")],
    ids=["missing", "too long"],
)
def test_background_that_does_not_fit_is_rejected(file, specs, cause):
    with pytest.raises(ManifestError, match=f"explanation.background: .*{cause}.*--explain"):
        read_background(file, specs)


def test_damaged_or_tiny_background_is_rejected(file):
    specs = declare(x=["a", "b"], size=8)
    file.write_bytes(file.read_bytes()[:100])

    with pytest.raises(ManifestError, match="not a background file"):
        read_background(file, specs)
    with pytest.raises(DataError, match="at least 2 rows"):
        encode_background(specs[:1], {"x": np.ones((1, 2))})


def choose(parameters, **fields):
    label = ItemSpec(name="label", datatype="INT64", shape=())
    return read_explained_output(parameters, [label, ItemSpec(name="y", datatype="FP32", **fields)])


@pytest.mark.parametrize(
    ("parameters", "fields", "element"),
    [
        ({}, {"shape": (2,), "kind": "Binary"}, 1),
        ({}, {"shape": (1,), "kind": "Binary"}, 1),
        ({}, {"shape": (3,), "kind": "MultiClass"}, None),
        ({}, {"shape": (2,), "kind": "MultiLabel"}, None),
        ({}, {"shape": (), "kind": "Regression"}, 0),
        ({"class": "no"}, {"shape": (2,), "kind": "Binary", "classes": ["no", "yes"]}, 0),
        ({"class": 2}, {"shape": (3,), "kind": "MultiClass", "classes": ["a", "b", "c"]}, 2),
        ({"class": 2}, {"shape": (3,), "kind": "MultiClass", "classes": ["1", "2", "3"]}, 1),
        ({"class": 0.9, "output": "y"}, {"shape": (2,), "kind": "Quantiles", "quantiles": [0.1, 0.9]}, 1),
    ],
)
def test_request_selects_a_class(parameters, fields, element):
    chosen = choose(parameters, **fields)

    assert (chosen.index, chosen.element) == (1, element)


def test_single_probability_has_both_classes():
    chosen = choose({"class": 0}, shape=(1,), kind="Binary")

    assert chosen.read_values(np.array([[0.25]]))[:, chosen.element].tolist() == [0.75]


@pytest.mark.parametrize(
    ("parameters", "fields", "field"),
    [
        ({"output": "label"}, {"shape": (2,)}, "output"),
        ({"output": ["y"]}, {"shape": (2,)}, "output"),
        ({"class": 0}, {"shape": (3,), "classes": ["1", "2", "3"]}, "class"),
        ({"class": 0}, {"shape": (1,), "kind": "Regression"}, "class"),
    ],
)
def test_unknown_output_or_class_is_rejected(parameters, fields, field):
    with pytest.raises(RequestError, match=f"^parameters.{field}: "):
        choose(parameters, **fields)


@pytest.mark.parametrize(("request_seconds", "row_seconds"), [(2e-4, 1e-5), (0.03, 1e-4), (1e-3, 1e-3)])
def test_chunk_beside_predictions_takes_little_longer_than_one_row(request_seconds, row_seconds):
    sizer = ChunkSizer(max_rows=4096)
    durations = {}
    for is_shared in (False, True):
        for step in range(60):
            rows = sizer.count_rows(is_shared=is_shared)
            durations[is_shared] = request_seconds + rows * row_seconds
            wait_seconds = 10 * request_seconds * (step % 2)  # every other chunk queues behind other requests
            sizer.record(rows, durations[is_shared] + wait_seconds, is_shared=is_shared)

    single = request_seconds + row_seconds
    assert 1.25 * single <= durations[True] <= 2 * single
    assert durations[False] > 10 * single
