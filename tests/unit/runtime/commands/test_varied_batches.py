"""The rows that profiles are measured on: from a data file, or synthetic."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import get_key
from ensemble_runtime.commands.profiling import batches
from ensemble_runtime.errors import DataError, ModelInvalidError
from ensemble_runtime.models.backends.base import Array
from ensemblectl.data.sample import SampleFile, read_sample
from ensemblectl.running.local.profile_store import ProfileStore

HEADER = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
NUMBERS = {"datatype": "FP32", "shape": [2]}
TEXT = {"datatype": "BYTES", "shape": [1], "maxBytes": 200}
VARIABLE = {"datatype": "FP32", "shape": [-1], "maxLength": 8}


class Recorder:
    def __init__(self) -> None:
        self.seen: list[Array] = []

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        if inputs[0].dtype.kind == "f" and (inputs[0] < -1).any():
            raise ValueError("out of range")
        self.seen.append(inputs[0].copy())
        return [np.zeros((len(inputs[0]), 1), np.float32)]


def make_batches(tensor: dict[str, Any], data: Path | None = None) -> tuple[batches.VariedBatches, Recorder]:
    spec = {
        "members": [{"name": "m", "model": {"uri": "file:///m.onnx", "format": "ONNX"}}],
        "inputs": [{"name": "x", **tensor}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [1]}],
        "combination": {"predictions": "Values"},
    }
    ensemble, model = InferenceEnsemble.model_validate(HEADER | {"spec": spec}), Recorder()
    rows: batches.Sample = ()
    if data is not None:
        data.with_name("sample.npz").write_bytes(read_sample(ensemble, SampleFile(data)).content)
        rows = batches.read_sample(data.with_name("sample.npz"), 1)
    return batches.VariedBatches("m", model, ensemble.spec.inputs, ensemble.spec.outputs, 16, rows), model


def run(varied: batches.VariedBatches, model: Recorder, size: int, count: int) -> list[Array]:
    compute = varied.batch(size)
    model.seen.clear()
    for _ in range(count):
        compute()
    return model.seen


@pytest.mark.parametrize("size", [1, 16])
def test_synthetic_rows_do_not_repeat(size: int) -> None:
    rows = np.concatenate(run(*make_batches(NUMBERS), size, 100))
    assert len(np.unique(rows, axis=0)) == 100 * size


def test_all_example_texts_are_used() -> None:
    seen = run(*make_batches(TEXT | {"examples": ["a", "b", "c"]}), 1, 3)
    assert set(np.concatenate(seen).ravel()) == {b"a", b"b", b"c"}


def test_copies_take_turns() -> None:
    (varied, model), copy = make_batches(NUMBERS), Recorder()
    varied.add_copy(copy)
    assert len(run(varied, model, 4, 10)) == 5
    assert len(copy.seen) >= 5


def test_sample_is_drawn_from_the_whole_file(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.arange(20_000, dtype=np.float32).reshape(-1, 2))
    rows = np.concatenate(run(*make_batches(NUMBERS, tmp_path / "x.npy"), 16, 20))
    assert (rows[:, 1] == rows[:, 0] + 1).all()
    assert len(np.unique(rows[:, 0])) == 320 and rows.min() < 1000 and rows.max() > 19_000


def test_stack_gets_the_rows_of_the_file_and_synthetic_stacked_inputs(tmp_path: Path) -> None:
    model = {"uri": "file:///m.onnx", "format": "ONNX"}
    spec = {
        "members": [{"name": f"m{level}", "model": model, "level": level} for level in (1, 2, 3)],
        "inputs": [
            {"name": "x", **NUMBERS},
            {"name": "level1", "datatype": "FP64", "shape": [1], "stack": {"groups": [["m1"]]}},
            {"name": "level2", "datatype": "FP32", "shape": [2], "stack": {"groups": [["m1"], ["m2"]]}},
        ],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [1]}],
        "combination": {"predictions": "Values"},
    }
    ensemble = InferenceEnsemble.model_validate(HEADER | {"spec": spec})
    rows = np.arange(20, dtype=np.float32).reshape(10, 2)
    np.save(tmp_path / "x.npy", rows)

    sample = read_sample(ensemble, SampleFile(tmp_path / "x.npy"))

    (tmp_path / "sample.npz").write_bytes(sample.content)
    ((x, level1, level2),) = batches.read_sample(tmp_path / "sample.npz", 3)
    assert sorted(x.tolist()) == rows.tolist()
    assert (level1.shape, level1.dtype) == ((10, 1), np.float64)
    assert (level2.shape, level2.dtype) == ((10, 2), np.float32)
    assert len(np.unique(level1)) == 10
    assert read_sample(ensemble, SampleFile(tmp_path / "x.npy")).digest == sample.digest


@pytest.mark.parametrize("seed", range(3))
def test_consecutive_texts_represent_the_lengths_of_the_sample(tmp_path: Path, seed: int) -> None:
    lengths = np.random.default_rng(seed).integers(1, 200, 512)
    (tmp_path / "x.csv").write_text("x\n" + "".join("a" * length + "\n" for length in lengths))
    means = [np.char.str_len(batch).mean() for batch in run(*make_batches(TEXT, tmp_path / "x.csv"), 16, 32)]
    assert means == pytest.approx([lengths.mean()] * 32, rel=0.12)


def test_variable_rows_are_timed_at_their_own_length_after_one_batch_of_the_maximum(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.ones((5, 3), np.float32))
    varied, model = make_batches(VARIABLE, tmp_path / "x.npy")
    varied.batch(4)()
    assert [batch.shape for batch in model.seen[-2:]] == [(4, 8), (4, 3)]


@pytest.mark.parametrize(
    ("tensor", "rows", "field"),
    [(VARIABLE, np.ones((2, 9), np.float32), "maxLength"), (TEXT, np.array([["a" * 201]]), "maxBytes")],
)
def test_oversized_row_is_rejected(tmp_path: Path, tensor: dict[str, Any], rows: Array, field: str) -> None:
    np.save(tmp_path / "x.npy", rows)
    with pytest.raises(DataError, match=f"row 0 .*{field}"):
        make_batches(tensor, tmp_path / "x.npy")


def test_model_failure_on_the_sample_names_the_option(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.full((2, 2), -5, np.float32))
    with pytest.raises(ModelInvalidError, match="--data: ValueError: out of range"):
        make_batches(NUMBERS, tmp_path / "x.npy")[0].batch(1)


def test_profile_of_other_rows_is_replaced_and_then_used_by_default(tmp_path: Path) -> None:
    default, first, second = (ProfileStore(tmp_path, "host", 8, sample) for sample in (None, "a", "b"))
    old, new = (Profile("a" * 64, "cpu-1", "FP32", (Point(size, 0.1, 1),)) for size in (1, 2))
    default.save(old)
    assert not first.load([get_key(old)]).profiles
    first.save(new)
    assert [store.load([get_key(old)]).get(*get_key(old)) for store in (default, first, second)] == [new, new, None]
